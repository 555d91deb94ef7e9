---
# Every playbook begins here. It changes nothing on the hosts.
- name: Read the hosts file, unless it is the inventory
  ansible.builtin.include_tasks:
    file: hosts_file.yml
    apply:
      tags: [always]
  when: spore_issuers is undefined

- name: Leave out the hosts that do not answer
  ansible.builtin.import_tasks: reach.yml

- name: Find the agent's account
  ansible.builtin.import_tasks: find_account.yml
