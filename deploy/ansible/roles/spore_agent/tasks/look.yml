---
# Sets `spore_agent_found` to the host's current state. `look` in files/preflight.py describes the fields.
- name: Survey, if the playbook begins here
  ansible.builtin.include_tasks: survey.yml
  when: spore_agent_account is undefined

- name: Inspect the host
  ansible.builtin.command:
    argv: [python3, "-", look, "{{ spore_agent_preflight_facts | to_json }}"]
    stdin: "{{ lookup('file', 'preflight.py') }}"
  register: spore_agent_looked
  changed_when: false
  check_mode: false

- name: Record the host's state
  ansible.builtin.set_fact:
    spore_agent_found: "{{ spore_agent_looked.stdout | from_json }}"
