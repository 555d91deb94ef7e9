"""Compares a snapshot with the destination, and lists what a restore has to do. It changes nothing.

The comparison descends only into real directories, so no symlink in the destination redirects a later step.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Collection
from dataclasses import dataclass, field

from node.watch.access import FILE_FLAGS, FOLDER_FLAGS
from node.watch.checkpoints import NEVER_FINISHED, Found
from node.watch.content import has_content
from node.watch.exclusions import Scope, exclusion, scope_in
from node.watch.scan import stamp_of
from storage.errors import FileChangingError
from storage.portable.sqlite_files import SIDECARS
from storage.snapshots.entries import NAME_BYTES_MAX, Entry, decode
from storage.snapshots.listing import Listing, joined

_NUMBERED = re.compile(r"(.*?(?:checkpoint|ckpt|step|iter|iteration|epoch)s?[-_=]?)(\d{1,18})[^/]*")


@dataclass(slots=True)
class Plan:
    """The steps of a restore. Paths are relative to the destination."""

    staged: list[Entry] = field(default_factory=list)  # to create in staging, each directory before its contents
    moves: list[str] = field(default_factory=list)  # the topmost of those, to rename into place
    aside: list[str] = field(default_factory=list)  # local data that is in the way
    extra: list[str] = field(default_factory=list)  # local data that the snapshot does not have
    touched: list[Entry] = field(default_factory=list)  # already there, but their mode or time may differ
    kept: list[str] = field(default_factory=list)  # local data that is newer than the snapshot
    related: bool = False  # the destination and the snapshot have a name in common


def rename_unfinished(listing: Listing) -> list[str]:
    """Give the checkpoints that were never finished a name that no trainer resumes from. Return the new paths."""
    renamed = []
    for path in sorted(listing.index.incomplete, reverse=True):
        entry, target = listing.get(path), path + NEVER_FINISHED
        if entry is None:
            continue
        while listing.get(target) is not None:
            target += NEVER_FINISHED
        if len(os.fsencode(target.rpartition("/")[2])) <= NAME_BYTES_MAX:
            for each in [entry, *listing.below(path)]:
                listing.put(each._replace(path=target + each.path[len(path) :]))
            listing.remove(path)
            renamed.append(target)
    return renamed


class Planner:
    """Plans the restore of a listing into `root`. `own` has the agent's directories, relative to `root`.

    With `keep_newer`, local files stay unless the snapshot has a later version. `checkpoints` are then the local ones:
    a whole checkpoint stays or is replaced as a unit, and a torn one is always replaced. If the run has moved on
    since it wrote this directory, `stale_ns` is the snapshot's time: older files that it lacks were deleted elsewhere.
    """

    def __init__(
        self,
        root: str,
        listing: Listing,
        own: Collection[str],
        keep_newer: bool,
        checkpoints: Collection[Found],
        stale_ns: int,
    ) -> None:
        self._root, self._listing, self._own, self._keep_newer = root, listing, own, keep_newer
        self._checkpoints = {found.path: found for found in checkpoints}
        self._stale_ns, self._plan = stale_ns, Plan()

    def plan(self) -> Plan:
        """Raises OSError."""
        stack: list[tuple[str, Scope, bool]] = [("", (), True)]
        if (top := self._checkpoints.get("")) is not None:
            if self._is_newer_checkpoint(top):
                return Plan(kept=["."], related=True)
            stack = [("", (), False)]
        while stack:
            folder, outer, may_keep = stack.pop()
            fd = os.open(os.path.join(self._root, folder), FOLDER_FLAGS)
            try:
                scope = scope_in(outer, folder, fd)
                below = self._compare(folder, fd, scope, may_keep and self._keep_newer)
            finally:
                os.close(fd)
            stack += [(path, scope, may_keep and path not in self._checkpoints) for path in below]
        return self._plan

    def _is_newer_checkpoint(self, found: Found) -> bool:
        """Whether a local checkpoint is whole and was saved after those that the snapshot has in its place.

        `cp` and `scp` give an old checkpoint a new time, so one with a lower number than the last save is not newer.
        """
        known = self._listing.index.checkpoints
        if ours := _NUMBERED.fullmatch(found.path):
            alike = (match for match in map(_NUMBERED.fullmatch, known) if match and match[1] == ours[1])
            last = max(alike, key=lambda match: (known[match[0]], int(match[2])), default=ours)
            if int(ours[2]) < int(last[2]):
                return False
        return found.whole and found.saved_ns > known.get(found.path, max(known.values(), default=0))

    def _compare(self, folder: str, fd: int, scope: Scope, may_keep: bool) -> list[str]:
        """Plan one directory that exists on both sides, and return the subdirectories that do."""
        plan, rows, names, below = self._plan, self._listing.folders[folder], set(os.listdir(fd)), []
        for name in sorted(rows.keys() - names):
            self._create(decode(joined(folder, name), rows[name]))
        sidecars = {name for name in names - rows.keys() if name.endswith(SIDECARS) and name.rpartition("-")[0] in rows}
        for name in sorted(names - sidecars):
            path, status = joined(folder, name), os.lstat(name, dir_fd=fd)
            entry, is_folder = decode(path, rows[name]) if name in rows else None, stat.S_ISDIR(status.st_mode)
            plan.related |= entry is not None
            logs = [name + suffix for suffix in SIDECARS if name + suffix in sidecars]
            sidecars.difference_update(logs)
            if path in self._own or (entry is None and self._is_left_alone(path, status, scope, fd)):
                continue
            if entry is not None and not is_folder and not logs and _is_same(entry, status, name, fd):
                plan.touched += [entry] * (entry.type == "f" and not _has_attributes(entry, status))
            elif may_keep and self._is_newer(path, status, [os.lstat(log, dir_fd=fd) for log in logs], entry):
                plan.kept.append(path)
            elif entry is None:
                plan.extra.append(path)
            elif is_folder and entry.type == "d":
                below.append(path)
                plan.touched.append(entry)
            else:
                plan.aside += [path, *(joined(folder, log) for log in logs)]
                self._create(entry)
        plan.aside += [joined(folder, name) for name in sorted(sidecars)]  # a stale WAL would corrupt the new database
        return below

    def _is_left_alone(self, path: str, status: os.stat_result, scope: Scope, fd: int) -> bool:
        """Whether no snapshot would contain a local path."""
        is_folder = stat.S_ISDIR(status.st_mode)
        if not (is_folder or stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):
            return True
        return any(each.startswith(f"{path}/") for each in self._own) or bool(exclusion(scope, path, is_folder, fd))

    def _is_newer(self, path: str, status: os.stat_result, logs: list[os.stat_result], entry: Entry | None) -> bool:
        if (found := self._checkpoints.get(path)) is not None:
            return self._is_newer_checkpoint(found)
        if stat.S_ISDIR(status.st_mode) and entry is not None and entry.type == "d":
            return False  # its contents decide
        if entry is None:
            return not self._stale_ns or _has_changed_since(f"{self._root}/{path}", self._stale_ns)
        return max(each.st_mtime_ns for each in (status, *logs)) > entry.mtime_ns

    def _create(self, entry: Entry) -> None:
        self._plan.moves.append(entry.path)
        self._plan.staged += [entry, *self._listing.below(entry.path)]


def _has_changed_since(path: str, time_ns: int) -> bool:
    """Whether a file, or anything in a directory, was written or moved there after a time."""
    status = os.lstat(path)
    tree = os.walk(path) if stat.S_ISDIR(status.st_mode) else ()
    inside = (os.lstat(f"{folder}/{name}") for folder, folders, files in tree for name in (*folders, *files))
    return status.st_ctime_ns > time_ns or any(each.st_ctime_ns > time_ns for each in inside)


def _has_attributes(entry: Entry, status: os.stat_result) -> bool:
    return (stat.S_IMODE(status.st_mode), status.st_mtime_ns) == (entry.mode, entry.mtime_ns)


def _is_same(entry: Entry, status: os.stat_result, name: str, folder_fd: int) -> bool:
    if stat.S_ISLNK(status.st_mode):
        return entry.type == "l" and os.readlink(name, dir_fd=folder_fd) == entry.text
    if entry.type != "f" or not stat.S_ISREG(status.st_mode) or status.st_size != entry.size:
        return False
    return stamp_of(status) == entry.stamp or is_copy_of(entry, name, folder_fd)


def is_copy_of(entry: Entry, path: str, folder_fd: int | None = None) -> bool:
    """Whether a regular file has an entry's content."""
    try:
        fd = os.open(path, FILE_FLAGS, dir_fd=folder_fd)
    except OSError:
        return False
    try:
        status = os.fstat(fd)
        return stat.S_ISREG(status.st_mode) and status.st_size == entry.size and has_content(fd, entry)
    except (OSError, FileChangingError):
        return False
    finally:
        os.close(fd)
