"""Look at the disk for the watcher: the entries of one folder, and the state of one candidate file.

Everything here blocks and therefore runs in the watcher's threads; nothing here remembers anything. Paths are relative
to the root, with `/`. A symlink is followed only to a regular file below the same root, and a symlinked folder never,
so that neither loops nor other people's files come in.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from node.ingest.checkpoints.matcher import Units
from node.ingest.patterns import KindPatterns, reserved, sidecar_base
from node.ingest.sqlite.snapshot import untouched
from node.ingest.stability import FileIdentity, has_log, log_identity, look
from node.ingest.unmatched import Count
from protocol.errors import Code, Reason, code_of, reason_of
from protocol.names import NAME_BYTES_MAX, InvalidNameError, check_path
from storage.blobstore.leases import OpenState

BATCH_ENTRIES = 512  # looked at per hop to a thread: some milliseconds there, about one on the loop


@dataclass(frozen=True, slots=True)
class FileSeen:
    """A file that matches a kind, as a folder listing shows it. `logged`: it has a write-ahead log, which may hold more
    than it does."""

    path: str
    kind: str
    status: os.stat_result
    logged: bool = False


@dataclass(frozen=True, slots=True)
class FolderSeen:
    """A folder that may hold such files."""

    path: str


@dataclass(frozen=True, slots=True)
class UnitSeen:
    """A folder that is one artifact: nothing in it is one by itself."""

    path: str
    status: os.stat_result


@dataclass(frozen=True, slots=True)
class FolderUnread:
    """A folder whose files could not be listed now: what lies below it is unknown, not gone."""

    path: str
    why: Reason


@dataclass(frozen=True, slots=True)
class Refused:
    """Something that matches and cannot be an artifact, with the sentence that says why."""

    path: str
    why: Reason


StatsAt = Callable[[Sequence[str]], Collection[tuple[str, int, int, int]]]  # recorded path, inode, size and mtime
Entry = FileSeen | FolderSeen | UnitSeen | FolderUnread | Refused


@dataclass(frozen=True, slots=True)
class State:
    """One candidate at one moment.

    Of an SQLite database, whose stability nobody waits for, `log_identity` is the write-ahead log while it holds
    anything. `at_rest`: nobody has it open for writing, and the file is the whole of it.
    """

    status: os.stat_result
    writer: OpenState
    database: bool = False
    log_identity: FileIdentity | None = None
    at_rest: bool = False


@dataclass(frozen=True, slots=True)
class InUnit:
    """The candidate lies in a folder that is one artifact."""

    folder: str
    status: os.stat_result


@dataclass(frozen=True, slots=True)
class Gone:
    """There is nothing under the path any more."""


def read_folder(
    root: str, folder: str, patterns: KindPatterns, count: Count, units: Units
) -> Generator[Entry, None, None]:
    """The entries of one folder that concern us; others are counted. One that vanishes meanwhile yields no more."""
    try:
        known = count.begin(folder)
        if known.unchanged:
            yield from (folder_seen(root, below, units) for below in known.below)
            if not known.again:
                return
        with os.scandir(os.path.join(root, folder)) as listing:
            for entry in listing:
                if known.unchanged and entry.name not in known.again:
                    continue
                found = tuple(_classified(root, folder, entry, patterns, units))
                yield from found
                match found:
                    case ():
                        count.passed_over(known, entry)
                    case (FolderSeen(path) | UnitSeen(path),):
                        known.below[path] = None
                    case _:
                        known.take(entry.name)
        known.end()
    except (FileNotFoundError, NotADirectoryError) as error:
        if not folder:  # a root that is away is not an empty root
            why = f"the root {root!r} cannot be listed ({error.strerror}); is it mounted?"
            yield FolderUnread(folder, Reason(Code.STORE_UNAVAILABLE, why))
    except OSError as error:
        why = f"folder {folder[:80]!r} cannot be listed ({error.strerror}); nothing below it is protected"
        yield FolderUnread(folder, Reason(code_of(error), why))


def folder_seen(root: str, path: str, units: Units) -> FolderSeen | UnitSeen:
    """A folder to be read, or one that is an artifact itself."""
    if path and units.at(path):
        with suppress(OSError):
            return UnitSeen(path, os.stat(os.path.join(root, path)))
    return FolderSeen(path)


def examine(root: str, path: str, unit: str | None = None) -> State | Gone | Refused | InUnit:
    """One candidate file now: what it is, and whether somebody still writes it. `unit`: the folder around it that is
    one artifact."""
    try:
        if unit is not None:
            return InUnit(unit, os.stat(os.path.join(root, unit)))
        target = _regular_target(root, path)
        if isinstance(target, Refused):
            return target
        with untouched(os.stat(target)) as free:
            if not free:  # only a database is ever copied in this way
                return State(os.stat(target), OpenState.UNKNOWN, True, log_identity(target))
            status, writer, database = look(target)
        if not database:
            return State(status, writer)
        at_rest = writer is OpenState.NONE and not has_log(target)
        return State(status, writer, True, log_identity(target), at_rest)
    except (FileNotFoundError, NotADirectoryError):
        return Gone()
    except OSError as error:
        return _unreadable(path, error)


def next_batch(entries: Iterator[Entry], stats_at: StatsAt) -> tuple[list[Entry], set[str]]:
    """As many entries as one hop to a thread reads, and the paths of those files among them that are unchanged since
    they were recorded. One look-up for the batch replaces one per file on the event loop."""
    batch = list(islice(entries, BATCH_ENTRIES))
    files = [entry for entry in batch if isinstance(entry, FileSeen) and not entry.logged]
    recorded = stats_at([file.path for file in files]) if files else ()
    stats = ((file.path, file.status.st_ino, file.status.st_size, file.status.st_mtime_ns) for file in files)
    return batch, {each[0] for each in stats if each in recorded}


def examine_all(root: str, paths: Sequence[str], units: Units) -> list[State | Gone | Refused | InUnit]:
    """Files of one folder come together: its writer is looked for once."""
    folders = {path.rpartition("/")[0]: path for path in paths}
    around = {folder: units.find(path) for folder, path in folders.items() if units.may_hold(folder)}
    return [examine(root, path, around.get(path.rpartition("/")[0])) for path in paths]


def _classified(
    root: str, folder: str, entry: os.DirEntry[str], patterns: KindPatterns, units: Units
) -> Iterator[Entry]:
    path = f"{folder}/{entry.name}" if folder else entry.name
    if entry.is_dir(follow_symlinks=False):
        if patterns.may_hold(path) or units.may_hold(path) or units.at(path):
            yield _named(path, folder_seen(root, path, units))
        elif patterns.kind_of(path) is not None:
            yield _unsupported(path, "is a folder and its pattern asks for a file; end the pattern in /**")
    elif _links_to_folder(entry) and patterns.may_hold(path):
        if not _is_watched(root, os.path.realpath(entry.path)):  # such as `latest`: its target is checked by itself
            yield _unsupported(path, "is a link to a folder and is not followed; watch the folder itself")
    elif (base := sidecar_base(path)) is not None and os.path.isfile(os.path.join(root, base)):
        yield from _logged(root, path, base, patterns)
    elif (kind := patterns.kind_of(path)) is not None:
        yield from _matching(root, path, kind, entry)


def _logged(root: str, path: str, base: str, patterns: KindPatterns) -> Iterator[Entry]:
    """A database is looked at again for what its log holds. The other files beside it say nothing."""
    kind = patterns.kind_of(base) if path.endswith("-wal") else None
    if kind is not None and log_identity(os.path.join(root, base)) is not None:
        with suppress(OSError):
            yield _named(base, FileSeen(base, kind, os.stat(os.path.join(root, base)), logged=True))


def _links_to_folder(entry: os.DirEntry[str]) -> bool:
    try:
        return entry.is_symlink() and entry.is_dir()
    except OSError:
        return False  # a link in a circle leads nowhere


def _matching(root: str, path: str, kind: str, entry: os.DirEntry[str]) -> Iterator[Entry]:
    if sidecar_base(path) is not None:
        yield _unsupported(path, "is named like a SQLite sidecar file, which is never replicated; rename it")
        return
    try:
        if entry.is_file(follow_symlinks=False):  # the usual case, with one system call
            yield _named(path, FileSeen(path, kind, entry.stat(follow_symlinks=False)))
            return
        target = _regular_target(root, path)
        yield target if isinstance(target, Refused) else _named(path, FileSeen(path, kind, os.stat(target)))
    except FileNotFoundError:
        return
    except OSError as error:
        yield _unreadable(path, error)


def _named(path: str, seen: FileSeen | FolderSeen | UnitSeen) -> Entry:
    if path.isascii() and path.isprintable() and len(path) <= NAME_BYTES_MAX:
        return seen  # what a folder listing gives has no other faults; the full check takes longer than the stat
    try:
        check_path(path)
    except InvalidNameError as refusal:
        return Refused(path, reason_of(refusal))
    return seen


def _regular_target(root: str, path: str) -> str | Refused:
    """The absolute path to open: the file itself, or what a link below the root names below the root.

    Raises OSError when there is nothing; a dangling link counts as nothing.
    """
    full = os.path.join(root, path)
    status = os.lstat(full)
    if stat.S_ISLNK(status.st_mode):
        full = os.path.realpath(full)
        if not _is_watched(root, full):
            return _unsupported(path, "is a link to a file outside the watched root; copy the file instead")
        status = os.lstat(full)
    if not stat.S_ISREG(status.st_mode):
        return _unsupported(path, "is not a regular file; only regular files are kept")
    return full


def _is_watched(root: str, target: str) -> bool:
    """Whether a resolved absolute path is among the user's files below the root."""
    inside = os.path.relpath(target, root)
    return not (inside == ".." or inside.startswith("../") or reserved(inside))


def _unsupported(path: str, why: str) -> Refused:
    return Refused(path, Reason(Code.UNSUPPORTED_FILE, f"{path[:80]!r} {why}"))


def _unreadable(path: str, error: OSError) -> Refused:
    advice = "the next scan retries it"
    if error.errno in (errno.EACCES, errno.EPERM):
        advice = "give the agent's user read permission"
    elif error.errno in (errno.EMFILE, errno.ENFILE):
        advice = "raise the limit of open files"
    return Refused(path, Reason(code_of(error), f"{path[:80]!r} cannot be read ({error.strerror}); {advice}"))
