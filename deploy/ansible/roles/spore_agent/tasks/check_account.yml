---
- name: Check that the account can use the node's directories
  ansible.builtin.command:
    argv: [python3, "-", check, "{{ spore_agent_account_request | to_json }}"]
    stdin: "{{ lookup('file', 'account.py') }}"
  changed_when: false
  check_mode: false
  when: spore_agent_account.switches or not spore_agent_account.installed

- name: Warn about login accounts that an earlier release changed
  ansible.builtin.debug:
    msg: >-
      WARNING: an earlier release of this role replaced the home directory, shell and group of
      {{ spore_agent_account.damaged_logins | join(', ') }}. See "Repairing a changed account" on the upgrade page.
  when: spore_agent_account.damaged_logins | length > 0
