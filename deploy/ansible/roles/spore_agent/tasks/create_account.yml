---
# An existing account or group is never modified.
- name: Create the group
  ansible.builtin.group:
    name: "{{ spore_agent_group }}"
    system: true
  when: not spore_agent_account.group_exists

- name: Create the user
  ansible.builtin.user:
    name: "{{ spore_agent_user }}"
    group: "{{ spore_agent_group }}"
    home: "{{ spore_agent_dir }}"
    create_home: false
    shell: /usr/sbin/nologin
    system: true
  when: not spore_agent_account.user_exists
