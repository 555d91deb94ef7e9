"""Programs that export under temporary names, rotate files and delete their replicas, with the checks for both rules.

The oracle's other checks apply too: no eviction may leave too few copies, and no accepted version may be lost.
"""

from functools import partial
from hashlib import blake2b
from random import Random

from protocol.composites import artifact_name, is_index
from protocol.events import ReplicaDeleted
from protocol.fleet import MIB
from protocol.names import is_folder_path
from protocol.values import RENAMED_MARK
from simulations.fakes.node import SimNode
from simulations.workloads.clients import Clients

AWAITED_EVERY = 3  # one of this many programs runs `spore wait` after each step
STEP_MS_MAX = 6_000  # between a program's steps: shorter or longer than ingestion, and than the wait after a rename


class Cleanups:
    def __init__(self, clients: Clients) -> None:
        self.clients = clients
        self.env = clients.env
        self.random = Random(f"{clients.seed}/cleanups")

    def schedule(self) -> None:
        options = self.clients.options
        for number in range(options.cleanups):
            self.env.schedule.after(self.random.randint(2_000, options.busy_ms // 2), self._export, number)
            self.env.schedule.after(self.random.randint(2_000, options.busy_ms), self._clean_up)

    def _export(self, number: int) -> None:
        """Write a file once or twice and rename it. A rotation then writes the old path again."""
        nodes = self.clients.nodes
        node = nodes[self.random.choice(sorted(nodes))]
        pattern = self.random.choice(("models/{}.pth", "training/{}.npz"))
        path = pattern.format(f"tmp{number}")
        write = partial(self._write, node, path)
        rename = partial(self._rename, node, path, pattern.format(f"set{number % 3}"))
        delay_ms = 0
        for step in self.random.choice(([write, rename], [write, write, rename], [write, rename, write])):
            self.env.schedule.after(delay_ms, step)
            delay_ms += self.random.randint(1, STEP_MS_MAX)
            if number % AWAITED_EVERY == 0:
                self.env.schedule.after(delay_ms - 1, self._wait, node, path)

    def _wait(self, node: SimNode, path: str) -> None:
        if node.up:
            node.watcher.user_waits(path)

    def _write(self, node: SimNode, path: str) -> None:
        if not node.gone and self.clients.may_destroy(node, path):
            digest = blake2b(self.random.randbytes(16), digest_size=32).digest()
            node.watcher.user_writes(path, digest, self.random.choice((1_000, MIB, 20 * MIB)))

    def _rename(self, node: SimNode, path: str, final: str) -> None:
        if not node.gone and path in node.store.files and self.clients.may_destroy(node, final):
            node.watcher.user_renames(path, final)

    def _clean_up(self) -> None:
        """All nodes, or some, delete all their replicas in the same instant."""
        share = self.random.choice((0.3, 1.0))
        for _, node in sorted(self.clients.nodes.items()):
            if node.up and not node.store.shared and self.random.random() <= share:
                self._delete_replicas(node)

    def _delete_replicas(self, node: SimNode) -> None:
        """Delete a node's replicas. Any of these events may crash the node."""
        tables = node.disk.catalog.tables
        for path, place in sorted(tables.places.items()):
            is_replica = place.published and not place.private and not is_folder_path(path)
            if node.up and is_replica and node.store.is_same(place):
                node.watcher.user_removes_replica(place)
        for key in sorted(tables.records):
            if node.up and is_index(key.name) and key.origin != node.name:
                node.handle(ReplicaDeleted(artifact_name(key.name), key.hlc))

    def unconverged(self, living: list[SimNode]) -> list[str]:
        """Describe the replicas that are left of deleted temporary names."""
        problems = []
        for node in living:
            catalog = node.disk.catalog
            for name in catalog.tables.names:
                place = catalog.place(name.partition("/")[2])
                if place and place.published and RENAMED_MARK in catalog.versions(name)[0].meta:
                    problems.append(f"{node.name} still has the temporary file {place.path}")
        return problems
