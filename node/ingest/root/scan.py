"""The watcher's blocking I/O: lists directories and examines candidate files. Paths are relative to the root.

Symlinks are followed only to regular files below the same root, which excludes loops and other users' files.
"""

import errno
import os
import stat
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import islice

from node.base.files.stability import FileIdentity, has_log, log_identity, probe_file
from node.base.host.accounts import permission_denied
from node.ingest.root.checkpoints.matcher import CheckpointMatcher
from node.ingest.root.patterns import KindPatterns, reserved
from node.ingest.root.unmatched import Count, database_beside
from node.sqlite.revalidation import revalidate, revalidate_tree
from node.sqlite.snapshot import try_exclusive_use
from protocol.errors import Code, Reason, code_of, reason_of
from protocol.names import NAME_BYTES_MAX, PEERS_FOLDER, InvalidNameError, check_path
from storage.blobstore.leases import OpenState
from storage.portable.sqlite_files import database_of

BATCH_ENTRIES = 512  # per call to a thread: a few milliseconds there, and about one on the event loop


@dataclass(frozen=True, slots=True)
class FileSeen:
    """A file that matches a kind. `logged` means that it has a WAL, which may contain newer data."""

    path: str
    kind: str
    status: os.stat_result
    logged: bool = False
    is_link: bool = False


@dataclass(frozen=True, slots=True)
class FolderSeen:
    """A directory that may contain matching files."""

    path: str


@dataclass(frozen=True, slots=True)
class CheckpointSeen:
    """A directory that is ingested as one artifact."""

    path: str
    status: os.stat_result


@dataclass(frozen=True, slots=True)
class FolderUnread:
    """A directory that could not be listed. Its files are unknown, and must not be treated as deleted."""

    path: str
    why: Reason


@dataclass(frozen=True, slots=True)
class Refused:
    """A matching path that cannot become an artifact."""

    path: str
    why: Reason


StatsAt = Callable[[Sequence[str]], Collection[tuple[str, int, int, int]]]  # recorded path, inode, size and mtime
IsAssembled = Callable[[str, os.stat_result], bool]
Entry = FileSeen | FolderSeen | CheckpointSeen | FolderUnread | Refused


@dataclass(frozen=True, slots=True)
class State:
    """A file's stat and writer. For a database: its WAL's stat, and `at_rest` if it has no writer, WAL or journal."""

    status: os.stat_result
    writer: OpenState
    database: bool = False
    log_identity: FileIdentity | None = None
    at_rest: bool = False
    is_replica: bool = False  # an agent updates it in place, and no user has edited it
    is_left_to_writer: bool = False  # another member of the group has it open, and copies it if it is a log

    @property
    def is_open_file(self) -> bool:
        """Whether a program is writing it, and it is no database."""
        return self.writer is OpenState.PRESENT and not self.database


@dataclass(frozen=True, slots=True)
class InCheckpoint:
    """The examined file is inside a checkpoint directory, which is ingested as a whole."""

    folder: str
    status: os.stat_result


@dataclass(frozen=True, slots=True)
class Gone:
    """The path no longer exists."""


Examined = State | Gone | Refused | InCheckpoint


def read_folder(
    root: str, folder: str, patterns: KindPatterns, count: Count, matcher: CheckpointMatcher
) -> Generator[Entry]:
    """Yield a directory's entries that match a kind or may contain matches, and count the rest, if it exists."""
    try:
        known = count.begin(folder)
        if known.unchanged:
            yield from (folder_seen(root, below, matcher) for below in known.below)
            if not known.again:
                return
        with os.scandir(os.path.join(root, folder)) as listing:
            for entry in listing:
                if known.unchanged and entry.name not in known.again:
                    continue
                found = tuple(_classified(root, folder, entry, patterns, matcher))
                yield from found
                if entry.is_symlink() and not any(isinstance(each, FileSeen) for each in found):
                    known.links.add(os.path.join(folder, entry.name))
                match found:
                    case ():
                        count.count_unmatched(known, entry)
                    case (FolderSeen(path) | CheckpointSeen(path),):
                        known.below[path] = None
                    case _:
                        known.take(entry.name)
        known.end()
    except (FileNotFoundError, NotADirectoryError) as error:
        if not folder:  # a missing root must not look like an empty one
            why = f"the root {root!r} cannot be listed ({error.strerror}); is it mounted?"
            yield FolderUnread(folder, Reason(Code.STORE_UNAVAILABLE, why))
    except OSError as error:
        why = f"folder {folder[:80]!r} cannot be listed ({error.strerror}); nothing below it is protected"
        yield FolderUnread(folder, Reason(code_of(error), why))


