"""Compares a snapshot with the destination, and lists what a restore has to do. It changes nothing.

The comparison descends only into real directories, so no symlink in the destination redirects a later step.
"""

import os
import stat
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field

from node.base.files.exclusions import IGNORE_FILE, Scope, exclusion, scope_in
from node.base.files.paths import name_of
from node.capture.watch.content import has_content
from node.commands.restore.local import LocalData
from node.commands.restore.misjudged_shards import unmark_finished
from node.saves.checkpoints import NEVER_FINISHED
from node.saves.names import is_log
from protocol.runs.local_files import Choice
from storage.errors import FileChangingError
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS, FOLDER_FLAGS
from storage.portable.sqlite_files import SIDECARS
from storage.snapshots.entries import NAME_BYTES_MAX, Entry, decode
from storage.snapshots.listing import Listing, joined
from storage.snapshots.stamps import stamp_of

IsCurrent = Callable[[Entry, os.stat_result], bool]  # whether a file is known to equal an entry without being read


@dataclass(slots=True)
class Plan:
    """The steps of a restore. Paths are relative to the destination."""

    staged: list[Entry] = field(default_factory=list)  # to create in staging, each directory before its contents
    moves: list[str] = field(default_factory=list)  # the topmost of those, to rename into place
    aside: list[str] = field(default_factory=list)  # local data that is in the way
    extra: list[str] = field(default_factory=list)  # local data that the snapshot does not have
    touched: list[Entry] = field(default_factory=list)  # already there, but their mode or time may differ
    kept: list[str] = field(default_factory=list)  # local data that stays although it differs from the snapshot
    backdated: list[str] = field(default_factory=list)  # kept checkpoints that must look older than the snapshot's
    aliases: dict[str, str] = field(default_factory=dict)  # the files that are staged under other paths
    related: bool = False  # the destination and the snapshot have a name in common


def rename_unfinished(listing: Listing) -> list[str]:
    """Give the checkpoints that were never finished a name that no trainer resumes from. Return the new paths."""
    unmark_finished(listing)
    renamed = []
    for path in sorted(listing.index.incomplete, reverse=True):
        entry = listing.get(path)
        if entry is None:
            continue
        target = path + NEVER_FINISHED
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

    With `local`, that decides which local data stays. A checkpoint then stays or is replaced as a unit.
    """

    def __init__(
        self, root: str, listing: Listing, own: Collection[str], is_current: IsCurrent, local: LocalData | None = None
    ) -> None:
        self._is_current = is_current
        self._root, self._listing, self._own, self._local = root, listing, own, local
        self._checkpoints = local.checkpoints if local else {}
        self._plan = Plan()

    def plan(self) -> Plan:
        """Raises OSError."""
        stack: list[tuple[str, Scope, bool]] = [("", (), True)]
        if self._local is not None and "" in self._checkpoints:
            if self._local.choose("") is Choice.KEEP:
                return Plan(kept=["."], related=True)
            stack = [("", (), False)]
        while stack:
            folder, outer, may_keep = stack.pop()
            with open_descriptor(os.path.join(self._root, folder), FOLDER_FLAGS) as fd:
                scope = scope_in(outer, folder, fd)
                below = self._compare(folder, fd, scope, may_keep)
            stack += [(path, scope, may_keep and path not in self._checkpoints) for path in below]
        return self._plan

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
            if entry is not None and not is_folder and not logs and self._is_same(entry, status, name, fd):
                plan.touched += [entry] * (entry.type == "f" and not _has_attributes(entry, status))
            elif (may_keep or is_log(path)) and self._keeps(path, is_folder, [joined(folder, n) for n in logs], entry):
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

    def _is_same(self, entry: Entry, status: os.stat_result, name: str, fd: int) -> bool:
        return self._is_current(entry, status) or is_same(entry, status, name, fd)

    def _is_left_alone(self, path: str, status: os.stat_result, scope: Scope, fd: int) -> bool:
        """Whether no snapshot would contain a local path."""
        is_folder = stat.S_ISDIR(status.st_mode)
        if not (is_folder or stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):
            return True
        return any(each.startswith(f"{path}/") for each in self._own) or bool(exclusion(scope, path, is_folder, fd))

    def _keeps(self, path: str, is_folder: bool, sidecars: list[str], entry: Entry | None) -> bool:
        """Whether local data stays. For a directory that does, this also plans the checkpoints in it."""
        if self._local is None:
            return False
        if is_folder and entry is not None and entry.type == "d" and path not in self._checkpoints:
            return False  # its contents decide
        is_ignore_file = name_of(path) == IGNORE_FILE and not is_folder
        if is_ignore_file and entry is not None and os.lstat(f"{self._root}/{path}").st_mtime_ns > entry.mtime_ns:
            return True  # the stored rules may lack a secret that the user has listed since, or may not be UTF-8
        choice = self._local.choose(path, sidecars)
        if choice is Choice.KEEP_AS_OLDER:
            self._plan.backdated.append(path)
        elif choice is Choice.KEEP and is_folder:
            for inner in self._local.checkpoints_below(path):
                if not self._keeps(inner, False, [], None):
                    self._plan.extra.append(inner)
        return choice is not Choice.SET_ASIDE

    def _create(self, entry: Entry) -> None:
        self._plan.moves.append(entry.path)
        self._plan.staged += [entry, *self._listing.below(entry.path)]


def _has_attributes(entry: Entry, status: os.stat_result) -> bool:
    return (stat.S_IMODE(status.st_mode), status.st_mtime_ns) == (entry.mode, entry.mtime_ns)


def is_same(entry: Entry, status: os.stat_result, name: str, folder_fd: int | None = None) -> bool:
    """Whether a local file or symlink equals an entry."""
    if stat.S_ISLNK(status.st_mode):
        return entry.type == "l" and os.readlink(name, dir_fd=folder_fd) == entry.text
    if entry.type != "f" or not stat.S_ISREG(status.st_mode) or status.st_size != entry.size:
        return False
    return stamp_of(status) == entry.stamp or is_copy_of(entry, name, folder_fd)


def is_copy_of(entry: Entry, path: str, folder_fd: int | None = None) -> bool:
    """Whether a regular file has an entry's content."""

    def is_copy(fd: int) -> bool:
        status = os.fstat(fd)
        return stat.S_ISREG(status.st_mode) and status.st_size == entry.size and has_content(fd, entry)

    return file_passes(path, is_copy, folder_fd)


def file_passes(path: str, test: Callable[[int], bool], folder_fd: int | None = None) -> bool:
    """Apply a test to a file's descriptor. An unreadable or short file fails it."""
    with suppress(OSError, FileChangingError), open_descriptor(path, FILE_FLAGS, dir_fd=folder_fd) as fd:
        return test(fd)
    return False
