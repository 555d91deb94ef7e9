---
- name: Configure
  ansible.builtin.import_tasks: configure.yml
  tags: [configure]

- name: Run
  ansible.builtin.import_tasks: run.yml
  tags: [run]
