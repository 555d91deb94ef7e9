"""Programs that use their roots like one shared directory: they write, copy, delete, move and recreate a few files.

`inspection.paths` checks that the paths follow from the names. This module checks that the names follow from what the
users did: an intended deletion spreads, no other does, and none covers a write that its host had not seen.
"""

from dataclasses import dataclass
from random import Random

from protocol.clock import SCANNED_MAX
from protocol.events import Adopt, Remove
from protocol.fleet import MIB, Kind
from protocol.retention.undeletion import restored_record
from protocol.values import Digest, NodeId, Record, RecordKey, State
from simulations.checks.expected_paths import is_consumer, replica_paths, written_path
from simulations.checks.failures import Failure
from simulations.checks.oracle import Request
from simulations.engine.links import Cut
from simulations.fakes.node import SimNode
from simulations.workloads.clients import Clients
from simulations.workloads.fleets import SHARED_KINDS

FILES = "abcd"  # per kind: few, so that deleted names are written again
SIZES = (0, 1_000, 100_000, 2 * MIB)  # empty, inside the WAL, in a batch, and with a transfer of its own
EQUAL_CHANCE = 0.5  # that a new file has one of the few common contents
FIRST_MS = 2_000  # after the first scan
RERUN_MS_MAX = 2_500  # between a deletion and the rerun; the tombstone follows after two seconds
CUT_MS = 5_000  # outlasts a rerun and the tombstone


@dataclass(frozen=True, slots=True)
class Removal:
    """An intended deletion of a name's newest version, which an agent saw in the process with `process_id`."""

    node: SimNode
    process_id: int
    version: Record


@dataclass(frozen=True, slots=True)
class Write:
    """The last write to a path on any host, which an agent saw in the process with `process_id`."""

    node: SimNode
    process_id: int
    digest: Digest
    known: frozenset[RecordKey]  # the records of its name that the agent had


