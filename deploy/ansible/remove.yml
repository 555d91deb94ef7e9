---
# Removes a node permanently:  ansible-playbook -i distributed_hosts.yaml remove.yml -e node=NODE
# The node is drained and stopped first. If the machine is already lost, add -e lost=true. Afterwards delete the node
# from distributed_hosts.yaml and run site.yml, so that the other nodes stop expecting it.
- name: Validate the request
  hosts: spore
  gather_facts: false
  tasks:
    - name: Check that a known node was named
      ansible.builtin.assert:
        that: node is defined and node in groups['all']
        fail_msg: "name the node with -e node=NODE, spelled as in the hosts file"
        quiet: true
      run_once: true

    - name: Check that another issuer remains
      ansible.builtin.assert:
        that: groups['issuers'] | difference([node]) | length > 0 or lost | default(false) | bool
        fail_msg: "{{ node }} is the only issuer: mark another host `issuer: true`, run site.yml, and then remove it"
        quiet: true
      run_once: true

- name: Drain and stop the node
  hosts: spore
  gather_facts: false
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

        # The machine's next owner must not be able to connect. If the machine returns, it joins as a new node.
        - name: Delete the node's identity
          ansible.builtin.include_role:
            name: spore_agent
            tasks_from: retire
          vars:
            spore_agent_taken: [identity]

- name: Remove the node from the cluster
  hosts: spore
  gather_facts: false
  become: true
  tasks:
    - name: Announce the removal on one node, which gossips it to the others
      when: inventory_hostname == groups['spore'] | difference([node]) | first
      block:
        - name: Run spore remove
          ansible.builtin.command:
            argv:
              - "{{ spore_agent_prefix | default('/opt/spore') }}/current/bin/spore"
              - remove
              - "{{ node }}"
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
