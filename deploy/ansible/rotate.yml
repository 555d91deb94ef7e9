---
# Renews the certificates of all nodes. With -e authority=true it also replaces the CA, without downtime: nodes trust
# both CAs until each has a certificate from the new one. All issuers and persistent hosts must answer for that. On
# hosts that only dial out, run `spore renew` after each step; --step pauses for that.
- name: Check that exactly the issuers have the CA key
  hosts: spore
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars:
    spore_left_out: "{{ ansible_play_hosts_all | difference(ansible_play_hosts) }}"
  tasks:
    - name: Find the hosts that answer
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: select

    - name: Check that an issuer answers
      ansible.builtin.assert:
        that: spore_issuers | difference(spore_left_out) | length > 0
        fail_msg: "no issuer answers, so no certificate can be renewed"
        quiet: true
      run_once: true

    - name: Check that a new CA would lock out no issuer or persistent host
      ansible.builtin.assert:
        that: spore_missed == []
        fail_msg: "{{ spore_missed | join(', ') }} must take part in the replacement of the CA"
        quiet: true
      run_once: true
      vars:
        spore_missed: >-
          {{ spore_left_out | map('extract', hostvars) | rejectattr('spore_ephemeral') | map(attribute='inventory_hostname')
             | union(spore_issuers | difference(ansible_play_batch)) }}
      when: authority | default(false) | bool

    - name: Group the issuers
      ansible.builtin.group_by:
        key: spore_signers
      changed_when: false
      when: inventory_hostname in spore_issuers

    - name: Look for the CA key
      ansible.builtin.stat:
        path: "{{ spore_agent_dir | default('/var/lib/spore') }}/identity/ca.key"
      register: spore_key

    - name: Check that every issuer has the key
      ansible.builtin.assert:
        that: spore_key.stat.exists or inventory_hostname not in spore_issuers
        fail_msg: "{{ inventory_hostname }} is marked as an issuer and has no key yet: run site.yml first"
        quiet: true

    - name: Delete the key from former issuers
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: retire
      when: spore_key.stat.exists and inventory_hostname not in spore_issuers

- name: Create and trust a second CA
  hosts: spore_signers
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Begin
      ansible.builtin.include_tasks: tasks/rotate_authority.yml
      vars:
        step: begin
      when: authority | default(false) | bool

- name: Renew
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Renew
      ansible.builtin.include_tasks: tasks/renew.yml

- name: Sign with the new CA
  hosts: spore_signers
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Switch
      ansible.builtin.include_tasks: tasks/rotate_authority.yml
      vars:
        step: switch
      when: authority | default(false) | bool

- name: Renew with the new CA
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Renew
      ansible.builtin.include_tasks: tasks/renew.yml
      when: authority | default(false) | bool

- name: Trust only the new CA
  hosts: spore_signers
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: End
      ansible.builtin.include_tasks: tasks/rotate_authority.yml
      vars:
        step: end
      when: authority | default(false) | bool

- name: Drop the old CA on all nodes
  hosts: spore_present
  gather_facts: false
  any_errors_fatal: true
  become: true
  tasks:
    - name: Renew
      ansible.builtin.include_tasks: tasks/renew.yml
      when: authority | default(false) | bool

    - name: Check that every node uses only the new CA
      ansible.builtin.assert:
        that:
          - spore_now.authorities | length == 1
          - spore_now.certificate == spore_first.signing
        fail_msg: "{{ inventory_hostname }} still has a certificate from the old CA; run `spore renew` on it"
        quiet: true
      vars:
        spore_now: "{{ spore_renewed.stdout | from_json }}"
        spore_first: "{{ hostvars[spore_issuer].spore_renewed.stdout | from_json }}"
      when: authority | default(false) | bool
