---
- name: Read which release is in use
  ansible.builtin.stat:
    path: "{{ spore_agent_prefix | default('/opt/spore') }}/current"
  register: spore_in_use

- name: Switch back where the new release is in use
  when: spore_in_use.stat.lnk_target | basename == spore_agent_release
  block:
    - name: Switch back
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: switch
      vars:
        spore_agent_target: "{{ spore_agent_found.in_use[0] }}"

    # A later rollback must never select the failed release.
    - name: Remove the link to the failed release
      ansible.builtin.file:
        path: "{{ spore_agent_prefix | default('/opt/spore') }}/previous"
        state: absent

    - name: Restore the link to the previous release
      ansible.builtin.file:
        src: releases/{{ spore_agent_found.in_use[1] }}
        dest: "{{ spore_agent_prefix | default('/opt/spore') }}/previous"
        state: link
      when: spore_agent_found.in_use | length > 1

- name: Undo the drain on hosts that were not switched
  ansible.builtin.command:
    argv: ["{{ spore_agent_prefix | default('/opt/spore') }}/current/bin/spore", drain, --undo, "--dir={{ spore_agent_dir | default('/var/lib/spore') }}"]
  changed_when: true
  failed_when: false # the next task checks the agent's health
  when: spore_in_use.stat.lnk_target | basename != spore_agent_release

- name: Wait until the agent is healthy again
  ansible.builtin.include_role:
    name: spore_agent
    tasks_from: health
