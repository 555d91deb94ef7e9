---
# Agents refuse peers from before 0.9.0, so such a release would split the cluster. The check asks the command, because
# the name of a release that pip has installed has no version. A missing or broken release passes, and can be replaced.
- name: Read the release's version
  ansible.builtin.command:
    argv: ["{{ spore_agent_prefix }}/{{ spore_agent_checked_release }}/bin/spore", --version]
  register: spore_agent_version
  changed_when: false
  failed_when: false
  check_mode: false

- name: Refuse a release from before 0.9.0
  ansible.builtin.assert:
    that: spore_agent_version.stdout.split() | last is version('0.9.0', '>=')
    fail_msg: >-
      {{ inventory_hostname }}: {{ spore_agent_prefix }}/{{ spore_agent_checked_release }} has
      {{ spore_agent_version.stdout }}, which cannot work with agents after 0.9.0, so no host was changed. Go through
      0.9.0: upgrade to it, or roll back from it, with the playbooks and the bundle of 0.9.0.
    quiet: true
  any_errors_fatal: true
  when: spore_agent_version.rc == 0
