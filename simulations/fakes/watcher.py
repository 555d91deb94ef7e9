"""The watched folder of a simulated node: what users do to files, and how the node finds out.

Files are noticed after a while, or by the rescan that follows a start, never at once. A file that changes while it is
being accepted is looked at again. In an NFS group the members see the same files: a claim says which of them accepts
one.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from protocol.chunks import CHUNK_BYTES
from protocol.effects import Inline, PrivateCopy, Referenced, Source
from protocol.events import Declare, Put, RootKnown, Withdrawn
from protocol.fleet import Kind, is_reserved
from protocol.names import folder_name, held_path, is_folder_path, kind_in, name_of
from protocol.values import NO_DIGEST, Digest, Place
from simulations.engine.disks import SimFile, folder_digest
from simulations.engine.rng import between

if TYPE_CHECKING:
    from simulations.fakes.node import SimNode

INLINE_BYTES_MAX = 64 << 10  # up to this size the bytes stand in the WAL
ACCEPT_BYTES_PER_MS = 500_000  # reading, hashing and copying
NOTICE_MS = (20, 1_500)  # inotify, or a look at stable sizes
RESCAN_FIRST_MS = 1_000
FOLDERS = "checkpoints/whole/"  # below this trainers save folders, and the file that completes each is the last
LAST_FILE = "trainer_state"
FLEET_MS = 5_000  # between looks whether all members know folders
CLAIM_MS_MAX = 30_000  # a claim whose claimer never told of the file is taken over after this


@dataclass(slots=True)
class Claims:
    """Which member of an NFS group accepts which state of a file; lies in the shared store."""

    taken: dict[tuple[str, int], tuple[str, int]] = field(default_factory=dict)
    recorded: dict[tuple[str, int], None] = field(default_factory=dict)  # the claimer's manifest knows it


class Watching:
    """One node's eyes on its root."""

    def __init__(self, node: SimNode) -> None:
        self.node = node
        self.claims = Claims()
        self.scanned = False  # the first scan of this life is complete: what is new after it is news
        self.old: dict[tuple[str, int], None] = {}  # what lay here when we first looked and was not known then
        self.root_known = False  # all of that is known by now
        self.together = False  # whether a folder is one artifact
        self.saves: dict[str, SimFile] = {}  # the weights that were accepted last at each path

    def start(self) -> None:
        self.scanned = self.root_known = False
        self.old.clear()
        self.saves.clear()
        self.node.later(RESCAN_FIRST_MS, self._rescan)
        if self.node.around.folders:
            self.begin_with_folders()

    def begin_with_folders(self) -> None:
        """As the agent does at each start."""
        self.follow_fleet()
        if name := self.node.core.capabilities.declaration():
            self.node.handle(Declare(0, name))

    # --- what users do ---

    def user_writes(self, path: str, digest: Digest, size: int) -> None:
        if self.node.store.gone:
            return
        self._user_touched(path)
        file = self.node.store.write(path, digest, size, self.node.around.schedule.now_ms)
        file.users = True
        self._notice(path)

    def user_appends(self, path: str, digest: Digest, chunks: list[bytes]) -> None:
        """The file stays open; `digest` is that of its chunks so far."""
        node, kind = self.node, self.node.around.fleet.kind_of_path(path)
        file = node.store.write(path, digest, len(chunks) * CHUNK_BYTES, node.around.schedule.now_ms)
        file.users, file.open = True, chunks
        if node.up and node.is_recent and kind is not None and self._is_artifact(path):
            node.later(0, node.guessing.grew, path, self._name(path, kind), kind)

    def user_removes(self, path: str) -> None:
        self._user_touched(path)
        self.node.store.remove(path)
        self._notice(path)

    def _user_touched(self, path: str) -> None:
        before = self.node.store.files.get(path)
        if before is not None:
            self.node.store.by_user[before.digest] = self.node.around.schedule.now_ms

    def _notice(self, path: str) -> None:
        self.node.later(between(self.node.random, *NOTICE_MS), self._look, path)

    # --- how the node finds out ---

    def _rescan(self) -> None:
        """Look at every file and every place: events are missed, and nothing was seen while the node was down."""
        places = self.node.disk.catalog.tables.places
        for path in sorted({**self.node.store.files, **places}):
            self._look(path)
        self.scanned = True
        self._look_whether_all_is_known()
        interval = self.node.around.fleet.routing_for(self.node.name).auto_sync_interval_seconds
        self.node.later(int(interval * 1000), self._rescan)

    def _look_whether_all_is_known(self) -> None:
        """As the agent's intake says it at the end of a scan: of what lay here nothing waits to be taken in."""
        if not self.root_known and not any(self._waits(path, inode) for path, inode in self.old):
            self.root_known = True
            self.node.handle(RootKnown())

    def _waits(self, path: str, inode: int) -> bool:
        file = self.node.store.files.get(path)
        if file is None or file.inode != inode or self.node.blobstore.place_at(path) is not None:
            return False
        return self.claims.taken.get((path, inode), (self.node.name, 0))[0] == self.node.name

    def follow_fleet(self) -> None:
        """As the agent's intake: while a member knows no folders, each file goes by itself."""
        self.together = not self.node.core.capabilities.without_folders()
        self.node.later(FLEET_MS, self.follow_fleet)

    def _goes_with_folder(self, path: str) -> bool:
        """Whether a file is of a folder that is one artifact, or will be: not if one of them went by itself."""
        if not self.together or not path.startswith(FOLDERS) or is_folder_path(path):
            return False
        files = self.node.store.below(path.rpartition("/")[0] + "/")
        claimed = any((each, file.inode) in self.claims.taken for each, file in files.items())
        return not claimed and all(self.node.blobstore.place_at(each) is None for each in files)

    def _make_whole(self, folder: str) -> None:
        """One artifact is made of a folder when it is complete."""
        store, files = self.node.store, self.node.store.below(folder)
        if folder + LAST_FILE not in files:
            self.node.bite("folder_incomplete")
            return
        for path in files:
            store.remove(path)
        size, now_ms = sum(file.size for file in files.values()), self.node.around.schedule.now_ms
        store.write(folder, folder_digest(file.digest for file in files.values()), size, now_ms).users = True
        self._look(folder)

    def _look(self, path: str) -> None:
        if self.node.store.gone:
            return
        file = self.node.store.files.get(path)
        place = self.node.disk.catalog.place(path)
        if self.node.blobstore.place_at(path) is not None:
            if file is not None and place is not None and self.node.store.stands(place):
                self.claims.recorded[path, file.inode] = None
                self._recognise(path, place)
            return
        if file is not None and self._goes_with_folder(path):
            self._make_whole(path.rpartition("/")[0] + "/")
        elif file is not None and file.open is None and self._is_artifact(path):
            self.found(path, self.node.around.fleet.kind_of_path(path))
        elif place is not None:
            self.node.bite("place_lost")
            self.node.handle(self.node.withdrawal(place, "the file was removed or changed"))

    def _recognise(self, path: str, place: Place) -> None:
        """As the agent's depot: another file has proved to have the bytes of a place, which is brought up to date."""
        if place.digest != NO_DIGEST and not self.node.store.is_same(place):
            self.node.bite("recognised")
            now = replace(self.node.store.place(path, place.private), published=place.published)
            self.node.handle(Withdrawn(place, "the disk was moved or restored", aside=now))

    def _is_artifact(self, path: str) -> bool:
        kind = self.node.around.fleet.kind_of_path(path)
        known = self.together or not is_folder_path(path)
        return known and kind is not None and kind.snapshot is None and not is_reserved(path)

    def _name(self, path: str, kind: Kind) -> str:
        name = name_of(kind.name, path.rstrip("/"), self.node.name, kind.namespace == "node")
        return folder_name(name) if is_folder_path(path) else name

    def found(self, path: str, kind: Kind | None) -> None:
        """A file that is not known as it is now."""
        file = self.node.store.files.get(path)
        place = self.node.disk.catalog.place(path)
        if file is not None and not self.scanned:
            self.old[path, file.inode] = None
        if file is not None and kind is not None and self._claim(path, file, kind):
            self._accept(path, file, kind, live=(path, file.inode) not in self.old)
        elif place is not None:
            self.node.handle(self.node.withdrawal(place, "another member of the group has changed the file"))

    def in_the_way(self, path: str, kind: Kind | None) -> None:
        """Something is to be published over a file that we do not know: it is accepted first.

        It may be a user's, another member's of the NFS group, or one that an earlier life published and did not live to
        commit: so it does not outrank anything, unless the file that we knew at this path was changed.
        """
        file = self.node.store.files.get(path)
        if file is not None and kind is not None and self._claim(path, file, kind):
            self._accept(path, file, kind, live=False)

    def _accept(self, path: str, file: SimFile, kind: Kind, live: bool) -> None:
        """Copy or reference it, and look whether it changed meanwhile."""
        delay = file.size // ACCEPT_BYTES_PER_MS + 1
        if file.open is None:
            self.node.later(delay, self._accepted, path, file, kind, live)

    def _is_new(self, name: str, path: str, file: SimFile) -> bool:
        """Whether a file that nobody saw being written is a user's new one, by the rule of the agent's intake.

        It may be one that an earlier life published and did not live to commit: its bytes are those of a known version
        then, or no scan has found it, since its path is not watched. Such a file must not outrank anything.
        """
        kind = self.node.around.fleet.kind_of_path(path)
        if kind is None or kind_in(name) != kind.name or not self.node.disk.known:
            return False
        return all(version.digest != file.digest for version in self.node.disk.catalog.versions(name))

    def _accepted(self, path: str, file: SimFile, kind: Kind, live: bool) -> None:
        if self.node.store.files.get(path) is not file:
            self.node.bite("changed_while_accepted")
            self._notice(path)
            return
        place = self.node.store.place(path, False)
        if self.node.blobstore.place_at(path) == place:
            return
        fleet = self.node.around.fleet
        name = self._name(path, kind)
        known = live or self._is_new(name, path, file)
        if not known:
            self.node.bite("found_without_history")
        elif not file.users:
            self.node.around.oracle.published_file_found(self.node.name, name, file.digest)
        source = self._source(file, place, fleet.copy_max_bytes(kind, self.node.name))
        self.node.bite(f"accepted_{type(source).__name__.lower()}")
        self._keep_last_save(path, file)
        meta = self.node.guessing.finished(name, file.digest)
        self.node.handle(Put(0, name, file.digest, file.digest, file.size, 0o644, source, place, known, meta=meta))

    def _keep_last_save(self, path: str, file: SimFile) -> None:
        """So that these weights can travel as their difference from those that they have replaced."""
        if file.digest in self.node.around.chunks and self.node.is_recent and not self.node.store.shared:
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
            return PrivateCopy(self.node.blobstore.keep(file.digest, file.size, self.node.around.schedule.now_ms))
        return Referenced(place)

    # --- claims ---

    def _claim(self, path: str, file: SimFile, kind: Kind) -> bool:
        if not self.node.store.shared:
            return True
        now = self.node.around.schedule.now_ms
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
        """What is published is claimed too, in the moment it gets its name, so that the other members let it be."""
        if self.node.store.shared:
            inode = self.node.store.files[path].inode
            self.claims.taken.setdefault((path, inode), (self.node.name, 0))
            self.claims.recorded[path, inode] = None
