---
# Waits until no artifact depends on the node. Nodes are drained one at a time, because two nodes that hold the only two
# copies of an artifact would otherwise each rely on the other.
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
      failed_when: spore_agent_drained.rc not in [0, 3] # 3: no agent is running
      throttle: 1

  rescue:
    - name: Report why the node is not safe to stop
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }}: {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('another host failed') }}"

- name: Check that an agent has confirmed the drain
  ansible.builtin.assert:
    that: spore_agent_drained.rc | default(0) == 0 or spore_agent_may_be_down | default(false) | bool
    fail_msg: >-
      {{ inventory_hostname }} was not drained, because its agent is not running, and it may have the only copy of an
      artifact. Start it with site.yml. To remove it unchecked, run remove.yml with -e lost=true
    quiet: true