def revalidated(root: str, folder: str, entries: Generator[Entry]) -> Generator[Entry]:
    """Yield the entries of `read_folder` as the file server has them. The cache may lack another host's writes."""
    revalidate(os.path.join(root, folder))
    with closing(entries):
        for entry in entries:
            if isinstance(entry, CheckpointSeen):
                revalidate_tree(os.path.join(root, entry.path))
            yield _with_fresh_status(root, entry) if isinstance(entry, FileSeen) else entry


def _with_fresh_status(root: str, seen: FileSeen) -> FileSeen:
    full = os.path.join(root, seen.path)
    revalidate(full)
    with suppress(OSError):
        return replace(seen, status=os.stat(full))
    return seen


def subfolders(root: str, folder: str) -> list[str]:
    with suppress(OSError), os.scandir(os.path.join(root, folder)) as entries:
        return [os.path.join(folder, entry.name) for entry in entries if entry.is_dir(follow_symlinks=False)]
    return []


def folder_seen(root: str, path: str, matcher: CheckpointMatcher) -> FolderSeen | CheckpointSeen:
    """Classify a directory as a checkpoint or as one to scan."""
    if path and matcher.at(path):
        outermost = (matcher.find(path) or path) if matcher.may_join_checkpoint(path) else path
        with suppress(OSError):
            return CheckpointSeen(outermost, os.stat(os.path.join(root, outermost)))
    return FolderSeen(path)


def examine(root: str, path: str, checkpoint: str | None = None) -> Examined:
    """Return a file's type and whether it has a writer. `checkpoint` is the directory artifact around it."""
    try:
        if checkpoint is not None:
            return InCheckpoint(checkpoint, os.stat(os.path.join(root, checkpoint)))
        found = _regular_target(root, path)
        if isinstance(found, Refused):
            return Gone() if _links_to_watched_folder(root, os.path.join(root, path)) else found
        target, status = found
        with try_exclusive_use(status) as free:
            if not free:  # a snapshot is running, so it is a database
                return State(os.stat(target), OpenState.UNKNOWN, True, log_identity(target))
            status, writer, database = probe_file(target)
        if not database:
            return State(status, writer)
        at_rest = writer is OpenState.NONE and not has_log(target)
        return State(status, writer, True, log_identity(target), at_rest)
    except FileNotFoundError, NotADirectoryError:
        return Gone()
    except OSError as error:
        return _unreadable(path, error)


def next_batch(entries: Iterator[Entry], stats_at: StatsAt) -> tuple[list[Entry], set[str]]:
    """Return the next batch of directory entries, and the paths whose stat equals the one in the manifest.

    One manifest query for the batch replaces one per file on the event loop.
    """
    batch = list(islice(entries, BATCH_ENTRIES))
    files = [entry for entry in batch if isinstance(entry, FileSeen) and not entry.logged]
    recorded = stats_at([file.path for file in files]) if files else ()
    stats = ((file.path, file.status.st_ino, file.status.st_size, file.status.st_mtime_ns) for file in files)
    return batch, {each[0] for each in stats if each in recorded}


def examine_all(
    root: str, paths: Sequence[str], matcher: CheckpointMatcher, is_assembled: IsAssembled
) -> list[Examined]:
    """Examine a batch of candidates, matching each directory against the frameworks only once."""
    folders = {path.rpartition("/")[0]: path for path in paths}
    around = {folder: matcher.find(path) for folder, path in folders.items() if matcher.may_hold(folder)}
    states: list[Examined] = []
    for path in paths:
        checkpoint = around.get(path.rpartition("/")[0])
        is_ignored = checkpoint is None and _links_to_replica(root, path, matcher, is_assembled)
        states.append(Gone() if is_ignored else examine(root, path, checkpoint))
    return states


def _links_to_replica(
    root: str, path: str, matcher: CheckpointMatcher, is_assembled: IsAssembled = lambda path, status: False
) -> bool:
    """Return whether a path is a symlink into a directory of replicas, or to an assembled replica.

    The core recognizes a symlink to any other replica by its content.
    """
    full = os.path.join(root, path)
    if not os.path.islink(full):
        return False
    target = os.path.relpath(os.path.realpath(full), root)
    try:
        return target.startswith((f"{PEERS_FOLDER}/", *matcher.replica_folders)) or is_assembled(target, os.stat(full))
    except OSError:
        return False