class SharedFiles:
    def __init__(self, clients: Clients) -> None:
        self.clients = clients
        self.env = clients.env
        self.oracle = clients.env.oracle
        self.random = Random(f"{clients.seed}/shared files")
        self.kinds = [kind for kind in self.env.fleet.kinds if kind in SHARED_KINDS]
        self._common = [(self.random.randbytes(32), size) for size in SIZES]
        self._copied: set[Digest] = set()  # the contents that all roots start with
        self._intended: set[tuple[NodeId, str]] = set()  # the names of `spore rm` on each node
        self._vacated: set[tuple[NodeId, str]] = set()  # the paths that a writer or a consumer has emptied
        self._due: dict[str, Removal] = {}  # by path
        self._written: dict[str, Write] = {}  # by name

    def schedule(self) -> None:
        options = self.clients.options
        if self.kinds and self.random.random() < 0.5:
            self._copy_old_disk()
        if not self.kinds or not options.shared_files:
            return
        last_ms = max(FIRST_MS, options.busy_ms - CUT_MS)
        for _ in range(options.shared_files):
            self.env.schedule.after(self.random.randint(FIRST_MS, last_ms), self._operate)
        self.env.schedule.after(last_ms, self._rerun_unseen)

    def _machines(self) -> list[SimNode]:
        return [node for node in self.clients.nodes.values() if not (node.gone or node.store.gone)]

    def _rerun_unseen(self) -> None:
        """Let a cut-off host delete files that others write again. This is last, as `judge` sees only last writes."""
        if not (machines := self._machines()):
            return
        node = self.random.choice(machines)
        cut = Cut({node.name: None}, {name: None for name in self.clients.nodes if name != node.name})
        self.env.network.cut(cut)
        self.env.schedule.after(CUT_MS, self.env.network.mend, cut)
        self.clients.last_ms = self.env.schedule.now_ms
        for kind in self.kinds:
            for _ in FILES:
                self._rerun(node, kind)

    def _operate(self) -> None:
        machines = self._machines()
        operations = (self._write, self._delete, self._move, self._rm, self._rerun, self._undelete)
        (operation,) = self.random.choices(operations, weights=(9, 4, 3, 2, 4, 2))
        if machines:
            self.clients.last_ms = self.env.schedule.now_ms
            operation(self.random.choice(machines), self.random.choice(self.kinds))

    # --- the users ---

    def _copy_old_disk(self) -> None:
        """Give all roots the same file of each cluster-wide kind."""
        for kind in (kind for kind in self.kinds if kind.namespace != "node"):
            path = self._draw_path(kind)
            digest = self.random.randbytes(32)
            self._copied.add(digest)
            for node in self.clients.nodes.values():
                file = node.store.files.get(path) or node.store.write(path, digest, SIZES[1], 0)
                file.users = True
                node.watcher.preexisting.add(file.inode)

    def _write(self, node: SimNode, kind: Kind) -> None:
        self._write_file(node, kind, self._draw_path(kind), *self._draw_content())

    def _write_file(self, node: SimNode, kind: Kind, path: str, digest: Digest, size: int) -> None:
        if node.gone or not self.clients.may_destroy(node, path):
            return
        self._due.pop(path, None)
        name = f"{kind.name}/{path}"
        self._written.pop(name, None)
        if kind.delete == "propagate" and kind.namespace != "node" and node.is_ready():
            known = frozenset(record.key for record in node.disk.catalog.versions(name))
            self._written[name] = Write(node, node.process_id, digest, known)
        node.watcher.user_writes(path, digest, size)

    def _rerun(self, node: SimNode, kind: Kind) -> None:
        """Delete a file, and soon write the same bytes on another host that still has it."""
        path = self._draw_file(node, kind)
        others = [each for each in self.clients.nodes.values() if each.store is not node.store]
        workers = [each for each in others if path in each.store.files]
        if not workers:
            return
        file = node.store.files[path]
        self._note_removal(node, kind, path, "deleted")
        node.watcher.user_vacates(path)
        node.count_hit("rerun_with_equal_bytes")
        delay_ms = self.random.randint(1, RERUN_MS_MAX)
        self.env.schedule.after(
            delay_ms, self._write_file, self.random.choice(workers), kind, path, file.digest, file.size
        )

    def _undelete(self, node: SimNode, kind: Kind) -> None:
        """Restore the version that a tombstone names, as if it came from the trash."""
        names = [name for name in self.oracle.by_name if name.startswith(f"{kind.name}/")]
        newest = [node.core.ctx.current(name) for name in names] if node.is_ready() else []
        named = [RecordKey(each.name, *each.deleted_version) for each in newest if each and each.deleted_version]
        version = self.oracle.records.get(self.random.choice(named)) if named else None
        if version is None:
            return
        node.count_hit("undeleted")
        record = restored_record(node.core.ctx, version, replace_newest=False)
        request = self.oracle.ask(Request(node.name, "adopt", record.name, record.digest))
        node.handle(Adopt(request, record, node.spool(record.digest, record.size)))

    def _delete(self, node: SimNode, kind: Kind) -> None:
        if path := self._draw_file(node, kind):
            self._note_removal(node, kind, path, "deleted")
            node.watcher.user_vacates(path)

    def _move(self, node: SimNode, kind: Kind) -> None:
        path = self._draw_file(node, kind)
        target_kind = self.random.choice(self.kinds)
        target = self._draw_path(target_kind)
        if path and target not in node.store.files:
            self._note_removal(node, kind, path, "moved")
            self._due.pop(target, None)
            self._written.pop(f"{target_kind.name}/{target}", None)
            node.watcher.user_vacates(path, target)

    def _rm(self, node: SimNode, kind: Kind) -> None:
        names = [name for name in self.oracle.by_name if name.startswith(f"{kind.name}/")]
        if names and node.up:
            name = self.random.choice(names)
            self._intended.add((node.name, name))
            self._note_seen(name, [version.digest for version in node.core.ctx.versions(name)])
            node.handle(Remove(self.oracle.ask(Request(node.name, "remove", name, None)), name))

    def _draw_path(self, kind: Kind) -> str:
        return kind.paths[0].replace("*", self.random.choice(FILES))

    def _draw_content(self) -> tuple[Digest, int]:
        if self.random.random() < EQUAL_CHANCE:
            return self.random.choice(self._common)
        return self.random.randbytes(32), self.random.choice(SIZES[1:])

    def _draw_file(self, node: SimNode, kind: Kind) -> str:
        """Choose an original or a replica whose removal destroys no last copy. Returns "" if there is none."""
        folder = kind.paths[0].removesuffix("*")
        paths = [path for path in sorted(node.store.files) if folder in path and self.clients.may_destroy(node, path)]
        return self.random.choice(paths) if paths else ""

    # --- the checks ---

    def _note_removal(self, node: SimNode, kind: Kind, path: str, action: str) -> None:
        """Record whether the removal of a file may spread, and whether it must."""
        if kind.delete != "propagate":
            return
        host = self.env.fleet.host(node.name)
        file = node.store.files[path]
        for name in [name for name in self._written if path.endswith(name.partition("/")[2])]:
            self._note_seen(name, [file.digest])
        equal = [each for each in self.oracle.records.values() if each.digest == file.digest]
        versions = [each for each in equal if each.kind == kind.name and path in self._paths_of(node, kind, each)]
        if file.users or any(self.oracle.written_on(each) is node.store for each in versions):
            actor = "rental" if host.ephemeral else "writer"
        else:
            actor = "consumer" if is_consumer(host, kind) else "holder"
        node.count_hit(f"{action}_by_{actor}")
        if actor != "holder":
            self._vacated.add((node.name, path))
        for version in versions:
            is_original = version.origin == node.name and not self._was_found_in_several_roots(version)
            is_entitled = is_original or (actor == "consumer" and not host.ephemeral)
            if is_entitled and action == "deleted" and self._is_seen(node, path, version):
                self._due[path] = Removal(node, node.process_id, version)

    def _was_found_in_several_roots(self, version: Record) -> bool:
        """Whether a version is a file of `_copy_old_disk`, which counts as a replica in every root."""
        return version.digest in self._copied and version.hlc < SCANNED_MAX

    def _note_seen(self, name: str, deleted: list[Digest]) -> None:
        """Let a deletion cover a name's last write if the deleter's host has its content."""
        if name in self._written and self._written[name].digest in deleted:
            del self._written[name]

    def _paths_of(self, node: SimNode, kind: Kind, record: Record) -> list[str]:
        is_own = self.oracle.stores[record.origin] is node.store
        return [written_path(kind, record.name)] * is_own + replica_paths(self.env.fleet, record)[:1]

    def _is_seen(self, node: SimNode, path: str, version: Record) -> bool:
        """Whether a running agent knows that a file has this version."""
        place = node.disk.catalog.place(path)
        is_listed = place is not None and node.store.is_same(place)
        return node.is_ready() and is_listed and version in node.disk.catalog.versions(version.name)

    def unconverged(self) -> list[str]:
        """Describe the intended deletions that have not spread."""
        problems = []
        for path, removal in self._due.items():
            records = self.oracle.by_name[removal.version.name].values()
            is_newest = all(each.order <= removal.version.order for each in records)
            if is_newest and removal.node.is_running(removal.process_id):
                problems.append(f"the user of {removal.node.name} deleted {path}, and its name still exists")
        return problems

    def judge(self) -> None:
        """Check that a writer, a consumer or `spore rm` caused each deletion."""
        for record in self.oracle.records.values():
            if record.state is State.DELETED and not self._was_intended(record):
                self.oracle.violation(f"{record.origin} deleted {record.name}, which no user meant", Failure.LOSS)
        for name, write in self._written.items():
            if self._was_deleted_unseen(name, write):
                what = f"{name} is deleted, although no deleter had seen its last write, on {write.node.name}"
                self.oracle.violation(what, Failure.LOSS)

    def _was_deleted_unseen(self, name: str, write: Write) -> bool:
        """Whether a write has lost to a deletion, and not to a concurrent write that was deleted in turn."""
        newest = write.node.disk.catalog.versions(name)[:1]
        if not write.node.is_running(write.process_id) or not newest or newest[0].state is State.LIVE:
            return False
        records = self.oracle.by_name[name].values()
        unknown = (each for each in records if each.state is State.LIVE and each.key not in write.known)
        return all(each.digest == write.digest for each in unknown if each.hlc > self._newest_known(write))

    def _newest_known(self, write: Write) -> int:
        return max((key.hlc for key in write.known if self.oracle.records[key].state is State.LIVE), default=0)

    def _was_intended(self, tombstone: Record) -> bool:
        kind = self.oracle.kind(tombstone.name)
        if kind is None or kind not in self.kinds or (tombstone.origin, tombstone.name) in self._intended:
            return True
        node = self.clients.nodes[tombstone.origin]
        versions = [each for each in self.oracle.records.values() if each.name == tombstone.name]
        return any((node.name, path) in self._vacated for each in versions for path in self._paths_of(node, kind, each))
