---
# Surveys the hosts, and groups those that answer and have an agent, for the playbook's later plays. `spore_present`
# has them in the order in which they may stop. Each batch is a group too, because `serial` cannot read host variables.
- name: Survey
  ansible.builtin.import_tasks: survey.yml

- name: Name the hosts without an agent
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }} has no agent yet; site.yml installs it"
  when: not spore_agent_account.installed

- name: End the play for hosts without an agent
  ansible.builtin.meta: end_host
  when: not spore_agent_account.installed

- name: Group the hosts that take part
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups:
      - spore_present
      - spore_batch_{{ '%04d' % spore_batches.index(spore_batches | select('contains', item) | first) if spore_agent_position else '0' }}
  loop: "{{ spore_batches | flatten | select('in', ansible_play_batch) }}"
  loop_control:
    index_var: spore_agent_position # the first host is a batch of its own
  changed_when: false
