---
- name: Refuse to configure another account than the installed one
  ansible.builtin.fail:
    msg: "{{ inventory_hostname }}: to switch the agent's account, run site.yml or the whole role"
  when: spore_agent_account.switches and not ansible_check_mode

- name: Create a missing account
  ansible.builtin.import_tasks: create_account.yml

- name: Write the settings
  ansible.builtin.import_tasks: settings.yml

- name: Set up the node's identity
  ansible.builtin.import_tasks: identity.yml
