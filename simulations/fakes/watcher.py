"""The watched directory of a simulated node: users' file operations, and how the node detects them.

A change is noticed after a delay or by a rescan, never immediately. A file that changes during ingestion is retried. On
NFS, the first node to claim a file ingests it.
"""

from dataclasses import dataclass, field, replace

from protocol.chunks import CHUNK_BYTES
from protocol.composites import Meta
from protocol.effects import INLINE_BYTES_MAX, Inline, PrivateCopy, Referenced, Source
from protocol.events import (
    Acknowledged,
    Put,
    Renamed,
    ReplicaFoldersKnown,
    RootKnown,
    Vacated,
    Withdrawn,
)
from protocol.fleet import Kind, is_reserved
from protocol.gossip.capabilities import declaration
from protocol.names import held_path, is_folder_path, kind_in, rescued_path
from protocol.replication.withholding import CUT_MARK
from protocol.retention.versions.removals import standing
from protocol.shared_roots.group import name_in_root
from protocol.values import NO_DIGEST, TORN_MARK, Digest, Place
from simulations.checks.rules import records
from simulations.engine.disks import SimFile, folder_digest
from simulations.engine.rng import between
from simulations.fakes.process import SimProcess
from simulations.fakes.speculative import SimSpeculativeUploader

ACCEPT_BYTES_PER_MS = 500_000  # reading, hashing and copying
NOTICE_MS = (20, 1_500)  # the delay of inotify or of polling
VACATED_MS = 2_000  # a path must stay empty this long; by then the file of a move is ingested
RESCAN_FIRST_MS = 1_000
FOLDERS = "checkpoints/whole/"  # trainers save directories here; LAST_FILE completes each one
LAST_FILE = "trainer_state"
CLAIM_MS_MAX = 30_000  # a claim without a record is broken after this time


@dataclass(slots=True)
class Claims:
    taken: dict[tuple[str, int], tuple[str, int]] = field(default_factory=dict)
    recorded: dict[tuple[str, int], None] = field(default_factory=dict)  # the claimer has committed the file
    vacated: set[tuple[str, int]] = field(default_factory=set)  # by `user_vacates`


