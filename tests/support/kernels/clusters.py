"""Starts agents on the machines of a private network, with the commands that a user would type."""

import json
import re
import shlex
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support.kernels.machines import NFS_MOUNT, Machine

FIRST_PORT = 7000
ROUTING = {"max_disk_usage_percent": 99, "min_free_disk_percent": 1}  # the test machine's disk may be nearly full


def start_cluster(roles: Mapping[Machine, str], kinds: Mapping[str, Any], **routing: Any) -> None:
    """Start an agent on each machine. The first is the issuer, and those that have mounted NFS are a sharing group."""
    issuer, *others = roles
    hosts = {
        machine.name: {
            "address": f"{machine.address}:{FIRST_PORT + machine.number}",
            "role": role,
            "root": str(machine.root),
            "issuer": machine is issuer,
        }
        for machine, role in roles.items()
    }
    group = [machine.name for machine in roles if machine.root == Path(NFS_MOUNT)]
    if len(group) > 1:
        routing["nfs_sharing_groups"] = [group]
    hosts_file = {"cluster": "kernels", "sync_routing": {**ROUTING, **routing}, "kinds": kinds, "hosts": hosts}
    issuer.sh(
        f"mkdir -p $ROOT .spore && printf %s {shlex.quote(json.dumps(hosts_file))} >.spore/distributed_hosts.yaml"
    )
    issuer.sh(f"spore init --node {issuer.name} --start")
    token = new_token(issuer, "--uses 20")

    def join(machine: Machine) -> None:
        machine.sh(f"mkdir -p $ROOT && spore join {token} --node {machine.name} --start")

    with ThreadPoolExecutor() as threads:
        list(threads.map(join, others))


def new_token(issuer: Machine, options: str) -> str:
    (token, *_) = re.findall(r"spore1-[\w-]+", issuer.sh(f"spore invite {options}"))
    return token
