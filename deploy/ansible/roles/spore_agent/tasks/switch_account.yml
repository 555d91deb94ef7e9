---
# Moves one host's agent to another account. The node keeps its identity and its data.
- name: Stop the agent of the former account
  ansible.builtin.import_tasks: stop.yml
  when: spore_agent_found.running or (spore_agent_found.systemd and spore_agent_found.service)

- name: Give the agent's files to the new account
  ansible.builtin.command:
    argv: [python3, "-", transfer, "{{ spore_agent_account_request | to_json }}"]
    stdin: "{{ lookup('file', 'account.py') }}"
  changed_when: true

- name: Record the new account
  ansible.builtin.import_tasks: find_account.yml

- name: Record that the handlers have no agent to restart
  ansible.builtin.set_fact:
    spore_agent_found: "{{ spore_agent_found | combine({'running': false}) }}"

- name: Configure the new account
  ansible.builtin.import_tasks: settings.yml

- name: Start the agent of the new account
  ansible.builtin.import_tasks: run.yml
  when: spore_agent_found.identity and not spore_agent_join_anew | bool

- name: Record that the agent runs again
  ansible.builtin.set_fact:
    spore_agent_found: "{{ spore_agent_found | combine({'running': true}) }}"
  when: spore_agent_found.identity and not spore_agent_join_anew | bool
