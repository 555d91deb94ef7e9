---
# Vast.ai and RunPod containers have no service manager, so spore-spot.sh supervises the agent there.
- name: Install spore-spot.sh
  ansible.builtin.copy:
    src: spore-spot.sh
    dest: "{{ spore_agent_prefix }}/spore-spot.sh"
    owner: root
    group: root
    mode: "0755"

- name: Start the agent
  ansible.builtin.command:
    argv: "{{ spore_agent_spot_command + ['start'] }}"
  environment: "{{ spore_agent_spot_environment }}"
  register: spore_agent_started
  changed_when: "'already' not in spore_agent_started.stdout"
  when: not ansible_check_mode
