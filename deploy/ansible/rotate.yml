---
# Renews the certificates of all nodes. With -e authority=true it also replaces the CA, without downtime: nodes trust
# both CAs until each has a certificate from the new one. Every step waits for all hosts, so all must be reachable. On
# hosts that only dial out, run `spore renew` after each step; --step pauses for that.
- name: Check that exactly the issuers have the CA key
  hosts: spore
  gather_facts: false
  become: true
  tasks:
    - name: Look for the CA key
      ansible.builtin.stat:
        path: "{{ spore_agent_dir | default('/var/lib/spore') }}/identity/ca.key"
      register: spore_key

    - name: Check that every issuer has the key
      ansible.builtin.assert:
        that: spore_key.stat.exists or 'issuers' not in group_names
        fail_msg: "{{ inventory_hostname }} is marked as an issuer and has no key yet: run site.yml first"
        quiet: true

    - name: Delete the key from former issuers
      ansible.builtin.include_role:
        name: spore_agent
        tasks_from: retire
      when: spore_key.stat.exists and 'issuers' not in group_names

- name: Create and trust a second CA
  hosts: issuers
  gather_facts: false
  become: true
  tasks:
    - name: Begin
      ansible.builtin.include_tasks: tasks/rotate_authority.yml
      vars:
        step: begin
      when: authority | default(false) | bool

- name: Renew
  hosts: spore
  gather_facts: false
  become: true
  tasks:
    - name: Renew
      ansible.builtin.include_tasks: tasks/renew.yml

- name: Sign with the new CA
  hosts: issuers
  gather_facts: false
  become: true
  tasks:
    - name: Switch
      ansible.builtin.include_tasks: tasks/rotate_authority.yml
      vars:
        step: switch
      when: authority | default(false) | bool

- name: Renew with the new CA
  hosts: spore
  gather_facts: false
  become: true
  tasks:
    - name: Renew
      ansible.builtin.include_tasks: tasks/renew.yml
      when: authority | default(false) | bool

- name: Trust only the new CA
  hosts: issuers
  gather_facts: false
  become: true
  tasks:
    - name: End
      ansible.builtin.include_tasks: tasks/rotate_authority.yml
      vars:
        step: end
      when: authority | default(false) | bool

- name: Drop the old CA on all nodes
  hosts: spore
  gather_facts: false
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
        spore_first: "{{ hostvars[groups['first_issuer'][0]].spore_renewed.stdout | from_json }}"
      when: authority | default(false) | bool
