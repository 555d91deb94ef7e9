---
- name: Run the agent under systemd
  when: spore_agent_found.systemd and (spore_agent_found.service or not ansible_check_mode)
  block:
    - name: Start the service
      ansible.builtin.systemd_service:
        name: spore.service
        enabled: true
        state: started
        daemon_reload: true

  rescue:
    - name: Report why the agent did not start
      ansible.builtin.include_tasks: unstarted.yml

- name: Run the agent without systemd
  ansible.builtin.import_tasks: run_without_systemd.yml
  when: not spore_agent_found.systemd

- name: Run pending handlers
  ansible.builtin.meta: flush_handlers

- name: Wait until the agent is healthy
  ansible.builtin.import_tasks: health.yml
