---
# Runs one step of the CA rotation on the first issuer, then copies its keys and CA certificates to the other issuers.
- name: Run the step on the first issuer
  when: inventory_hostname == spore_issuer
  block:
    - name: Run spore rotate
      ansible.builtin.command:
        argv: >-
          {{ spore_agent_account.launcher + [spore_agent_prefix | default('/opt/spore') ~ '/current/bin/spore',
             'rotate', step, '--json', '--dir=' ~ spore_agent_dir | default('/var/lib/spore')] }}
      changed_when: true

  rescue:
    - name: Report why the step failed
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }}: {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('another host failed') }}"

- name: Find the keys of the first issuer
  ansible.builtin.find:
    paths: "{{ hostvars[spore_issuer].spore_agent_paths.dir }}/identity"
    patterns: [ca.key, ca.next.key, ca.pem]
    hidden: false
  delegate_to: "{{ spore_issuer }}"
  register: spore_key_files
  when: inventory_hostname != spore_issuer

- name: Read the keys
  ansible.builtin.slurp:
    src: "{{ item }}"
  loop: "{{ spore_key_files.files | map(attribute='path') | sort }}"
  delegate_to: "{{ spore_issuer }}"
  register: spore_keys
  no_log: true
  when: inventory_hostname != spore_issuer

# The CA certificates go first, because an identity whose key matches none of them is invalid.
- name: Write the CA certificates, then the keys
  ansible.builtin.copy:
    dest: "{{ spore_agent_paths.dir }}/identity/{{ item.item | basename }}"
    content: "{{ item.content | b64decode }}"
    owner: "{{ spore_agent_account.owner }}"
    mode: "0600"
  loop: "{{ spore_keys.results | sort(attribute='item', reverse=true) }}"
  loop_control:
    label: "{{ item.item }}"
  no_log: true
  when: inventory_hostname != spore_issuer

- name: Remove the staged key, which is now the active one
  ansible.builtin.file:
    path: "{{ spore_agent_dir | default('/var/lib/spore') }}/identity/ca.next.key"
    state: absent
  when: inventory_hostname != spore_issuer and step != 'begin'

- name: Renew to load the changes
  ansible.builtin.include_tasks: tasks/renew.yml
