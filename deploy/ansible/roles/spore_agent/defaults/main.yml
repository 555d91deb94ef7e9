---
# meta/argument_specs.yml describes these variables.
spore_agent_bundle: "{{ role_path | realpath }}/../../../../dist/spore-bundle.tar.gz"
spore_agent_prefix: /opt/spore
spore_agent_dir: /var/lib/spore
spore_agent_user: "{{ spore_agent_account.user | default(ansible_user) | default('root') }}"
spore_agent_group: "{{ spore_agent_account.group | default(spore_agent_user) }}"
spore_agent_supplementary_groups: []
spore_agent_environment: {}
spore_agent_alerts: {}
spore_agent_watchdog_seconds: 90
spore_agent_stop_margin_seconds: 30
spore_agent_nice: 5
spore_agent_io_scheduling_class: best-effort
spore_agent_oom_score_adjust: -250
spore_agent_memory_max: 4G
spore_agent_umask: "0022"
spore_agent_join_anew: false
spore_agent_new_cluster: false
spore_agent_clock_offset_seconds_max: 30
spore_agent_preflight_seconds: 5
spore_agent_health_seconds: 120
spore_agent_alive_min: 1
spore_agent_expected_release: ""
spore_agent_target: ""
spore_agent_copies_left: 0
spore_agent_canary_kind: checkpoint
spore_agent_canary_seconds: 120
spore_agent_drain_seconds: 600
