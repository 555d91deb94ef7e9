"""Multi-step operations that run in the user's process, such as put, get and adopt. The CLI calls them."""

# Defined here because `spore --help` needs them and must not import `node.config`.
HOSTS_FILE = "distributed_hosts.yaml"
CLUSTER_DEFAULT, PORT_DEFAULT = "fleet", 7946
