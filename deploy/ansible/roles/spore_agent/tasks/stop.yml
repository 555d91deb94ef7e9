---
- name: Stop the agent
  ansible.builtin.systemd_service:
    name: spore.service
    state: stopped
    enabled: false
  when: spore_agent_found.systemd

- name: Stop the agent without systemd
  ansible.builtin.command:
    argv: "{{ spore_agent_spot_command + ['stop'] }}"
  environment: "{{ spore_agent_spot_environment }}"
  register: spore_agent_stopped
  changed_when: "'does not run' not in spore_agent_stopped.stdout"
  when: not spore_agent_found.systemd
