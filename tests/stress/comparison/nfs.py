"""Puts the shared root on the kernel's NFS server, and each of its hosts into a virtual machine."""

import ctypes
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from node.cli.demo.local_fleet import Node
from tests.stress.comparison.layout import SHARED_HOSTS
from tests.stress.comparison.member import KEY, Member
from tests.support.kernels.machines import NFS_MOUNT, VirtualMachine, until
from tests.support.kernels.network import BRIDGE_ADDRESS, CLONE_NEWNET, Network, private_network
from tests.support.paths import ROOT

# One for each seed: a process keeps its connection to an address, even if that machine is gone.
PORTS = count(2324)


class NfsHosts:
    """The hosts of the shared root. `fleet` and `site` return proxies of objects in their machines."""

    root = Path(NFS_MOUNT)

    def __init__(self, network: Network, options: str) -> None:
        server = VirtualMachine(network, "server")
        server.serve_nfs()
        self.machines = {host: VirtualMachine(network, host, memory_mib=1024) for host in SHARED_HOSTS}
        self._members: dict[str, Any] = {}
        port = next(PORTS)
        for host, machine in self.machines.items():
            machine.mount_nfs(server, options)
            member = f"python -m tests.stress.comparison.member {machine.address} {port}"
            machine.sh(f"cd {ROOT} && {member} >~/member.log 2>&1 &")
            self._members[host] = Member((machine.address, port), KEY)
        for member in self._members.values():
            until(lambda member=member: _connects(member), "a member answers")

    def address_of(self, host: str) -> str:
        return self.machines[host].address if host in self.machines else BRIDGE_ADDRESS

    def fleet(self, node: Node) -> Any:
        """Move a node's prepared data directory into its machine, and return a `LocalFleet` of that node."""
        machine = self.machines[node.name]
        shutil.copytree(node.folder, machine.folder / "system/tmp/node")
        machine.sudo("cp --archive /tmp/node . && chown --recursive user: node")
        return self._members[node.name].fleet_of_one(node.name, machine.home / "node", node.port)

    def site(self, host: str) -> Any:
        return self._members[host].site(self.root)

    def fetch_log(self, node: Node) -> None:
        """Copy an agent's log to the data directory from which it was made."""
        node.log.write_text(self.machines[node.name].run("cat node/agent.log").output)

    def list_root(self) -> str:
        return self.machines[SHARED_HOSTS[0]].run("find $ROOT -ls").output


def _connects(member: Member) -> bool:
    with suppress(OSError):
        member.connect()
        return True
    return False


@contextmanager
def nfs_hosts(options: str) -> Iterator[NfsHosts]:
    """Start the machines. Meanwhile, this thread and the agents that it starts are in their private network."""
    with private_network() as network, open("/proc/thread-self/ns/net") as earlier:
        with network.namespace.open() as private:
            _enter(private.fileno())
        try:
            yield NfsHosts(network, options)
        finally:
            _enter(earlier.fileno())


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
