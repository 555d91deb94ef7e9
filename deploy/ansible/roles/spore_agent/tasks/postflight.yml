---
# Verifies the cluster: every agent sees all others, all run the same release, and a canary becomes durable.
- name: Leave out the hosts that no longer answer
  ansible.builtin.import_tasks: reach.yml

- name: Check that every agent responds
  block:
    - name: Query every agent
      ansible.builtin.command:
        argv: ["{{ spore_agent_prefix }}/current/bin/spore", status, --cluster, --json, --dir, "{{ spore_agent_dir }}"]
      register: spore_agent_status
      changed_when: false
      until: spore_agent_status.rc == 0 and (spore_agent_status.stdout | from_json).members.alive >= ansible_play_batch | length
      retries: "{{ (spore_agent_health_seconds / 2) | int }}"
      delay: 2

  rescue:
    - name: Report agents that do not respond
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }}: {{ spore_agent_status.stderr }}"
      when: spore_agent_status.rc != 0

- name: Check that each agent sees all others
  ansible.builtin.assert:
    that: spore_agent_unseen == []
    fail_msg: "{{ inventory_hostname }} does not see {{ spore_agent_unseen | join(', ') }}: check their logs and ports"
    quiet: true
  vars:
    spore_agent_unseen: >-
      {{ ansible_play_batch | difference([inventory_hostname]) | map('extract', hostvars, 'spore_node')
         | difference((spore_agent_status.stdout | from_json).cluster_members | selectattr('state', 'in', ['alive', 'suspect']) | map(attribute='node')) }}

- name: Check that all agents run the same release
  ansible.builtin.assert:
    that: spore_agent_versions | length == 1
    fail_msg: "several releases are running: {{ spore_agent_versions | join(', ') }}; run upgrade.yml"
    quiet: true
  run_once: true
  vars:
    spore_agent_versions: >-
      {{ ansible_play_batch | map('extract', hostvars, 'spore_agent_status') | map(attribute='stdout') | map('from_json')
         | map(attribute='release') | unique }}

- name: Send a canary
  ansible.builtin.include_tasks: canary.yml
