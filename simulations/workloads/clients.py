"""Simulated users, who put, modify, delete and wait for artifacts at random.

They never destroy the last copies of an accepted artifact, because the oracle would report a loss. The exception is a
file that was too large for spore to copy locally, where such a loss is documented behaviour.
"""

from dataclasses import replace
from hashlib import blake2b
from random import Random

from protocol.composites import retired_epoch
from protocol.events import Await, Flush, Put, Refresh, Remove
from protocol.fleet import MIB, is_reserved
from protocol.names import is_composite
from protocol.values import ROTATED_MARK, Digest, NodeId, Record, State
from simulations.checks.oracle import Request
from simulations.checks.retention import is_outgrown
from simulations.engine.disks import is_users
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.fakes.watcher import FOLDERS
from simulations.workloads.options import Options

NAMES = 12  # few, so that names get several versions from several nodes
COPY_BYTES_MAX = 64 * MIB
GAME_BYTES_MAX = 100_000  # most games are inline in the WAL, and some are not
WAIT_MS_MAX = 30_000
PATHS = ("models/{}.pth", "training/{}.npz", "checkpoints/{}")
KINDS = ("model", "npz", "checkpoint")
RUNS = 2  # few, so that training runs are restarted
SAVES = 8  # per training run: more than the number that keeps all copies
SAVE_MS_MAX = 3_000
OWN_PATHS = ("{}/{}", "common/{1}", ".{}/{}")  # unwatched paths of users' files, which puts may collide with


