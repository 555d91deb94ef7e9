---
# Gives the hosts of an ordinary inventory the variables that the inventory plugin sets. It adds no group, and leaves
# the connection settings alone. The plugin runs as a script, because its name depends on how the role was installed.
- name: Read the hosts file
  ansible.builtin.set_fact:
    spore_agent_listed: "{{ lookup('pipe', spore_agent_reader | map('quote') | join(' ')) | from_json }}"
  run_once: true
  vars:
    spore_agent_reader:
      - "{{ ansible_playbook_python }}"
      - "{{ role_path | realpath }}/../../plugins/inventory/spore_hosts.py"
      - "{{ spore_agent_reader_request | to_json }}"
    spore_agent_inventory: "{{ groups['all'] | map('extract', hostvars) }}"
    spore_agent_reader_request:
      path: "{{ spore_hosts_file | default('') }}"
      directories: ["{{ '.' | realpath }}", "{{ playbook_dir }}", "{{ inventory_dir | default(playbook_dir, true) }}"]
      required: "{{ ansible_play_hosts_all }}"
      names: "{{ groups['all'] }}"
      nodes: "{{ spore_agent_inventory | map(attribute='spore_node', default='') }}"
      addresses: "{{ spore_agent_inventory | map(attribute='ansible_host', default='') }}"

- name: Check the hosts file
  ansible.builtin.assert:
    that: spore_agent_listed.error is undefined
    fail_msg: "{{ spore_agent_listed.error | default('') }}"
    quiet: true
  run_once: true

# Unlike facts, these variables can be overridden in host_vars, and they exist for hosts outside --limit. Ansible then
# counts those hosts in this play's `ansible_play_hosts`, so later tasks must use `ansible_play_batch`.
- name: Set each host's variables
  ansible.builtin.add_host:
    name: "{{ spore_agent_host }}"
    spore_cluster: "{{ spore_agent_listed.shared.spore_cluster }}"
    spore_hosts_path: "{{ spore_agent_listed.shared.spore_hosts_path }}"
    spore_min_copies: "{{ spore_agent_listed.shared.spore_min_copies }}"
    spore_issuer: "{{ spore_agent_listed.shared.spore_issuer }}"
    spore_issuers: "{{ spore_agent_listed.shared.spore_issuers }}"
    spore_holder_domains: "{{ spore_agent_listed.shared.spore_holder_domains }}"
    spore_batches: "{{ spore_agent_listed.shared.spore_batches }}"
    spore_node: "{{ spore_agent_listed.hosts[spore_agent_host].spore_node }}"
    spore_address: "{{ spore_agent_listed.hosts[spore_agent_host].spore_address }}"
    spore_listen_port: "{{ spore_agent_listed.hosts[spore_agent_host].spore_listen_port }}"
    spore_root: "{{ spore_agent_listed.hosts[spore_agent_host].spore_root }}"
    spore_opened_paths: "{{ spore_agent_listed.hosts[spore_agent_host].spore_opened_paths }}"
    spore_domain: "{{ spore_agent_listed.hosts[spore_agent_host].spore_domain }}"
    spore_mates: "{{ spore_agent_listed.hosts[spore_agent_host].spore_mates }}"
    spore_ephemeral: "{{ spore_agent_listed.hosts[spore_agent_host].spore_ephemeral }}"
    spore_flush_seconds: "{{ spore_agent_listed.hosts[spore_agent_host].spore_flush_seconds }}"
    spore_disk_cap_percent: "{{ spore_agent_listed.hosts[spore_agent_host].spore_disk_cap_percent }}"
    spore_min_free_bytes: "{{ spore_agent_listed.hosts[spore_agent_host].spore_min_free_bytes }}"
    spore_metrics_port: "{{ spore_agent_listed.hosts[spore_agent_host].spore_metrics_port }}"
  loop: "{{ spore_agent_listed.hosts | list }}"
  loop_control:
    loop_var: spore_agent_host
  changed_when: false
