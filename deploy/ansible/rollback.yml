---
# Rolls back to the previous release in batches, like upgrade.yml. After an interrupted upgrade, the target is the
# release that the remaining hosts still run. Afterwards `previous` points to the release that was rolled back.
- name: Find the previous release
  hosts: spore
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Find the hosts that answer
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: select

    - name: Inspect the host
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: look

    - name: Read when the releases were installed
      ansible.builtin.find:
        paths: "{{ spore_agent_prefix | default('/opt/spore') }}/releases"
        file_type: directory
      run_once: true
      register: spore_releases

    # Two releases qualify if a host missed the last rollback. The older one is then the target.
    - name: Choose the release that all hosts have but not all run
      ansible.builtin.set_fact:
        spore_agent_release: >-
          {%- set all = namespace(have=spore_agent_found.in_use) -%}
          {%- for host in ansible_play_batch -%}
          {%- set all.have = all.have | intersect(hostvars[host].spore_agent_found.in_use) -%}
          {%- endfor -%}
          {{ spore_releases.files | sort(attribute='ctime') | map(attribute='path') | map('basename')
             | select('in', all.have) | reject('eq', spore_common) | first | default('') }}
      vars:
        spore_used: "{{ ansible_play_batch | map('extract', hostvars, ['spore_agent_found', 'in_use', 0]) | unique }}"
        spore_common: "{{ spore_used[0] if spore_used | length == 1 else '' }}"

    - name: Check that such a release exists
      ansible.builtin.assert:
        that: spore_agent_release != ''
        fail_msg: "not every host has a previous release; run upgrade.yml with an older bundle instead"
        quiet: true
      run_once: true

    - name: Check the release's version
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: check_release
      vars:
        spore_agent_checked_release: releases/{{ spore_agent_release }}

- name: Roll back
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  serial: >-
    {{ spore_serial | default(groups | dict2items | selectattr('key', 'match', 'spore_batch_') | sort(attribute='key')
       | map(attribute='value') | map('length') or [1]) }}
  max_fail_percentage: 0
  tasks:
    - name: Roll the batch back
      ansible.builtin.include_tasks: tasks/upgrade_batch.yml

- name: Verify the cluster
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Postflight
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: postflight

    - name: Publish the settings that are in force
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: publish
      vars:
        spore_agent_keep_settings: true

    - name: Warn
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: warnings
