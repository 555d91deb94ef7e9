---
# For playbooks that include the steps one by one: preflight, install, configure and run.
- name: Survey
  ansible.builtin.import_tasks: survey.yml

- name: Check the host
  ansible.builtin.import_tasks: check_host.yml

- name: Check the account
  ansible.builtin.import_tasks: check_account.yml

- name: Choose an issuer
  ansible.builtin.import_tasks: issuer.yml
