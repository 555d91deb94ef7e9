---
# The first issuer creates the cluster. Every other host joins with a token that only this run knows. The preflight has
# already detected existing identities.
- name: Create the cluster
  ansible.builtin.command:
    argv: "{{ spore_agent_command + ['init', spore_agent_dir, '--node', spore_node] }}"
    creates: "{{ spore_agent_dir }}/identity/node.pem"
  when: inventory_hostname == spore_agent_issuer and not (ansible_check_mode and not spore_agent_found.identity)

- name: Join
  when:
    - inventory_hostname != spore_agent_issuer
    - not spore_agent_found.identity or spore_agent_join_anew | bool
    - not ansible_check_mode
  block:
    - name: Stop the agent that has the old identity
      ansible.builtin.include_tasks: stop.yml
      when: spore_agent_found.identity

    - name: Ask the issuer for a token
      ansible.builtin.command:
        argv: ["{{ spore_agent_other_paths.prefix }}/current/bin/spore", token, --ttl, 15m, --dir, "{{ spore_agent_other_paths.dir }}"]
      vars:
        spore_agent_other: "{{ spore_agent_issuer }}"
      delegate_to: "{{ spore_agent_issuer }}"
      register: spore_agent_token
      changed_when: true
      failed_when: false
      no_log: true

    - name: Check that a token was issued
      ansible.builtin.assert:
        that: spore_agent_token.rc == 0
        fail_msg: "{{ spore_agent_issuer }} could not issue a token: {{ spore_agent_token.stderr | default(spore_agent_token.msg) }}"
        quiet: true

    - name: Join the cluster
      ansible.builtin.command:
        argv: >-
          {{ spore_agent_command + ['join', '-', spore_agent_dir, '--node', spore_node]
             + (['--anew'] if spore_agent_join_anew | bool else []) }}
        stdin: "{{ spore_agent_token.stdout }}"
      register: spore_agent_joined
      changed_when: true
      failed_when: false
      no_log: true

    - name: Check that the node joined
      ansible.builtin.assert:
        that: spore_agent_joined.rc == 0
        fail_msg: "{{ inventory_hostname }} could not join: {{ spore_agent_joined.stderr | default(spore_agent_joined.msg) }}"
        quiet: true

- name: Copy the CA key to the other issuers
  when:
    - inventory_hostname in spore_issuers
    - spore_agent_holders | length > 0 or spore_agent_somebody_joins # otherwise the key's holders are absent
    - inventory_hostname != spore_agent_issuer
    - not spore_agent_found.authority
    - not ansible_check_mode
  block:
    - name: Read the key of the first issuer
      ansible.builtin.slurp:
        src: "{{ spore_agent_other_paths.dir }}/identity/ca.key"
      vars:
        spore_agent_other: "{{ spore_agent_issuer }}"
      delegate_to: "{{ spore_agent_issuer }}"
      register: spore_agent_first_key
      no_log: true

    - name: Install the key
      ansible.builtin.copy:
        dest: "{{ spore_agent_dir }}/identity/ca.key"
        content: "{{ spore_agent_first_key.content | b64decode }}"
        owner: "{{ spore_agent_user }}"
        group: "{{ spore_agent_group }}"
        mode: "0600"
      notify: Reload the agent
      no_log: true
