---
# Only issuers keep the CA key. This deletes it from a former issuer, provided that another issuer has it. A host that
# leaves the cluster loses its whole identity (`spore_agent_taken`).
- name: Look for the key on the issuers
  ansible.builtin.stat:
    path: "{{ spore_agent_other_paths.dir }}/identity/ca.key"
  vars:
    spore_agent_other: "{{ item }}"
  delegate_to: "{{ item }}"
  loop: "{{ spore_agent_issuers_to_ask | difference([inventory_hostname]) }}"
  ignore_unreachable: true
  any_errors_fatal: false # it would override `ignore_unreachable`
  register: spore_agent_others

- name: Delete the key or identity from this host
  ansible.builtin.file:
    path: "{{ spore_agent_dir }}/{{ item }}"
    state: absent
  loop: "{{ spore_agent_taken | default(['identity/ca.key', 'identity/ca.next.key']) }}"
  when: spore_agent_others.results | selectattr('stat', 'defined') | selectattr('stat.exists') | length > 0
  register: spore_agent_retired

- name: Make the agent renew its certificate at an issuer
  ansible.builtin.command:
    argv: ["{{ spore_agent_prefix }}/current/bin/spore", renew, --json, "--dir={{ spore_agent_dir }}"]
  register: spore_agent_renewed
  changed_when: true
  until: spore_agent_renewed.rc in [0, 3] # 3: no agent is running. A new issuer may not have loaded its key yet
  failed_when: spore_agent_renewed.rc not in [0, 3]
  retries: 15
  delay: 2
  when: spore_agent_retired is changed and not ansible_check_mode
