---
spore_agent_spot_environment: >-
  {{ spore_agent_environment
     | combine({'SPORE_DIR': spore_agent_dir, 'SPORE_PREFIX': spore_agent_prefix, 'SPORE_NODE': spore_node}) }}

# Commands that run as the agent's account. Unlike `become_user`, the launcher sets the group and needs no sudo or ACLs.
spore_agent_command: "{{ spore_agent_account.launcher + [spore_agent_prefix ~ '/current/bin/spore'] }}"
spore_agent_spot_command: "{{ spore_agent_account.launcher + [spore_agent_prefix ~ '/spore-spot.sh'] }}"

spore_agent_root: "{{ spore_agent_account.root }}"

spore_agent_absent: >-
  {{ groups['all'] | map('extract', hostvars) | selectattr('spore_agent_reached.unreachable', 'defined')
     | map(attribute='inventory_hostname') }}
spore_agent_newcomers: >-
  {{ ansible_play_batch | map('extract', hostvars) | rejectattr('spore_agent_found.identity') | map(attribute='inventory_hostname') }}

spore_agent_issuers_to_ask: "{{ spore_issuers | select('in', groups['all']) | reject('in', spore_agent_absent) }}"
spore_agent_issuer_answers: "{{ spore_agent_keys.results | selectattr('stat', 'defined') }}"
spore_agent_silent_issuers: >-
  {{ spore_issuers | difference(ansible_play_batch) | difference(spore_agent_issuer_answers | map(attribute='item')) }}

# The directories of the host `spore_agent_other`, for delegated tasks. A host outside this run has not recorded them.
spore_agent_other_paths: >-
  {{ hostvars[spore_agent_other].spore_agent_paths | default({
     'dir': hostvars[spore_agent_other].spore_agent_dir | default(spore_agent_dir),
     'prefix': hostvars[spore_agent_other].spore_agent_prefix | default(spore_agent_prefix)}) }}

# The hosts that have the CA key, among this run's hosts and the issuers that answer.
spore_agent_holders: >-
  {{ (ansible_play_batch | map('extract', hostvars) | selectattr('spore_agent_found.authority') | map(attribute='inventory_hostname') | list)
     + (spore_agent_issuer_answers | selectattr('stat.exists') | map(attribute='item') | list) }}

# The result of files/publish.py, in a list that is empty until an issuer has run it successfully.
spore_agent_publications: >-
  {{ spore_agent_publishing.results | default([]) | selectattr('rc', 'defined') | selectattr('rc', 'eq', 0)
     | map(attribute='stdout') | map('from_json') | list }}

# Input for files/preflight.py. `now` is evaluated on the control machine when the task runs.
spore_agent_preflight_facts:
  node: "{{ spore_node }}"
  dir: "{{ spore_agent_dir }}"
  root: "{{ spore_agent_root }}"
  prefix: "{{ spore_agent_prefix }}"
  port: "{{ spore_listen_port | int }}"
  mates: "{{ spore_mates }}"
  excluded: "{{ spore_node not in spore_holder_domains }}"
  join_anew: "{{ spore_agent_join_anew | bool }}"
  now: "{{ now().timestamp() }}" # not utc=true: that time has no zone, and would be read as local
  clock_offset_seconds_max: "{{ spore_agent_clock_offset_seconds_max | int }}"
  disk_cap_percent: "{{ spore_disk_cap_percent | float }}"
  min_free_bytes: "{{ spore_min_free_bytes | int }}"
  seconds: "{{ spore_agent_preflight_seconds | int }}"
  peers: "{{ dict(ansible_play_batch | map('extract', hostvars, 'spore_node') | zip(ansible_play_batch | map('extract', hostvars, 'spore_address'))) }}"
