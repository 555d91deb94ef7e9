---
# Switches between two installed releases: replaces the `current` symlink atomically, then restarts the agent.
- name: Read which release is in use
  ansible.builtin.stat:
    path: "{{ spore_agent_prefix }}/current"
  register: spore_agent_current

- name: Record the current release as the previous one
  ansible.builtin.file:
    src: "{{ spore_agent_current.stat.lnk_target }}"
    dest: "{{ spore_agent_prefix }}/previous"
    state: link
  when: spore_agent_current.stat.lnk_target | basename != spore_agent_target

- name: Activate the target release
  ansible.builtin.file:
    src: releases/{{ spore_agent_target }}
    dest: "{{ spore_agent_prefix }}/current"
    state: link

- name: Restart the agent under systemd
  when: spore_agent_found.systemd
  block:
    - name: Restart the agent
      ansible.builtin.systemd_service:
        name: spore.service
        state: restarted
        daemon_reload: true

    # One automatic restart (NRestarts) is enough to show that the start failed.
    - name: Check that the agent starts
      ansible.builtin.command:
        argv: [systemctl, show, --property, "ActiveState,NRestarts", spore.service]
      register: spore_agent_starts
      changed_when: false
      until: "'ActiveState=active' in spore_agent_starts.stdout_lines or 'NRestarts=0' not in spore_agent_starts.stdout_lines"
      retries: 450
      delay: 2
      failed_when: "'ActiveState=active' not in spore_agent_starts.stdout_lines"

  rescue:
    - name: Report why the agent did not start
      ansible.builtin.include_tasks: unstarted.yml

- name: Restart the agent without systemd
  ansible.builtin.command:
    argv: "{{ spore_agent_spot_command + [item] }}"
  environment: "{{ spore_agent_spot_environment }}"
  loop: [stop, start]
  changed_when: true
  when: not spore_agent_found.systemd