class SimWatcher:
    def __init__(self, node: SimProcess) -> None:
        self.node = node
        self.speculative_uploader: SimSpeculativeUploader  # the node sets it at each start
        self.claims = Claims()
        self.scanned = False  # the first scan of this run is complete, so later files are new
        self.old: dict[tuple[str, int], None] = {}  # unknown files that existed before the first scan
        self.preexisting: set[int] = set()  # the inodes of files that were there before the node's first start
        self.root_known = False  # all of those are ingested
        self.cut: set[Digest] = set()  # the contents that fail the check of their format
        self.saves: dict[str, SimFile] = {}  # the last ingested weights at each path

    def start(self) -> None:
        self.scanned = self.root_known = False
        self.old.clear()
        self.saves.clear()
        self.node.later(RESCAN_FIRST_MS, self._rescan)
        if self.node.env.folders and (features := declaration(self.node.core.ctx)):
            self.node.handle(features)

    # --- user operations ---

    def user_writes(self, path: str, digest: Digest, size: int) -> None:
        if self.node.store.gone:
            return
        self._user_touched(path)
        file = self.node.store.write(path, digest, size, self.node.env.schedule.now_ms)
        file.users = True
        self._notice(path)

    def user_appends(self, path: str, digest: Digest, chunks: list[bytes]) -> None:
        """Append to a file that stays open. `digest` covers its chunks so far."""
        node, kind = self.node, self.node.env.fleet.kind_of_path(path)
        file = node.store.write(path, digest, len(chunks) * CHUNK_BYTES, node.env.schedule.now_ms)
        file.users, file.open = True, chunks
        if node.up and kind is not None and self.is_artifact(path):
            node.later(0, self.speculative_uploader.grew, path, self._name(path, kind), kind)

    def user_removes(self, path: str) -> None:
        self._user_touched(path)
        self.node.store.remove(path)
        self._notice(path)

    def user_removes_replica(self, place: Place) -> None:
        """Delete a replica that has a protective hard link. The oracle excuses no loss of its content."""
        self.node.count_hit("replica_deleted")
        self.node.store.removed_ms[place.path, place.digest] = self.node.env.schedule.now_ms
        self.node.store.link(place.path, rescued_path(place.digest, place.path))
        self.node.store.remove(place.path)
        self._check_path(place.path)

    def user_waits(self, path: str) -> None:
        """Acknowledge a file's name as `spore wait` does, if the agent has ingested it."""
        node = self.node
        kind = node.env.fleet.kind_of_path(path)
        assert kind is not None
        name = self._name(path, kind)
        if node.core is not None and standing(node.core.ctx.versions(name)):
            names = node.core.temporary_names
            node.handle(Acknowledged(name))
            node.disk.acknowledged = tuple(names.acknowledged.items())
            node.env.oracle.awaited_names.add((node.name, name))

    def user_renames(self, path: str, final: str) -> None:
        node = self.node
        file = node.store.files[path]
        kind = node.env.fleet.kind_of_path(path)
        assert kind is not None
        self.user_writes(final, file.digest, file.size)
        self.user_removes(path)
        node.env.oracle.renamed[self._name(path, kind)] = self._name(final, kind)
        if node.up:
            node.handle(Renamed(self._name(path, kind), self._name(final, kind)))

    def user_vacates(self, path: str, target: str = "") -> None:
        """Delete a file, or move it to `target`, so that a running agent sees who emptied the path."""
        node = self.node
        file = node.store.files[path]
        if target:
            self.user_writes(target, file.digest, file.size)
        self.claims.vacated.add((path, file.inode))
        place = node.disk.catalog.place(path)
        if place and place.published and node.store.is_same(place) and node.is_ready() and not node.store.shared:
            self.user_removes_replica(place)
        else:
            self.user_removes(path)
            node.later(0, self._check_path, path)
        node.later(VACATED_MS, self._report_vacated, Vacated(path, node.clock_ms(), moved=bool(target)))

    def _report_vacated(self, event: Vacated) -> None:
        if not self.node.store.gone and event.path not in self.node.store.files:
            self.node.handle(event)

    def _user_touched(self, path: str) -> None:
        before = self.node.store.files.get(path)
        if before is not None:
            self.node.store.by_user[before.digest] = self.node.env.schedule.now_ms
            self.node.store.removed_ms[path, before.digest] = self.node.env.schedule.now_ms

    def _notice(self, path: str) -> None:
        self.node.later(between(self.node.random, *NOTICE_MS), self._check_path, path)

    # --- detection ---

    def _rescan(self) -> None:
        """Check every file and location, because events can be missed and none arrive while the node is down."""
        places = self.node.disk.catalog.tables.places
        for path in sorted({**self.node.store.files, **places}):
            self._check_path(path)
        self.scanned = True
        self._check_root_known()
        interval = self.node.env.fleet.routing_for(self.node.name).auto_sync_interval_seconds
        self.node.later(int(interval * 1000), self._rescan)

    def _check_root_known(self) -> None:
        """Notify the core once all files that existed at startup are ingested, as the agent does after a scan."""
        if not self.root_known and not any(self._waits(path, inode) for path, inode in self.old):
            self.root_known = True
            self.node.handle(RootKnown())
            if folders := self.node.env.replica_folders:
                self.node.handle(ReplicaFoldersKnown(folders))

    def _waits(self, path: str, inode: int) -> bool:
        file = self.node.store.files.get(path)
        if file is None or file.inode != inode or self.node.blobstore.place_at(path) is not None:
            return False
        return self.claims.taken.get((path, inode), (self.node.name, 0))[0] == self.node.name

    def _goes_with_folder(self, path: str) -> bool:
        """Whether a file is ingested as part of its directory, which requires that no file there was ingested alone."""
        if not path.startswith(FOLDERS) or is_folder_path(path):
            return False
        files = self.node.store.below(path.rpartition("/")[0] + "/")
        claimed = any((each, file.inode) in self.claims.taken for each, file in files.items())
        return not claimed and all(self.node.blobstore.place_at(each) is None for each in files)

    def _make_whole(self, folder: str) -> None:
        store, files = self.node.store, self.node.store.below(folder)
        if folder + LAST_FILE not in files:
            self.node.count_hit("folder_incomplete")
            return
        for path in files:
            store.remove(path)
        size, now_ms = sum(file.size for file in files.values()), self.node.env.schedule.now_ms
        store.write(folder, folder_digest(file.digest for file in files.values()), size, now_ms).users = True
        self._check_path(folder)

    def _check_path(self, path: str) -> None:
        if self.node.store.gone:
            return
        file = self.node.store.files.get(path)
        place = self.node.disk.catalog.place(path)
        if self.node.blobstore.place_at(path) is not None:
            if file is not None and place is not None and self.node.store.is_intact(place):
                self.claims.recorded[path, file.inode] = None
                self._recognise(path, place)
            return
        if file is not None and self._goes_with_folder(path):
            self._make_whole(path.rpartition("/")[0] + "/")
        elif file is not None and file.open is None and self.is_artifact(path):
            self.found(path, self.node.env.fleet.kind_of_path(path))
        elif place is not None:
            self.node.count_hit("place_lost")
            self.node.handle(self.node.withdrawal(place, "the file was removed or changed"))

    def _recognise(self, path: str, place: Place) -> None:
        """Update the manifest entry of a file that has a new inode or mtime but the same content."""
        if place.digest != NO_DIGEST and not self.node.store.is_same(place):
            self.node.count_hit("recognised")
            now = replace(self.node.store.place(path, place.private), published=place.published)
            self.node.handle(Withdrawn(place, "the disk was moved or restored", aside=now))

    def is_artifact(self, path: str) -> bool:
        kind = self.node.env.fleet.kind_of_path(path)
        return kind is not None and kind.snapshot is None and not is_reserved(path)

    def _name(self, path: str, kind: Kind) -> str:
        return name_in_root(self.node.core.ctx, kind, path)

    def found(self, path: str, kind: Kind | None) -> None:
        file = self.node.store.files.get(path)
        place = self.node.disk.catalog.place(path)
        if file is not None and not self.scanned:
            self.old[path, file.inode] = None
        if file is not None and kind is not None and self._claim(path, file, kind):
            self._accept(path, file, kind, live=(path, file.inode) not in self.old)
        elif place is not None:
            self.node.handle(self.node.withdrawal(place, "another member of the group has changed the file"))

    def in_the_way(self, path: str, kind: Kind | None) -> None:
        """Ingest an unknown file at a replica's path as the oldest version, because it may be an unrecorded replica."""
        file = self.node.store.files.get(path)
        if file is not None and kind is not None and self._claim(path, file, kind):
            self._accept(path, file, kind, live=False)

    def _accept(self, path: str, file: SimFile, kind: Kind, live: bool) -> None:
        """Ingest a file after the time that reading it takes, unless it is still open."""
        delay = file.size // ACCEPT_BYTES_PER_MS + 1
        if file.open is None:
            self.node.later(delay, self._accepted, path, file, kind, live)

    def _is_new(self, name: str, path: str, file: SimFile) -> bool:
        """Whether a file found at startup counts as a user's new version.

        A replica that a crash left unrecorded has a known version's content or an unwatched path, and must not become
        the newest version.
        """
        kind = self.node.env.fleet.kind_of_path(path)
        if kind is None or kind_in(name) != kind.name or not self.node.disk.known or file.inode in self.preexisting:
            return False
        return all(version.digest != file.digest for version in self.node.disk.catalog.versions(name))

    def _accepted(self, path: str, file: SimFile, kind: Kind, live: bool) -> None:
        if self.node.store.files.get(path) is not file:
            self.node.count_hit("changed_while_accepted")
            self._notice(path)
            return
        place = self.node.store.place(path, False)
        if self.node.blobstore.place_at(path) == place:
            return
        fleet = self.node.env.fleet
        name = self._name(path, kind)
        known = live or self._is_new(name, path, file)
        if not known:
            self.node.count_hit("found_without_history")
        elif not file.users:
            records.published_file_found(self.node.env.oracle, self.node.name, name, file.digest)
        source = self._source(file, place, fleet.copy_max_bytes(kind, self.node.name))
        self.node.count_hit(f"accepted_{type(source).__name__.lower()}")
        self._keep_last_save(path, file)
        meta: Meta = self.speculative_uploader.finished(name, file.digest)
        if file.digest in self.cut:
            meta += (CUT_MARK,)
        self.node.handle(Put(0, name, file.digest, file.digest, file.size, 0o644, source, place, known, meta=meta))

    def copy_torn(self, path: str, digest: Digest, size: int) -> None:
        """Record a state of a file that stays open, as the agent does from time to time."""
        node, kind = self.node, self.node.env.fleet.kind_of_path(path)
        if kind is None or not node.is_ready() or node.store.gone:
            return
        source = PrivateCopy(node.blobstore.keep(digest, size, node.env.schedule.now_ms))
        node.handle(Put(0, self._name(path, kind), digest, digest, size, 0o644, source, None, True, meta=(TORN_MARK,)))

    def _keep_last_save(self, path: str, file: SimFile) -> None:
        """Keep the replaced weights as the delta base for the new ones."""
        if file.digest in self.node.env.chunks and not self.node.store.shared:
            if path in self.saves:
                self.node.store.last_saves[path] = self.saves[path]
            self.saves[path] = file

    def _source(self, file: SimFile, place: Place, copy_bytes_max: int) -> Source:
        if is_folder_path(place.path):
            held = held_path(file.digest, self.node.name, self.node.clock_ms() * 1_000_000, folder=True)
            self.node.store.link(place.path, held)
            return Referenced(self.node.store.place(held, True))
        if file.size <= INLINE_BYTES_MAX:
            return Inline(file.digest)
        if file.size <= copy_bytes_max:
            return PrivateCopy(self.node.blobstore.keep(file.digest, file.size, self.node.env.schedule.now_ms))
        return Referenced(place)

    # --- claims ---

    def _claim(self, path: str, file: SimFile, kind: Kind) -> bool:
        if not self.node.store.shared:
            return True
        now = self.node.env.schedule.now_ms
        claimer, since = self.claims.taken.setdefault((path, file.inode), (self.node.name, now))
        if claimer == self.node.name:
            return True
        if (path, file.inode) in self.claims.recorded:
            return False
        told = self.node.disk.catalog.versions(self._name(path, kind))
        if told or now - since < CLAIM_MS_MAX:
            return False
        self.claims.taken[path, file.inode] = (self.node.name, now)
        return True

    def published(self, path: str) -> None:
        """Claim a new replica, so that other nodes on the same NFS directory do not ingest it as a user's file."""
        if self.node.store.shared:
            inode = self.node.store.files[path].inode
            self.claims.taken.setdefault((path, inode), (self.node.name, 0))
            self.claims.recorded[path, inode] = None
