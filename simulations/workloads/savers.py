"""Simulated programs that save weights slowly and repeatedly, to exercise speculative uploads and deltas.

They write in place, through a temp file, or to a new file per step, with small or complete changes. They rewrite
headers, truncate, restart, abandon files and crash mid-write. Meanwhile delta bases are deleted or corrupted at either
end of a transfer.
"""

from dataclasses import dataclass, field
from random import Random

from protocol.chunks import CHUNK_BYTES
from protocol.fleet import is_reserved
from protocol.values import Digest
from simulations.engine.contents import MINIATURE_BYTES, Chunks, changed, digest_of
from simulations.fakes.node import SimNode
from simulations.fakes.process import SimProcess
from simulations.workloads.clients import Clients

PATHS = ("models/best{0}.pth", "training/set{0}.npz", "checkpoints/saver{0}/step-{1}.pt")
CHUNKS = (30, 40, 50, 70)  # the last is more than `copy_max`
WRITES = 8  # per save
WRITE_MS = (100, 900)
PAUSE_MS = (1_000, 6_000)
CHANGED_BYTES = (1, 1, 6, MINIATURE_BYTES, MINIATURE_BYTES)  # per chunk: an adapter, all weights, or another model
MISHAP = 0.04  # the chance of a failure per write
OLDER_MISHAP = 0.1  # the chance of losing the base per delta request
SCRUBBED_MS = (1_000, 5_000)  # from a corruption until it is detected


@dataclass(slots=True, eq=False)
class Saver:
    """A simulated program that saves weights. `open` is the path being written, and `written` has the chunks so far."""

    node: SimNode
    number: int
    pattern: str
    renames: bool
    weights: Chunks
    step: int = 0
    open: str = ""
    written: list[bytes] = field(default_factory=list)

    @property
    def path(self) -> str:
        return self.pattern.format(self.number, self.step)


class Savers:
    """Runs the programs that save weights. They continue while their machine's agent is down."""

    def __init__(self, clients: Clients) -> None:
        self.clients = clients
        self.env = clients.env
        self.random = Random(f"{clients.seed}/savers")

    def schedule(self) -> None:
        random, nodes = self.random, self.clients.nodes
        self.env.streams.deltas.on_asked = self._damage_base
        for number in range(self.clients.options.savers):
            weights = tuple(random.randbytes(MINIATURE_BYTES) for _ in range(random.choice(CHUNKS)))
            node, pattern = nodes[random.choice(sorted(nodes))], random.choice(PATHS)
            self._pause(Saver(node, number // 2, pattern, random.random() < 0.2, weights))  # two may share a name

    def _pause(self, saver: Saver) -> None:
        self.env.schedule.after(self.random.randint(*PAUSE_MS), self._begin, saver)

    def _is_over(self) -> bool:
        return self.env.schedule.now_ms > self.clients.options.busy_ms

    def _begin(self, saver: Saver) -> None:
        node, count = saver.node, self.random.choice(CHANGED_BYTES)
        if node.gone or self._is_over():
            return
        saver.step += 1
        saver.open, saver.written = saver.path + ".tmp" * saver.renames, []
        if not self.clients.may_destroy(node, saver.open):
            self._pause(saver)
            return
        saver.weights = tuple(changed(chunk, count, self.random) for chunk in saver.weights)
        if saver.open in node.store.files:
            node.watcher.user_removes(saver.open)
        self._append(saver)

    def _append(self, saver: Saver) -> None:
        done = len(saver.written)
        saver.written += saver.weights[done : done + -(-len(saver.weights) // WRITES)]
        saver.node.watcher.user_appends(saver.open, self._known(tuple(saver.written)), saver.written)
        self.env.schedule.after(self.random.randint(*WRITE_MS), self._resume, saver)

    def _resume(self, saver: Saver) -> None:
        node = saver.node
        if node.gone or node.store.growing(saver.open) is not saver.written:  # deleted, or the machine was restored
            self._pause(saver)
        elif self.random.random() < MISHAP or self._is_over():
            self._fail(saver)
        elif len(saver.written) < len(saver.weights):
            self._append(saver)
        else:
            self._finish(saver)

    def _fail(self, saver: Saver) -> None:
        """Abandon a save and maybe retry at once, or crash and leave half a file."""
        node, what = saver.node, self.random.choice(("save_given_up", "save_begun_anew", "save_torn"))
        node.count_hit(what)
        node.store.remove(saver.open)
        if what == "save_torn" and not saver.renames:
            self._close(node, saver.open, tuple(saver.written))
        if what == "save_begun_anew":
            self._begin(saver)
        else:
            self._pause(saver)

    def _finish(self, saver: Saver) -> None:
        node, chunks = saver.node, list(saver.written)
        for index in self.random.choice(((), (0,), (0,), (0, len(chunks) // 2))):  # as archives and HDF5 do
            node.count_hit("header_rewritten")
            chunks[index] = changed(chunks[index], 1, self.random)
        node.store.remove(saver.open)
        if self.clients.may_destroy(node, saver.path):
            node.count_hit("weights_saved")
            self._close(node, saver.path, tuple(chunks[: len(chunks) - self.random.choice((0, 0, 0, 3))]))
        old = saver.pattern.format(saver.number, saver.step - 2)
        if old != saver.path and old in node.store.files and self.clients.may_rotate(node, old):
            node.watcher.user_removes(old)
        self._pause(saver)

    def _close(self, node: SimNode, path: str, chunks: Chunks) -> None:
        self.clients.last_ms = self.env.schedule.now_ms
        node.watcher.user_writes(path, self._known(chunks), len(chunks) * CHUNK_BYTES)

    def _known(self, chunks: Chunks) -> Digest:
        digest = digest_of(chunks)
        self.env.chunks[digest] = chunks
        return digest

    # --- delta bases ---

    def _damage_base(self, receiver: SimProcess, source: SimProcess, older: Digest) -> None:
        """Sometimes delete or corrupt the older version that a delta transfer uses, if it has enough other copies."""
        if self._is_over() or self.random.random() >= OLDER_MISHAP:
            return
        node, stores = self.random.choice((receiver, source)), self.env.oracle.distinct_stores()
        assert isinstance(node, SimNode)
        others = [s for s in stores if s is not node.store and not s.ephemeral and s.holds(older)]
        unreplicated = any(each.disk.protects(older) for each in self.clients.nodes.values())
        if len(others) < 2 or unreplicated or not node.store.holds(older) or any(older in s.rotten for s in stores):
            return
        if self.random.random() < 0.5:
            self._rot(node, older)
            return
        for path in [path for path in node.store.paths_of(older) if not is_reserved(path)]:
            node.count_hit("older_removed")
            node.watcher.user_removes(path)

    def _rot(self, node: SimNode, digest: Digest) -> None:
        """Corrupt a copy. The oracle treats this as a user's change, because the node cannot know before it reads."""
        chunks = self.env.chunks[digest]
        node.count_hit("older_rotted")
        node.store.rotten[digest] = {at: changed(chunks[at], 1, self.random) for at in range(0, len(chunks), 3)}
        node.store.by_user[digest] = self.env.schedule.now_ms
        self.env.schedule.after(self.random.randint(*SCRUBBED_MS), self._scrub, node, digest)

    def _scrub(self, node: SimNode, digest: Digest) -> None:
        del node.store.rotten[digest]
        for path in node.store.paths_of(digest):
            node.watcher.user_removes(path)
