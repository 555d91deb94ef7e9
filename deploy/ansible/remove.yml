---
# Removes a node permanently:  ansible-playbook -i distributed_hosts.yaml remove.yml -e node=NODE
# The node is drained and stopped first. If the machine is already lost, add -e lost=true. Afterwards delete the node
# from distributed_hosts.yaml and run site.yml, so that the other nodes stop expecting it.
- name: Validate the request
  hosts: spore
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Check that a known node was named
      ansible.builtin.assert:
        that: node is defined and node in groups['all']
        fail_msg: "name the node with -e node=NODE, spelled as in the inventory"
        quiet: true
      run_once: true

    - name: Leave out a lost node
      ansible.builtin.meta: end_host
      when: inventory_hostname == node and lost | default(false) | bool

    - name: Find the hosts that answer
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: select

- name: Check that the node can be removed
  hosts: spore
  gather_facts: false
  any_errors_fatal: true
  run_once: true
  vars:
    spore_others: "{{ groups['spore_present'] | default([]) | difference([node]) }}"
  tasks:
    - name: Check that another node answers
      ansible.builtin.assert:
        that: spore_others | length > 0
        fail_msg: "no other node answers, so {{ node }} cannot be removed"
        quiet: true

    - name: Check that the node answers
      ansible.builtin.assert:
        that: hostvars[node].spore_agent_reached.unreachable is undefined
        fail_msg: "{{ node }} does not answer, so it cannot be drained; if it is gone for good, add -e lost=true"
        quiet: true

    - name: Check that another issuer remains
      ansible.builtin.assert:
        that: spore_issuers | intersect(spore_others) | length > 0 or lost | default(false) | bool
        fail_msg: >-
          no issuer other than {{ node }} answers: start one, or mark another host `issuer: true` and run site.yml
        quiet: true

- name: Drain and stop the node
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Drain and stop
      when: inventory_hostname == node and not lost | default(false) | bool
      block:
        - name: Inspect the host
          ansible.builtin.include_role:
            name: spore_agent
            tasks_from: look

        - name: Drain
          ansible.builtin.include_role:
            name: spore_agent
            tasks_from: drain
          when: spore_agent_found.identity # an interrupted removal may have deleted it

        - name: Stop
          ansible.builtin.include_role:
            name: spore_agent
            tasks_from: stop

        - name: Restore logind's limit for delaying a shutdown
          ansible.builtin.file:
            path: /etc/systemd/logind.conf.d/{{ item }}
            state: absent
          loop: [00-spore.conf, zz-spore.conf]
          notify: Reload logind

        # The machine's next owner must not be able to connect. If the machine returns, it joins as a new node.
        - name: Delete the node's identity
          ansible.builtin.include_role:
            name: spore_agent
            tasks_from: retire
          vars:
            spore_agent_taken: [identity]

- name: Remove the node from the cluster
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Announce the removal on one node, which gossips it to the others
      when: inventory_hostname == (spore_issuers + ansible_play_hosts) | select('in', ansible_play_hosts) | reject('eq', node) | first
      block:
        - name: Run spore remove
          ansible.builtin.command:
            argv:
              - "{{ spore_agent_prefix | default('/opt/spore') }}/current/bin/spore"
              - remove
              - "{{ hostvars[node].spore_node | default(node) }}"
              - --json
              - --dir={{ spore_agent_dir | default('/var/lib/spore') }}
          register: spore_removed
          changed_when: true
          until: spore_removed.rc == 0
          retries: 30
          delay: 2

      rescue:
        - name: Report why the removal failed
          ansible.builtin.fail:
            msg: >-
              {{ inventory_hostname }}:
              {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('another host failed') }}
