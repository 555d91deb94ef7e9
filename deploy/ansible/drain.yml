---
# Drains hosts one at a time, so that they are safe to stop. With -e stop=true it also stops them:
#   ansible-playbook -i distributed_hosts.yaml drain.yml --limit NODE [-e stop=true]
# site.yml brings them back.
- name: Check the hosts
  hosts: spore
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Check that --limit names the hosts
      ansible.builtin.assert:
        that: ansible_limit is defined
        fail_msg: "name the hosts to drain: --limit NODE"
        quiet: true

    - name: Find the hosts that answer
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: select
      vars:
        spore_agent_must_answer: true # nothing is known about the files of an absent host

- name: Drain
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  serial: 1
  tasks:
    - name: Inspect the host
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: look

    - name: Drain
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: drain

    - name: Stop
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: stop
      when: stop | default(false) | bool

    - name: Report the result
      ansible.builtin.debug:
        msg: "nothing depends on {{ inventory_hostname }} any more; it may be stopped"

    - name: Warn
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: warnings