class Clients:
    """Runs random user operations: requests to running agents, and file changes even while an agent is down."""

    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], options: Options, seed: int) -> None:
        self.env = env
        self.nodes = nodes
        self.options = options
        self.random = Random(f"{seed}/clients")
        self.seed = seed
        self.put: list[tuple[str, Digest, int]] = []
        self.last_ms = 0
        self._contents = 0
        first = 0 if options.broadcasts else 1  # models are replicated to every node
        self._kinds, self._paths = KINDS[first:], PATHS[first:]

    def schedule(self) -> None:
        for _ in range(self.options.operations):
            self.env.schedule.after(self.random.randint(500, self.options.busy_ms), self._operate)
        for number in range(self.options.games):
            self.env.schedule.after(self.random.randint(500, self.options.busy_ms), self._play, number)
        if self.options.checkpoint_bytes:
            self._fill_fleet()

    def _operate(self) -> None:
        if all(node.gone for node in self.nodes.values()):
            return
        self.last_ms = self.env.schedule.now_ms
        operations = (
            (self._put, 30),
            (self._write, 30),
            (self._train, 3),
            (self._put_again, 6),
            (self._reset_database, 3),
            (self._keep_own, 4),
            (self._await, 10),
            (self._change, 8),
            (self._remove_file, 5),
            (self._remove, self.options.deletes),
            (self._flush, 2),
        )
        acts = [act for act, _ in operations]
        self.random.choices(acts, weights=[weight for _, weight in operations])[0]()

    # --- content ---

    def _content(self) -> tuple[Digest, int]:
        self._contents += 1
        digest = blake2b(f"{self.seed}/{self._contents}".encode(), digest_size=32).digest()
        if self.random.random() >= self.options.large_share:
            return digest, self.random.randint(0, 1 << 20)
        if self.random.random() < 0.2:
            return digest, self.random.randint(COPY_BYTES_MAX + 1, 3 * COPY_BYTES_MAX)
        return digest, self.random.randint(1 << 20, COPY_BYTES_MAX)

    def _node(self) -> SimNode | None:
        up = [self.nodes[name] for name in sorted(self.nodes) if self.nodes[name].up]
        return self.random.choice(up) if up else None

    def _machine(self) -> SimNode:
        """Choose a machine that exists, although its agent may be down."""
        return self.random.choice([node for _, node in sorted(self.nodes.items()) if not node.gone])

    def _name(self, node: SimNode) -> str:
        index = self.random.randrange(NAMES)
        if self.random.random() < 0.2:
            return f"game/{node.name}/games/g{index}.db"
        kind = self.random.choice(self._kinds)
        if self.random.random() < 0.1:  # a name whose path programs also write to
            return f"{kind}/{PATHS[KINDS.index(kind)].format(f'w{index}')}"
        folder = self.random.choices((kind, "common", f".{kind}"), weights=(8, 1, 1))[0]  # two kinds may share a path
        return f"{kind}/{folder}/{index}"

    # --- puts ---

    def put_once(self) -> None:
        """Put one artifact on a node that is up, outside the scheduled operations."""
        self._put()

    def _put(self) -> None:
        node = self._node()
        if node is not None:
            digest, size = self._content()
            self._put_bytes(node, self._name(node), digest, min(size, COPY_BYTES_MAX))

    def _put_again(self) -> None:
        """Put earlier content again, under the same name or another one."""
        node = self._node()
        if node is None or not self.put:
            return
        name, digest, size = self.random.choice(self.put)
        if name.startswith("game/") or self.random.random() < 0.5:
            name = self._name(node)
        node.count_hit("put_again")
        self._put_bytes(node, name, digest, size)

    def _reset_database(self) -> None:
        """Reset a database under its name, so that its last snapshot must be kept under another name."""
        node = self._node()
        if node is None:
            return
        name = f"game/{node.name}/games/g{self.random.randrange(NAMES)}.db"
        before = [v for v in node.core.ctx.versions(name)[:1] if v.state is State.LIVE]
        digest, size = self._content()
        self.env.bites["begun_anew"] = self.env.bites.get("begun_anew", 0) + len(before)
        apart = tuple((version, f"{self.env.schedule.now_ms}") for version in before)
        self._put_bytes(node, name, digest, min(size, COPY_BYTES_MAX), apart)

    def _keep_own(self) -> None:
        """Write a user's file at an unwatched path, where it may collide with a replica of another node's artifact."""
        node, kind = self._machine(), self.random.choice(self._kinds)
        path = self.random.choice(OWN_PATHS).format(kind, self.random.randrange(NAMES))
        there = node.store.files.get(path)
        if there is None or there.users:
            digest, size = self._content()
            node.watcher.user_writes(path, digest, min(size, 1 << 20))

    def _put_bytes(
        self, node: SimNode, name: str, digest: Digest, size: int, apart: tuple[tuple[Record, str], ...] = ()
    ) -> None:
        self.put.append((name, digest, size))
        self.ask_put(node, name, digest, size, self.random.choice((0, 0, 0, 1, 2)), apart=apart)

    def ask_put(
        self,
        node: SimNode,
        name: str,
        digest: Digest,
        size: int,
        copies: int = 0,
        apart: tuple[tuple[Record, str], ...] = (),
        rotated: bool = False,
    ) -> None:
        """Send a put to a running node, and wait for `copies` remote copies."""
        deadline = node.clock_ms() + WAIT_MS_MAX if copies else 0
        request = self.env.oracle.ask(
            Request(node.name, "put", name, digest, copies, self.env.schedule.now_ms + WAIT_MS_MAX)
        )
        source = node.spool(digest, size)
        meta = (("later", 1),) if node.is_future_release else ()  # older versions must preserve unknown metadata
        put = Put(request, name, digest, digest, size, 0o644, source, meta=meta + (ROTATED_MARK,) * rotated)
        node.handle(replace(put, apart=apart, wait_copies=copies, deadline_ms=deadline))

    def _write(self) -> None:
        """Write a file in the watched root, even if the agent is down."""
        node = self._machine()
        path = self.random.choice(self._paths).format(f"w{self.random.randrange(NAMES)}")
        if self.may_destroy(node, path):
            digest, size = self._content()
            node.watcher.user_writes(path, digest, size)

    def _play(self, number: int) -> None:
        """Store a game in a file of its own, or as a new version of a small database."""
        node = self._node()
        if node is None:
            return
        digest, _ = self._content()
        size = self.random.randint(1, GAME_BYTES_MAX)
        if number % 2:
            node.watcher.user_writes(f"games/{number}.jsonl", digest, size)
        else:
            self._put_bytes(node, f"game/{node.name}/games/g0.db", digest, size)
        if number == 0 and node.up:  # only one read, because each suspends batching for a while
            request = Request(node.name, "refresh", "", None, 0, self.env.schedule.now_ms + WAIT_MS_MAX)
            node.handle(Refresh(self.env.oracle.ask(request)))

    # --- training runs ---

    def _train(self) -> None:
        """Start a program that saves a checkpoint every few seconds and keeps its last two."""
        node, run = self._machine(), self.random.randrange(RUNS)
        size = self.random.choice((1 << 10, 1 << 20, 4 << 20))
        for save in range(SAVES):
            self.env.schedule.after(save * self.random.randint(500, SAVE_MS_MAX), self._save, node, run, save, size)

    def _fill_fleet(self) -> None:
        """One trainer saves large checkpoints at an even pace."""
        node, gap_ms = self._machine(), self.options.busy_ms // (SAVES + 1)
        for save in range(SAVES):
            self.env.schedule.after((save + 1) * gap_ms, self._save, node, RUNS, save, self.options.checkpoint_bytes)

    def _save(self, node: SimNode, run: int, save: int, size: int) -> None:
        path = f"checkpoints/run{run}/step-{save}"
        if node.gone or self.env.schedule.now_ms > self.options.busy_ms or not self.may_destroy(node, path):
            return
        node.count_hit("saved")
        node.watcher.user_writes(path, self._content()[0], size + save)
        old = f"checkpoints/run{run}/step-{save - 2}"
        if old in node.store.files and self.may_rotate(node, old):
            node.count_hit("rotated")
            node.watcher.user_removes(old)

    def may_rotate(self, node: SimNode, path: str) -> bool:
        """Whether a trainer may delete this checkpoint safely. One with enough newer ones needs only one other copy."""
        oracle, digest = self.env.oracle, node.store.files[path].digest
        outgrown = all(is_outgrown(oracle, promise.record) for promise in oracle.promised(digest))
        return self.may_destroy(node, path) or (outgrown and oracle.elsewhere(digest, node.store))

    # --- changes ---

    def _change(self) -> None:
        self._touch(remove=False)

    def _remove_file(self) -> None:
        self._touch(remove=True)

    def _touch(self, remove: bool) -> None:
        """Modify or delete an existing file, which may be a replica."""
        living = [node for name, node in sorted(self.nodes.items()) if not node.gone and node.store.files]
        if not living:
            return
        node = self.random.choice(living)
        paths = [path for path in sorted(node.store.files) if not (is_reserved(path) or path.startswith(FOLDERS))]
        if not paths:
            return
        path = self.random.choice(paths)
        if not self.may_destroy(node, path):
            return
        if remove:
            node.count_hit("user_removed")
            node.watcher.user_removes(path)
        else:
            node.count_hit("user_changed")
            digest, size = self._content()
            node.watcher.user_writes(path, digest, min(size, 1 << 20))

    def may_destroy(self, node: SimNode, path: str) -> bool:
        file = node.store.files.get(path)
        if file is None:
            return True
        if file.synced_by:
            return False
        others = [
            store
            for store in self.env.oracle.distinct_stores()
            if store is not node.store and not store.ephemeral and store.holds(file.digest)
        ]
        protected = [
            entry for entry in node.disk.pending() if entry.record.digest == file.digest and not is_users(entry.source)
        ]
        unaccepted = not self.env.oracle.required(file.digest)
        referenced = any(promise.referenced for promise in self.env.oracle.promised(file.digest))
        return len(others) >= 2 or bool(protected) or unaccepted or (referenced and self.random.random() < 0.3)

    def _visible_names(self) -> list[str]:
        return sorted(name for name in self.env.oracle.by_name if not (is_composite(name) or retired_epoch(name)))

    def _remove(self) -> None:
        node = self._node()
        names = self._visible_names()
        if node is None or not names:
            return
        name = self.random.choice(names)
        request = self.env.oracle.ask(Request(node.name, "remove", name, None))
        node.handle(Remove(request, name))

    # --- waits ---

    def _await(self) -> None:
        node = self._node()
        names = self._visible_names()
        if node is None or not names:
            return
        name = self.random.choice(names)
        copies = self.random.choice((1, 2))
        now = self.env.schedule.now_ms
        request = self.env.oracle.ask(Request(node.name, "await", name, None, copies, now + WAIT_MS_MAX))
        node.handle(Await(request, name, copies, 0, node.clock_ms() + WAIT_MS_MAX))

    def _flush(self) -> None:
        node = self._node()
        if node is not None:
            now = self.env.schedule.now_ms
            request = self.env.oracle.ask(Request(node.name, "flush", "", None, 0, now + 8_000))
            node.handle(Flush(request, node.clock_ms() + 8_000, leave=False))
