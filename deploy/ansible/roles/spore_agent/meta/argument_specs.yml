---
argument_specs:
  main:
    short_description: Installs, configures and runs the spore agent
    description:
      - The inventory plugin C(spore_hosts) sets the variables that come from the hosts file. These options cover the rest.
      - With another inventory, set C(spore_hosts_file) to the path of the hosts file. A host is found there by
        C(spore_node), by its inventory name or by its address.
    options: &options
      spore_agent_bundle:
        type: path
        description: Path of the bundle from C(make bundle) on the control machine.
      spore_agent_prefix:
        type: path
        description: Installation directory on a host. It holds the releases and the symlinks C(current) and C(previous).
      spore_agent_dir:
        type: path
        description: The node's data directory. It must be on a local disk.
      spore_agent_user:
        type: str
        description: >-
          User that runs the agent. The default is the account of the installed agent, or else the SSH login. A missing
          user is created, and an existing one is never modified. Another value switches an installed agent.
      spore_agent_group:
        type: str
        description: >-
          A group whose members may use the agent too. By default an installed agent keeps its group, a user that the
          role creates gets the group C(spore), and the agent of any other user is private.
      spore_agent_supplementary_groups:
        type: list
        elements: str
        description: Additional groups of the agent, for access to the files that training code writes.
      spore_agent_environment:
        type: dict
        description: Environment variables of the agent, such as C(SPORE_LOG_LEVEL).
      spore_agent_alerts:
        type: dict
        description: The settings in C(alerts.yaml) of each persistent node, such as C(to). If empty, the file is left alone.
      spore_agent_watchdog_seconds:
        type: int
        description: An agent that sends no watchdog ping for this long is restarted.
      spore_agent_stop_margin_seconds:
        type: int
        description: Time that a stopping agent gets in addition to its final flush.
      spore_agent_nice:
        type: int
        description: The agent's niceness, which gives training priority.
      spore_agent_io_scheduling_class:
        type: str
        choices: [realtime, best-effort, idle]
        description: The agent's I/O scheduling class.
      spore_agent_oom_score_adjust:
        type: int
        description: A negative value makes the OOM killer prefer other processes. The agent uses little memory.
      spore_agent_memory_max:
        type: str
        description: The agent's memory limit.
      spore_agent_umask:
        type: str
        description: The agent's umask. Replicas of private files stay private with any value.
      spore_agent_join_anew:
        type: bool
        description: Replace an identity that has expired or was revoked.
      spore_agent_new_cluster:
        type: bool
        description: Confirm that no cluster exists yet, although most hosts are absent.
      spore_agent_clock_offset_seconds_max:
        type: int
        description: Largest allowed offset between a host's clock and the control machine's.
      spore_agent_preflight_seconds:
        type: int
        description: How long a host waits for a peer's port to answer.
      spore_agent_health_seconds:
        type: int
        description: How long a started agent may take to see its peers.
      spore_agent_alive_min:
        type: int
        description: Number of live members, itself included, that a started agent must see to count as healthy.
      spore_agent_expected_release:
        type: str
        description: The release that a started agent must report. Empty accepts any release.
      spore_agent_target:
        type: str
        description: The release to switch to.
      spore_agent_copies_left:
        type: int
        description: Remote copies that every artifact needs before a node is stopped. 0 uses the replication policy.
      spore_agent_canary_kind:
        type: str
        description: The kind of the canary artifact. If the kind has roles, two hosts must have them.
      spore_agent_canary_seconds:
        type: int
        description: How long the canary may take to become durable.
      spore_agent_drain_seconds:
        type: int
        description: How long a node may take to replicate its artifacts before it is stopped.
  check_host:
    short_description: Checks a host before an upgrade
    options: *options
  preflight:
    short_description: Checks a host's prerequisites before anything is installed
    options: *options
