---
# Prints each host's status and changes nothing. It fails if an agent lists an error or does not respond.
# An absent ephemeral host is only listed.
- name: Query every host
  hosts: spore
  gather_facts: false
  become: true
  any_errors_fatal: false
  tasks:
    - name: Find the hosts that answer
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: survey

    - name: Query the agent
      ansible.builtin.command:
        argv: ["{{ spore_agent_prefix | default('/opt/spore') }}/current/bin/spore", status, --json, "--dir={{ spore_agent_dir | default('/var/lib/spore') }}"]
      register: spore_status
      changed_when: false
      failed_when: false

    - name: Print the status
      ansible.builtin.debug:
        msg: >-
          {% if spore_status.rc == 0 %}{% set s = spore_status.stdout | from_json -%}
          {{ s.release }}, {{ s.members.alive }} alive, {{ s.members.down }} down, {{ s.at_risk.artifacts }} at risk,
          disk {{ s.disk.used_percent }}% of {{ s.disk.cap_percent }}%{{ ', draining' if s.draining else '' -}}
          {% for p in s.problems %}; {{ p.severity }}: {{ p.message }} [{{ p.code }}]
          -> run `{{ p.remedy }}` on {{ p.remedy_node or 'any node' }}{% endfor -%}
          {% else %}no agent answers{% endif %}
      failed_when: spore_status.rc != 0 or not (spore_status.stdout | from_json).well
