---
# Switches one batch of upgrade.yml or rollback.yml to `spore_agent_release`, and reverts it on failure.
- name: Leave out the hosts that no longer answer
  ansible.builtin.include_role:
    name: spore_agent
    tasks_from: reach

- name: Read the agent's status
  ansible.builtin.command:
    argv: ["{{ spore_agent_prefix | default('/opt/spore') }}/current/bin/spore", status, --json, "--dir={{ spore_agent_dir | default('/var/lib/spore') }}"]
  register: spore_before
  changed_when: false
  failed_when: false

- name: Switch the release, or revert on failure
  when: spore_before.rc != 0 or (spore_before.stdout | from_json).release != spore_agent_release
  vars:
    spore_seen: "{{ (spore_before.stdout | from_json).members.alive if spore_before.rc == 0 else 1 }}"
  block:
    - name: Drain
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: drain
      vars:
        spore_agent_copies_left: 1
        spore_agent_may_be_down: true # the switch starts it

    - name: Switch
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: switch
      vars:
        spore_agent_target: "{{ spore_agent_release }}"

    - name: Wait until the agent is healthy
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: health
      vars:
        spore_agent_alive_min: "{{ spore_seen }}"
        spore_agent_expected_release: "{{ spore_agent_release }}"

    - name: Send a canary
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: canary

  rescue:
    - name: Revert the batch
      ansible.builtin.include_tasks: tasks/go_back.yml

    - name: Abort the play
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} did not become healthy with release {{ spore_agent_release }} and runs {{ spore_agent_found.in_use[0] }} again
          ({{ ansible_failed_result.msg | default('another host failed') }}); {{ spore_done | join(', ') ~ ' stay on the new release; rollback.yml reverts them'
          if spore_done else 'no other host was changed' }}
      vars:
        spore_done: "{{ ansible_play_hosts_all[: ansible_play_hosts_all.index(ansible_play_batch[0])] }}"
