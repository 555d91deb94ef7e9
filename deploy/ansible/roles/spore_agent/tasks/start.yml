---
- name: Configure
  ansible.builtin.import_tasks: configure.yml
  tags: [configure]

- name: Run
  ansible.builtin.import_tasks: run.yml
  tags: [run]

# With `--tags configure`, no handler has run yet. A new issuer must reload before other hosts ask it for certificates.
- name: Apply the new settings
  ansible.builtin.meta: flush_handlers
  tags: [configure]
