# An example cluster: the self-play fleet of docs/guides/self-play.md.
# Agents, the Ansible inventory and the simulator share this file (spore simulate --hosts FILE).
# It shows the most commonly changed settings; docs/reference/settings.md explains all of them.
# `spore check distributed_hosts.yaml` reports every error with its line number.

cluster: example-fleet

sync_routing:
  auto_sync_interval_seconds: 60     # rescan and check pending replication; every 5 s on ephemeral hosts
  gossip_interval_seconds: 30        # the longest interval between digest exchanges
  max_concurrent_syncs: 4
  # A built-in limit gives way if it would cost the only copy of a file. A limit that you set here always holds.
  # bandwidth_limit_mbps: 20         # megabytes per second, for hosts whose provider has no default limit
  # max_disk_usage_percent: 70       # as df prints it; above this, the node accepts no replicas
  # min_free_bytes: 1 GiB            # below this, even the node's own new artifacts are refused
  min_copies: 2                      # confirmed remote copies before an artifact is durable
  exclude_from_sync: [coordinator]   # never stores replicas; still uploads, gossips and downloads
  nfs_sharing_groups:                # hosts that share one root, which counts as one copy
    - [gh200-a, gh200-b]
  ephemeral_hosts: [vast-*, runpod-spot-*]
  allowed_external_storage:
    # Each backup adds a whole copy of every changed database, so `versions` bounds the copies of each name.
    - {host: backup.example.com, path: /backups/fleet, schedule: "0 */6 * * *", versions: 2}

kinds:                               # paths are relative to each host's root
  # Every trainer gets the games of every other host, as data/games/synced/HOST/PATH.
  # Games stay until the trainers are full. To keep a window instead, add this to both kinds:
  #   expire_after: 14d
  game:       {paths: [data/games/**/*.db, data/selfplay/**/*.db, games/**/*.db], namespace: node, snapshot: sqlite, roles: [training], replicas: data/games/synced}
  gamelog:    {paths: [data/games/**/*.jsonl, data/selfplay/**/*.jsonl, games/**/*.jsonl], namespace: node, roles: [training], replicas: data/games/synced}
  # Every host gets the models and their checksums, also a rental that is not listed below. Only trainers publish
  # them, and `handover` lets one trainer's promotion replace the file that another trainer has promoted.
  model:      {paths: [models/**/*.pth, models/**/*.pt, models/**/*.sha256], strategy: broadcast, publishers: [training], handover: true}
  npz:        {paths: [data/training/**/*.npz, training/**/*.npz], roles: [training]}
  checkpoint: {roles: [training], versions: 3}   # without `paths`, a default kind keeps its globs

hosts:                               # programs run in their host's `root`, which is ~/.spore/files by default
  # A permanent machine that has the CA key and admits nodes, but stores no replicas.
  coordinator:   {address: 192.0.2.10:7946, provider: hetzner, region: fsn1, role: coordinator, issuer: true}

  # Two training machines that mount the same directory.
  gh200-a:       {address: 192.0.2.21:7946, provider: lambda, region: us-east-3, role: training, root: /nfs/training}
  gh200-b:       {address: 192.0.2.22:7946, provider: lambda, region: us-east-3, role: training, root: /nfs/training}

  # A training machine with a fast disk and a faster uplink than its provider's default limit.
  nebius-h100-1:
    address: 192.0.2.31:7946
    provider: nebius
    region: eu-north1
    role: training
    root: /data/training
    sync_priority: high
    # bandwidth_limit: 800 Mbit/s
    max_concurrent_syncs: 8
    ssh: {user: ubuntu}

  # Self-play machines. The one at home cannot be dialled: it has no address and dials out.
  # hetzner-sp-1 is the second issuer, in case the coordinator is lost.
  hetzner-sp-1:  {address: 192.0.2.41:7946, provider: hetzner, region: hel1, role: selfplay, root: /srv/selfplay, issuer: true}
  vultr-sp-1:    {address: 192.0.2.51:7946, provider: vultr, region: ewr, role: selfplay, root: /mnt/selfplay}
  home-sp-1:     {domain: home, role: selfplay}   # a host can have its own limit, such as max_disk_usage_percent: 50

  # Hourly rentals: the provider maps only one port, and can reclaim them at any time.
  # Further rentals need no entry: they join with `spore token --guest --role selfplay`.
  vast-3090-1:   {address: 192.0.2.61:7946, advertise: 203.0.113.61:40122, provider: vast, role: selfplay}
  runpod-spot-1: {address: 192.0.2.71:7946, provider: runpod, region: eu-ro-1, role: selfplay, sync_priority: low}
