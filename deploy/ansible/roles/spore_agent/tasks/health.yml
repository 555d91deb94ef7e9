---
# An agent is healthy when it responds, runs the expected release and sees the expected number of members.
- name: Check the agent's health
  when: not ansible_check_mode
  block:
    - name: Wait until the agent is healthy
      ansible.builtin.command:
        argv: ["{{ spore_agent_prefix }}/current/bin/spore", status, --json, "--dir={{ spore_agent_dir }}"]
      register: spore_agent_status
      changed_when: false
      until:
        - spore_agent_status.rc == 0
        - (spore_agent_status.stdout | from_json).healthy
        - (spore_agent_status.stdout | from_json).members.alive >= spore_agent_alive_min | int
        - spore_agent_expected_release in ['', (spore_agent_status.stdout | from_json).release]
      retries: "{{ (spore_agent_health_seconds / 2) | int }}"
      delay: 2

  rescue:
    - name: Report that the agent does not respond
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }}: {{ spore_agent_status.stderr }}"
      when: spore_agent_status.rc != 0

    - name: Report the agent's state
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} runs {{ spore_agent_facts.release }}, is {{ 'healthy' if spore_agent_facts.healthy else 'unhealthy' }},
          and sees {{ spore_agent_facts.members.alive }} live members ({{ spore_agent_alive_min }} expected); run `spore status` there for details
      vars:
        spore_agent_facts: "{{ spore_agent_status.stdout | from_json }}"
