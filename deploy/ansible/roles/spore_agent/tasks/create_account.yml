---
# An existing account or group is never modified.
- name: Create the group
  ansible.builtin.group:
    name: "{{ spore_agent_group }}"
    system: true
  when: not spore_agent_account.group_exists

# Unlike the `user` module, useradd cannot change an account that has appeared since the survey.
- name: Create the user
  ansible.builtin.command:
    argv:
      - useradd
      - --system
      - --gid={{ spore_agent_group }}
      - --home-dir={{ spore_agent_dir }}
      - --no-create-home
      - --shell=/usr/sbin/nologin
      - "{{ spore_agent_user }}"
  environment:
    PATH: /usr/sbin:/usr/bin:/sbin:/bin
  register: spore_agent_added
  changed_when: spore_agent_added.rc == 0
  failed_when: spore_agent_added.rc not in [0, 9] # 9: the name is in use, see useradd(8)
  when: not spore_agent_account.user_exists and not ansible_check_mode
