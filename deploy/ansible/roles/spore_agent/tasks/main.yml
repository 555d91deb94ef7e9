---
- name: Check the hosts
  tags: [always]
  block:
    - name: Survey
      ansible.builtin.import_tasks: survey.yml

    - name: Preflight
      ansible.builtin.import_tasks: check_host.yml

    - name: Check the account
      ansible.builtin.import_tasks: check_account.yml

- name: Compare the hosts file with the releases in use
  ansible.builtin.import_tasks: understood.yml
  tags: [configure]

- name: Create a missing account
  ansible.builtin.import_tasks: create_account.yml
  tags: [install, configure]

- name: Install
  ansible.builtin.import_tasks: install.yml
  tags: [install]

- name: Choose an issuer
  ansible.builtin.import_tasks: issuer.yml
  tags: [configure, run]

# Retention pauses while nodes have different settings, so all running nodes get the file at once, before it is copied.
- name: Publish the hosts file
  ansible.builtin.import_tasks: publish.yml
  when: spore_agent_holders | length > 0
  tags: [configure]

# Each item includes the tasks for one host, so that one agent is stopped at a time.
- name: Switch accounts
  ansible.builtin.include_tasks:
    file: switch_account.yml
    apply:
      tags: [configure]
      any_errors_fatal: true
  loop: "{{ [inventory_hostname] if spore_agent_account.switches else [] }}"
  loop_control:
    loop_var: spore_agent_host
  tags: [configure]

- name: Start the issuer that admits the others
  ansible.builtin.include_tasks: start.yml
  when: inventory_hostname == spore_agent_issuer and spore_agent_somebody_joins
  tags: [configure, run]

- name: Start all others
  ansible.builtin.include_tasks: start.yml
  when: inventory_hostname != spore_agent_issuer or not spore_agent_somebody_joins
  tags: [configure, run]

- name: Delete the CA key from former issuers
  ansible.builtin.include_tasks:
    file: retire.yml
    apply:
      tags: [configure]
  when: spore_agent_found.authority and inventory_hostname not in spore_issuers
  tags: [configure]

- name: Publish the hosts file, if no issuer was running before
  ansible.builtin.include_tasks:
    file: publish.yml
    apply:
      tags: [configure]
  when: spore_agent_publications == []
  tags: [configure]

- name: Warn
  ansible.builtin.import_tasks: warnings.yml
  tags: [configure, run]
