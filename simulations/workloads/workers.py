"""The workload of a what-if simulation: every node adds artifacts, and none are modified or deleted.

Any loss is therefore caused by the specified faults. The artifacts depend only on the seed and the hosts, so runs with
other settings are comparable.
"""

from __future__ import annotations

from hashlib import blake2b
from random import Random

from protocol.effects import INLINE_BYTES_MAX
from protocol.events import Put
from protocol.fleet import MIB, Kind
from protocol.values import NodeId
from simulations.checks.oracle import Request
from simulations.engine.rng import between
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.options import Options

FIRST_MS = 2_000  # by then the nodes have connected
BETWEEN_MS = (3_000, 7_000)  # between the artifacts of one node
TO_ALL_MAX = 240  # limits (hosts that add broadcast kinds) times (all hosts), which determines the work
TO_ALL_BYTES_MAX = 32 * MIB  # per broadcast artifact at that limit: each MiB of each copy is a step
SIZES = (  # (share, min, max): games and models, sample sets, checkpoints
    (0.6, 1 << 10, MIB),
    (0.3, MIB, 32 * MIB),
    (0.1, 64 * MIB, 512 * MIB),
)


class Workers:
    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], options: Options, seed: int) -> None:
        self.env = env
        self.nodes = nodes
        self.options = options
        self.seed = seed
        self.last_ms = 0
        self.refused = 0  # rejected puts, which are not losses because the writer knows

    def schedule(self) -> None:
        kinds = self.env.fleet.kinds
        few = tuple(kind for kind in kinds if kind.strategy != "broadcast") or kinds
        large = len(self.nodes) ** 2 > TO_ALL_MAX
        for place, name in enumerate(sorted(self.nodes)):
            random = Random(f"{self.seed}/work/{name}")
            at_ms = FIRST_MS + between(random, 0, BETWEEN_MS[1])
            count = 0
            while at_ms < self.options.busy_ms and count < self.options.operations:
                kind = random.choice(kinds if place * len(self.nodes) < TO_ALL_MAX else few)
                size = min(_size(random), TO_ALL_BYTES_MAX) if large and kind not in few else _size(random)
                self.env.schedule.after(at_ms, self._add, self.nodes[name], kind, count, size)
                at_ms += between(random, *BETWEEN_MS)
                count += 1

    def _add(self, node: SimNode, kind: Kind, count: int, size: int) -> None:
        if not node.up:
            return
        now_ms = self.last_ms = self.env.schedule.now_ms
        owned = (
            f"{node.name}/rehearsal/{count:03d}" if kind.namespace == "node" else f"rehearsal/{node.name}-{count:03d}"
        )
        name = f"{kind.name}/{owned}"
        digest = blake2b(f"{self.seed}/{name}".encode(), digest_size=32).digest()
        if size > INLINE_BYTES_MAX and node.store.free_bytes() < size:
            self.refused += 1
            return
        request = self.env.oracle.ask(Request(node.name, "put", name, digest, 0, now_ms + 30_000))
        node.handle(Put(request, name, digest, digest, size, 0o644, node.spool(digest, size)))


def _size(random: Random) -> int:
    roll = random.random()
    for share, low, high in SIZES:
        if roll < share:
            return between(random, low, high)
        roll -= share
    return SIZES[-1][2]
