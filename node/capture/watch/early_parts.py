"""Remembers the files that were stored before their save was whole, so that the save does not read them again.

Such an *early part* is replicated like any other, but no snapshot refers to it yet. It never counts as a save.
"""

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from node.base.files.paths import name_of
from node.base.host.inotify import COOKIE_SHIFT, IN_MOVED_FROM, IN_MOVED_TO
from node.capture.watch.rechecks import Rechecks
from protocol.values import Digest
from storage.blobstore.mappings import hides_writes
from storage.blobstore.own_links import ctime_while_linked
from storage.snapshots.entries import Entry
from storage.snapshots.index import Part
from storage.snapshots.stamps import REAL_STAMP_BIT, stamp_of

NAMES_MAX = 10_000  # whose changes are remembered; forgetting them only costs a second read of a renamed file
CHANGES_MAX = 3  # per name: a move has two events, and a third one shows that something else happened


class Version(NamedTuple):
    """The stat fields that a rename leaves as they are."""

    device: int
    inode: int
    size: int
    mtime_ns: int

    @classmethod
    def of(cls, status: os.stat_result) -> Version:
        return cls(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)


class Change(NamedTuple):
    """An inotify event for a file of this name, in any directory."""

    number: int
    name: str
    mask: int


@dataclass(slots=True)
class EarlyPart:
    entry: Entry  # as it was read; it is not listed
    part: Part
    is_withheld: bool
    change_count: int  # of its `EarlyParts`, before the read
    is_missing: bool = False  # the last update did not find its file


class EarlyParts:
    """The early parts of one watched directory."""

    def __init__(self, rechecks: Rechecks) -> None:
        self._rechecks = rechecks
        self._parts: dict[Version, EarlyPart] = {}
        self._change_count = 0
        self._last_changes: dict[str, tuple[Change, ...]] = {}  # by name
        self._forgotten_count = 0  # the changes up to this count are unknown

    def __contains__(self, status: os.stat_result) -> bool:
        return Version.of(status) in self._parts

    @property
    def digests(self) -> frozenset[Digest]:
        return frozenset(early.part.digest for early in self._parts.values())

    @property
    def size_bytes(self) -> int:
        return sum(version.size for version in self._parts)

    def note_change(self, name: str, mask: int) -> None:
        """Note that a file was closed by a writer, deleted or moved. The name "" means that events were lost."""
        self._change_count += 1
        changes = (*self._last_changes.get(name, ()), Change(self._change_count, name, mask))
        self._last_changes[name] = changes[-CHANGES_MAX:]
        if not name or len(self._last_changes) > NAMES_MAX:
            self._forgotten_count = self._change_count
            self._last_changes = {}

    def count_changes(self) -> int:
        """Return the number of changes so far. The kernel queues a close event before it stops counting the writer."""
        self._rechecks.read_events()
        return self._change_count

    def add(self, status: os.stat_result, early: EarlyPart) -> None:
        self._parts[Version.of(status)] = early

    def find(self, fd: int, path: str, status: os.stat_result) -> EarlyPart | None:
        """Return the early part of a closed file, if the file provably has the same content as when it was read."""
        early = self._parts.get(Version.of(status))
        if early is None or not early.entry.stamp & REAL_STAMP_BIT or hides_writes(fd):
            return None
        has_same_stamp = early.entry.stamp in (stamp_of(status), stamp_of(status, ctime_while_linked(status)))
        return early if has_same_stamp or self._was_only_renamed(early, path) else None

    def _was_only_renamed(self, early: EarlyPart, path: str) -> bool:
        """Whether one move from the old name to the new one is all that has happened to either since the read.

        The stat fields cannot show that: a new file may reuse the inode, and a writer may restore the mtime.
        """
        if path == early.entry.path or not self._rechecks.has_events:
            return False
        self._rechecks.read_events()
        names = name_of(early.entry.path), name_of(path)
        changes = {change for name in names for change in self._last_changes.get(name, ())}
        since_read = sorted(change for change in changes if change.number > early.change_count)
        if self._forgotten_count > early.change_count or tuple(change.name for change in since_read) != names:
            return False
        source, target = (change.mask for change in since_read)
        is_one_move = source >> COOKIE_SHIFT == target >> COOKIE_SHIFT
        return is_one_move and bool(source & IN_MOVED_FROM and target & IN_MOVED_TO)

    def keep_only(self, pending: Mapping[str, os.stat_result]) -> bool:
        """Forget the parts of the files that are no longer pending. Return whether one awaits the next call.

        One scan can miss a file that is being renamed, so a part is forgotten at the second miss.
        """
        present = set(map(Version.of, pending.values()))
        for version, early in list(self._parts.items()):
            if early.is_missing and version not in present:
                del self._parts[version]
            early.is_missing = version not in present
        return any(early.is_missing for early in self._parts.values())

    def forget(self, lost: Collection[Digest]) -> None:
        self._parts = {version: early for version, early in self._parts.items() if early.part.digest not in lost}
