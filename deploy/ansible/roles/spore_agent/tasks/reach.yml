---
# The play continues without the hosts that do not answer. An absent persistent host counts as unreachable, so Ansible
# exits with 4 at the end. `raw` needs neither Python nor sudo.
- name: Ask for the login user
  ansible.builtin.raw: id -un
  vars:
    ansible_become: false # an inventory variable would override the keyword
  register: spore_agent_reached
  ignore_unreachable: "{{ spore_ephemeral and not spore_agent_must_answer | default(false) }}"
  any_errors_fatal: false
  changed_when: false
  check_mode: false

- name: List the absent hosts
  ansible.builtin.debug:
    msg: "These hosts did not answer, and a later run catches them up: {{ spore_agent_absent | join(', ') }}"
  run_once: true
  when: spore_agent_absent | length > 0

- name: End the play for an absent ephemeral host
  ansible.builtin.meta: end_host
  when: spore_agent_reached is unreachable
