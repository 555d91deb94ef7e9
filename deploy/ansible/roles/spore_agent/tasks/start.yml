---
- name: Configure
  ansible.builtin.import_tasks: configure.yml
  tags: [configure]

- name: Set up the node's identity
  ansible.builtin.import_tasks: identity.yml
  tags: [configure]

- name: Run
  ansible.builtin.import_tasks: run.yml
  tags: [run]
