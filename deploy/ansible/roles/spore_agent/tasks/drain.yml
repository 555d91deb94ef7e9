---
# Waits until no artifact depends on the node. Nodes are drained one at a time, because two nodes that hold the only two
# copies of an artifact would otherwise each rely on the other.
- name: Check whether the agent runs
  ansible.builtin.command:
    argv: ["{{ spore_agent_prefix }}/current/bin/spore", status, --json, "--dir={{ spore_agent_dir }}"]
  register: spore_agent_probed
  changed_when: false
  failed_when: false
  when: not spore_agent_may_be_down | default(false) | bool

- name: Start a stopped agent, because its disk may have the only copy of an artifact
  ansible.builtin.include_tasks: run.yml
  when: spore_agent_probed.rc | default(0) == 3 # no agent is running

- name: Drain the node
  block:
    - name: Drain
      ansible.builtin.command:
        argv:
          - "{{ spore_agent_prefix }}/current/bin/spore"
          - drain
          - --deadline={{ spore_agent_drain_seconds }}
          - --json
          - --dir={{ spore_agent_dir }}
          - "{{ '--copies=' ~ spore_agent_copies_left if spore_agent_copies_left | int > 0 else '--deadline=' ~ spore_agent_drain_seconds }}"
      register: spore_agent_drained
      changed_when: spore_agent_drained.rc == 0
      failed_when: spore_agent_drained.rc not in ([0, 3] if spore_agent_may_be_down | default(false) | bool else [0])
      throttle: 1

  rescue:
    - name: Accept replicas again, because a drain would continue after its deadline
      ansible.builtin.command:
        argv: ["{{ spore_agent_prefix }}/current/bin/spore", drain, --undo, "--dir={{ spore_agent_dir }}"]
      register: spore_agent_undone
      changed_when: spore_agent_undone.rc == 0
      failed_when: false # the agent may be down, and then accepts replicas after its start

    - name: Report why the node is not safe to stop
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }}: {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('another host failed') }}
          ({{ 'the playbook has undone the drain; ' if spore_agent_undone.rc == 0 else '' }}in a playbook, `--copies K` is `-e spore_agent_copies_left=K`)
