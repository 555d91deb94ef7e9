---
- name: Check that the account can use the node's directories
  ansible.builtin.command:
    argv: [python3, "-", check, "{{ spore_agent_account_request | to_json }}"]
    stdin: "{{ lookup('file', 'account.py') }}"
  changed_when: false
  check_mode: false
  when: spore_agent_account.switches or not spore_agent_account.installed
