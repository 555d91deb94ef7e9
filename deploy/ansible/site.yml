---
# Installs, starts and verifies the hosts that answer. It is idempotent. It does not change the running release;
# upgrade.yml does that, a few hosts at a time.
- name: Install the cluster
  hosts: spore
  gather_facts: false
  any_errors_fatal: true
  become: true
  force_handlers: true
  tasks:
    - name: Install, configure and start the agents
      ansible.builtin.import_role:
        name: spore_agent

    - name: Verify the cluster
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: postflight
        apply:
          tags: [run]
      when: not ansible_check_mode
      tags: [run]
