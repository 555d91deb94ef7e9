"""The workload of a what-if simulation: the user's own, or else a mix of all kinds from every node. Nothing is deleted.

Any loss is therefore caused by the specified faults. The artifacts depend only on the seed and the hosts, so runs with
other settings are comparable.
"""

from collections import Counter
from hashlib import blake2b
from random import Random

from protocol.effects import INLINE_BYTES_MAX
from protocol.events import Put
from protocol.fleet import MIB, Kind
from protocol.names import name_of
from protocol.values import Digest, NodeId
from simulations.checks.delivery import FileState, WrittenFile
from simulations.checks.oracle import Request
from simulations.engine.rng import between
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.live_file import LiveFile
from simulations.workloads.options import Options
from simulations.workloads.programs import Program, run_program
from simulations.workloads.script import LIVE_FORMS, Write, writable_kinds

OPEN_MS = 1_500  # live files are opened before the first write, once the nodes have scanned their roots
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
        self.deliveries = env.deliveries
        self._live_files: Counter[NodeId] = Counter()

    def schedule(self) -> None:
        if not self.options.writes:
            self._schedule_mix()
        for number, write in enumerate(self.options.writes):
            kind, writers = write.resolve(self.env.fleet)
            form = write.form or ("database" if kind.snapshot else "files")
            for name in writers:
                node = self.nodes[name]
                self._live_files[name] += form in LIVE_FORMS
                program = self._write(node, write, kind, form, f"rehearsal/{name}/{number}/{form}")
                self.env.schedule.after(OPEN_MS, node.later, 0, run_program, node, program)

    def _write(self, node: SimNode, write: Write, kind: Kind, form: str, path: str) -> Program:
        """Write at an even pace until the workload ends. Each host begins at a random time before that."""
        random = Random(f"{self.seed}/{path}")
        name = name_of(kind.name, path, node.name, kind.namespace == "node")
        file = self.deliveries.add(node.name, kind)
        live = LiveFile(node, name, file, form == "log", random) if form in LIVE_FORMS else None
        if live is not None and self._fits(node, write.first_bytes):
            live.grow(write.first_bytes)
            run_program(node, live.follow(self._live_files[node.name]))
        elif live is not None:
            return
        first_ms = min(self.options.first_write_ms, self.options.busy_ms - 1)
        first_ms += random.randrange(min(write.every_ms, self.options.busy_ms - first_ms))
        for count, at_ms in enumerate(range(first_ms, self.options.busy_ms, write.every_ms)):
            yield at_ms - self.env.schedule.now_ms
            self.last_ms = self.env.schedule.now_ms
            if not self._fits(node, write.size_bytes):
                continue
            if live is not None:
                live.grow(write.size_bytes)
                file.unsaved_ms.append(self.last_ms)
            elif form == "versions":
                self._put(node, file, name, random.randbytes(32), write.size_bytes)
            else:
                self._create(node, kind, f"{path}-{count}", random.randbytes(32), write.size_bytes)

    def _fits(self, node: SimNode, size: int) -> bool:
        """Whether a host has space for a write. One that it refuses is no loss, because the writer knows."""
        if node.store.free_bytes() - size > node.blobstore.routing.min_free_bytes:
            return True
        self.deliveries.refused[node.name] += 1
        return False

    def _create(self, node: SimNode, kind: Kind, path: str, digest: Digest, size: int) -> None:
        """Write a new file in the root. The agent notices at once that it was closed."""
        self.deliveries.add(node.name, kind).states.append(FileState((digest,), (self.last_ms,)))
        node.store.write(path, digest, size, self.last_ms).users = True
        node.watcher.found(path, kind)

    def _put(self, node: SimNode, file: WrittenFile, name: str, digest: Digest, size: int) -> None:
        file.states.append(FileState((digest,), (self.last_ms,)))
        request = self.env.oracle.ask(Request(node.name, "put", name, digest, 0, self.last_ms + 30_000))
        node.handle(Put(request, name, digest, digest, size, 0o644, node.spool(digest, size)))

    def _schedule_mix(self) -> None:
        large = len(self.nodes) ** 2 > TO_ALL_MAX
        for place, name in enumerate(self.nodes):
            kinds = writable_kinds(self.env.fleet, name)
            few = tuple(kind for kind in kinds if kind.strategy != "broadcast") or kinds
            random = Random(f"{self.seed}/work/{name}")
            at_ms = self.options.first_write_ms + between(random, 0, BETWEEN_MS[1])
            count = 0
            while kinds and at_ms < self.options.busy_ms and count < self.options.operations:
                kind = random.choice(kinds if place * len(self.nodes) < TO_ALL_MAX else few)
                size = min(_size(random), TO_ALL_BYTES_MAX) if large and kind not in few else _size(random)
                self.env.schedule.after(at_ms, self._add, self.nodes[name], kind, count, size)
                at_ms += between(random, *BETWEEN_MS)
                count += 1

    def _add(self, node: SimNode, kind: Kind, count: int, size: int) -> None:
        if not node.up:
            return
        self.last_ms = self.env.schedule.now_ms
        owned = (
            f"{node.name}/rehearsal/{count:03d}" if kind.namespace == "node" else f"rehearsal/{node.name}-{count:03d}"
        )
        name = f"{kind.name}/{owned}"
        digest = blake2b(f"{self.seed}/{name}".encode(), digest_size=32).digest()
        if size > INLINE_BYTES_MAX and node.store.free_bytes() < size:
            self.deliveries.refused[node.name] += 1
            return
        self._put(node, self.deliveries.add(node.name, kind), name, digest, size)


def _size(random: Random) -> int:
    roll = random.random()
    for share, low, high in SIZES:
        if roll < share:
            return between(random, low, high)
        roll -= share
    return SIZES[-1][2]
