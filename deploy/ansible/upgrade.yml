---
# Rolling upgrade: each batch is drained, switched and health-checked before the next one begins. A batch stays within
# one failure domain, so that two copies of an artifact are never offline together. The first batch is one host. A batch
# that does not become healthy reverts to its previous release, and the play stops.
- name: Check the hosts
  hosts: spore
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Find the hosts that answer
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: select

    - name: Preflight
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: check_host

    # Installs next to the running release without switching to it.
    - name: Unpack the release
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: install

    - name: List the installed releases
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: look

- name: Upgrade
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  serial: >-
    {{ spore_serial | default(groups | dict2items | selectattr('key', 'match', 'spore_batch_') | sort(attribute='key')
       | map(attribute='value') | map('length') or [1]) }}
  max_fail_percentage: 0
  tasks:
    - name: Check that the batch is within one failure domain
      ansible.builtin.assert:
        that: ansible_play_batch | map('extract', hostvars, 'spore_domain') | unique | length == 1
        fail_msg: >-
          {{ ansible_play_batch | join(', ') }} are in different failure domains and must not stop together;
          leave spore_serial unset, or set it to 1
        quiet: true
      run_once: true

    - name: Upgrade the batch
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

    - name: Remove all but the current and the previous release
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: prune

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