def _classified(
    root: str, folder: str, entry: os.DirEntry[str], patterns: KindPatterns, matcher: CheckpointMatcher
) -> Iterator[Entry]:
    path = f"{folder}/{entry.name}" if folder else entry.name
    is_link = entry.is_symlink()
    if entry.is_dir(follow_symlinks=False):
        if patterns.may_hold(path) or matcher.may_hold(path) or matcher.at(path):
            yield _named(path, folder_seen(root, path, matcher))
        elif patterns.kind_of(path) is not None:
            yield _unsupported(path, "is a folder but its pattern matches files; end the pattern in /**")
    elif is_link and (_links_to_watched_folder(root, entry.path) or _links_to_replica(root, path, matcher)):
        return
    elif is_link and os.path.isdir(entry.path) and patterns.may_hold(path):
        yield _unsupported(path, "is a link to a folder and is not followed; watch the folder itself")
    elif base := database_beside(root, path):
        yield from _logged(root, path, base, patterns)
    elif (kind := patterns.kind_of(path)) is not None:
        yield from _matching(root, path, kind, entry)


def _logged(root: str, path: str, base: str, patterns: KindPatterns) -> Iterator[Entry]:
    """Yield the database that a non-empty WAL belongs to. Other sidecars are ignored."""
    kind = patterns.kind_of(base) if path.endswith("-wal") else None
    database = os.path.join(root, base)
    if kind is not None and log_identity(database) is not None:
        with suppress(OSError):
            yield _named(base, FileSeen(base, kind, os.stat(database), logged=True))


def _links_to_watched_folder(root: str, full: str) -> bool:
    """Return whether a path is a symlink such as `latest`, whose target directory is scanned separately."""
    return os.path.islink(full) and os.path.isdir(full) and _is_watched(root, os.path.realpath(full))


def _matching(root: str, path: str, kind: str, entry: os.DirEntry[str]) -> Iterator[Entry]:
    if database_of(path):
        yield _unsupported(path, "is named like a SQLite sidecar file, which is never replicated; rename it")
        return
    try:
        if entry.is_file(follow_symlinks=False):  # the usual case, with one system call
            yield _named(path, FileSeen(path, kind, entry.stat(follow_symlinks=False)))
            return
        target = _regular_target(root, path)
        yield target if isinstance(target, Refused) else _named(path, FileSeen(path, kind, target[1], is_link=True))
    except FileNotFoundError:
        return
    except OSError as error:
        yield _unreadable(path, error)


def _named(path: str, seen: FileSeen | FolderSeen | CheckpointSeen) -> Entry:
    if path.isascii() and path.isprintable() and len(path) <= NAME_BYTES_MAX:
        return seen  # a listed name can have no other fault, and the full check is slower than the stat
    try:
        check_path(path)
    except InvalidNameError as refusal:
        return Refused(path, reason_of(refusal))
    return seen


def _regular_target(root: str, path: str) -> tuple[str, os.stat_result] | Refused:
    """Return the absolute path and stat of a file or its symlink target. Raises OSError, also for a dangling link."""
    full = os.path.join(root, path)
    status = os.lstat(full)
    if stat.S_ISLNK(status.st_mode):
        full = os.path.realpath(full)
        if not _is_watched(root, full):
            return _unsupported(path, "is a link to a file outside the watched root; copy the file instead")
        status = os.lstat(full)
    if not stat.S_ISREG(status.st_mode):
        return _unsupported(path, "is not a regular file; only regular files are replicated")
    return full, status


def _is_watched(root: str, target: str) -> bool:
    """Return whether a resolved absolute path is among the user's files below the root."""
    inside = os.path.relpath(target, root)
    return not (f"{inside}/".startswith("../") or reserved(inside))


def _unsupported(path: str, why: str) -> Refused:
    return Refused(path, Reason(Code.UNSUPPORTED_FILE, f"{path[:80]!r} {why}"))


def _unreadable(path: str, error: OSError) -> Refused:
    advice = "the next scan retries it"
    if error.errno in (errno.EACCES, errno.EPERM):
        return Refused(path, Reason(Code.PERMISSION_DENIED, f"{path[:80]!r} {permission_denied()}"))
    if error.errno in (errno.EMFILE, errno.ENFILE):
        advice = "raise the limit of open files"
    return Refused(path, Reason(code_of(error), f"{path[:80]!r} cannot be read ({error.strerror}); {advice}"))
