"""Kills ephemeral nodes permanently under load, and compares what they acknowledged with what their peers have.

Each node is a new machine with a unique name. Its users put 1 MiB at a time. Some puts wait for two copies, and for the
others the time to the first copy is measured. After SIGKILL, the peers' disks are inspected.
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from random import Random

from blake3 import blake3

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from node.config import HOSTS_FILE_NAME
from node.peers.pki.identity import Identity
from storage.portable.framing import request_line
from tests.support.clusters.agents import GENEROUS_SECONDS, started
from tests.support.clusters.final_flushes import held_by

SIZE_BYTES = 1 << 20


@dataclass(slots=True)
class Put:
    """One artifact of an ephemeral node, with the times of its acceptance and of its remote copies."""

    plain: str
    accepted_at: float = 0.0
    first_copy_at: float = 0.0
    two_copies: bool = False


@dataclass(slots=True)
class Life:
    """The activity of one node until it was killed."""

    puts: list[Put] = field(default_factory=list)
    killed_at: float = 0.0
    lost: list[Put] = field(default_factory=list)

    @property
    def delays(self) -> list[float]:
        return [p.first_copy_at - p.accepted_at for p in self.puts if p.first_copy_at]


def newcomer(fleet: LocalFleet, name: str) -> None:
    """Start a machine that is not in the hosts file, with an ephemeral certificate."""
    issuer_node = next(iter(fleet.nodes))
    issuer = Identity.load(fleet.nodes[issuer_node].folder, now=time.time(), cluster="demo")
    (port,) = free_ports(1)
    node = fleet.nodes[name] = Node(name, fleet.folder / name, port)
    node.folder.mkdir(parents=True)
    fleet._admit(issuer, name, True, time.time())
    hosts_file = (fleet.nodes[issuer_node].folder / HOSTS_FILE_NAME).read_text()
    (node.folder / HOSTS_FILE_NAME).write_text(hosts_file)
    fleet.env = {"SPORE_LISTEN": f"127.0.0.1:{port}", "SPORE_ADVERTISE": f"127.0.0.1:{port}"}
    started(fleet, name)


def lived(fleet: LocalFleet, name: str, random: Random, seconds: float) -> Life:
    """Run a node under load, kill it, and check which of its data survives."""
    newcomer(fleet, name)
    life, stop = Life(), threading.Event()
    users = [
        threading.Thread(target=_use, args=(fleet, name, life, stop, Random(random.random()), user, wait), daemon=True)
        for user, wait in enumerate((0, 0, 2))
    ]
    for user in users:
        user.start()
    time.sleep(seconds)
    fleet.until(lambda: any(put.two_copies for put in life.puts) and life.delays, "puts have copies", GENEROUS_SECONDS)
    life.killed_at = time.monotonic()
    fleet.kill(name)
    stop.set()
    for user in users:
        user.join(30)
    with _forgotten(fleet, name):
        held = set().union(*(held_by(fleet, other) for other in fleet.nodes if fleet.nodes[other].running))
    life.lost = [put for put in life.puts if put.accepted_at and put.plain not in held]
    return life


@contextmanager
def _forgotten(fleet: LocalFleet, name: str) -> Iterator[None]:
    """Remove a node from the test cluster, and check after the block that it is not running."""
    node = fleet.nodes.pop(name)
    yield
    assert not node.running


def _use(
    fleet: LocalFleet, name: str, life: Life, stop: threading.Event, random: Random, user: int, wait_copies: int
) -> None:
    """Put artifacts one by one until the node dies. The next node overwrites them, so the disks do not fill up."""
    number = 0
    with suppress(CommandError, OSError), Client(fleet.nodes[name].folder) as client:
        while not stop.is_set():
            content = os.urandom(8) + random.randbytes(SIZE_BYTES - 8)
            put = Put(blake3(content).hexdigest())
            life.puts.append(put)
            path = f"load/{user}-{number}"
            number += 1
            ask = {"kind": "npz", "name": path, "size": len(content), "wait_copies": wait_copies}
            client.sock.sendall(request_line(0, "put", ask) + content)
            client.receive()
            put.accepted_at = time.monotonic()
            put.two_copies = wait_copies == 2
            if not wait_copies:
                client.ask("wait", name=f"npz/{path}", copies=1)
                put.first_copy_at = time.monotonic()
