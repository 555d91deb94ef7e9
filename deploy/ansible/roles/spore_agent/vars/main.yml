---
spore_agent_spot_environment: >-
  {{ spore_agent_environment
     | combine({'SPORE_DIR': spore_agent_dir, 'SPORE_PREFIX': spore_agent_prefix, 'SPORE_NODE': inventory_hostname}) }}

# The root may be relative to the data directory or start with `~`. The role makes the data directory the user's home.
spore_agent_home: "{{ '/' ~ spore_agent_user if spore_agent_user == 'root' else spore_agent_dir }}"
spore_agent_root: >-
  {{ [spore_agent_dir, (spore_root or 'files') | regex_replace('^~(?=/|$)', spore_agent_home)] | path_join }}

# The hosts that have the CA key, among this run's hosts and all issuers.
spore_agent_holders: >-
  {{ (ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, ['spore_agent_found', 'authority']))
      | selectattr(1) | map(attribute=0) | list)
     + (spore_agent_keys.results | selectattr('stat.exists') | map(attribute='item') | list) }}

# Input for files/preflight.py. `now` is evaluated on the control machine when the task runs.
spore_agent_preflight_facts:
  node: "{{ inventory_hostname }}"
  dir: "{{ spore_agent_dir }}"
  root: "{{ spore_agent_root }}"
  prefix: "{{ spore_agent_prefix }}"
  port: "{{ spore_listen_port | int }}"
  mates: "{{ spore_mates }}"
  excluded: "{{ 'excluded' in group_names }}"
  join_anew: "{{ spore_agent_join_anew | bool }}"
  now: "{{ now().timestamp() }}" # not utc=true: that time has no zone, and would be read as local
  clock_offset_seconds_max: "{{ spore_agent_clock_offset_seconds_max | int }}"
  disk_cap_percent: "{{ spore_disk_cap_percent | float }}"
  min_free_bytes: "{{ spore_min_free_bytes | int }}"
  seconds: "{{ spore_agent_preflight_seconds | int }}"
  peers: "{{ dict(ansible_play_hosts_all | zip(ansible_play_hosts_all | map('extract', hostvars, 'spore_address'))) }}"
