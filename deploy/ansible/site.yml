---
# Installs, starts and verifies the cluster. It is idempotent. It does not change the running release; upgrade.yml does
# that, a few hosts at a time.
- name: Check the hosts
  hosts: spore
  gather_facts: false
  become: true
  tasks:
    - name: Preflight
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: preflight
        apply:
          tags: [always]
      tags: [always]

    - name: Compare the hosts file with the releases in use
      ansible.builtin.import_role:
        name: spore_agent
        tasks_from: understood
      tags: [configure]

    # An issuer has to start before the other hosts only if one of them needs to join.
    - name: Group the hosts into admitting and joining
      ansible.builtin.group_by:
        key: "{{ 'admitting' if inventory_hostname == spore_agent_issuer and spore_agent_somebody_joins else 'joining' }}"
      changed_when: false
      tags: [always]

- name: Install the agent
  hosts: spore
  gather_facts: false
  become: true
  tasks:
    - name: Install
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: install
        apply:
          tags: [install]
      tags: [install]

- name: Start the issuer that admits the others
  hosts: admitting
  gather_facts: false
  become: true
  tasks: &start
    - name: Configure
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: configure
        apply:
          tags: [configure]
      tags: [configure]

    - name: Run
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: run
        apply:
          tags: [run]
      tags: [run]

- name: Start all others
  hosts: joining
  gather_facts: false
  become: true
  tasks: *start

- name: Delete the CA key from former issuers
  hosts: spore
  gather_facts: false
  become: true
  tasks:
    - name: Retire
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: retire
        apply:
          tags: [configure]
      when: spore_agent_found.authority and 'issuers' not in group_names
      tags: [configure]

- name: Verify the cluster
  hosts: spore
  gather_facts: false
  become: true
  tasks:
    - name: Postflight
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: postflight
        apply:
          tags: [run]
      when: not ansible_check_mode
      tags: [run]
