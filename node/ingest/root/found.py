"""The values that the watcher reports: files, checkpoint directories and its own statistics."""

import os
import stat
from dataclasses import dataclass

from node.base.files.stability import FileIdentity


@dataclass(frozen=True, slots=True)
class Found:
    """A file to ingest or, with `snapshot`, a changed database.

    A database is `at_rest` if it has no writer and no WAL or journal, so it can be ingested as a plain file. `live` is
    True if the file appeared while the agent was watching, and False for a pre-existing file, which must never outrank
    the cluster's versions.
    """

    kind: str
    path: str  # relative to the root
    device: int
    inode: int
    size_bytes: int
    mtime_ns: int
    mode: int  # the permission bits
    live: bool
    snapshot: bool = False
    at_rest: bool = False
    is_open: bool = False  # a program has it open for writing, possibly forever
    final: bool = False  # this copy of an open file may be the last before the machine is destroyed

    @property
    def identity(self) -> FileIdentity:
        return FileIdentity(self.device, self.inode, self.size_bytes, self.mtime_ns)


@dataclass(frozen=True, slots=True)
class WatcherFacts:
    """The watcher's statistics, shown by `spore status`."""

    notified: bool  # False if inotify is unavailable and only scans find files
    limited: bool  # the kernel's inotify watch limit was reached
    folders_watched: int
    candidates: int  # files that are not ready yet, mostly because they are still being written
    scans: int
    scan_seconds: float  # the duration of the last complete scan
    refused: int


@dataclass(frozen=True, slots=True)
class FolderFound:
    """A checkpoint directory that may have changed. `live` is False if it existed before the agent began watching."""

    path: str
    kind: str  # empty if no kind matches, as for a replica of a directory that was put
    live: bool


def found_at(path: str, kind: str, status: os.stat_result, *, live: bool = True, is_open: bool = False) -> Found:
    return Found(
        kind=kind,
        path=path,
        device=status.st_dev,
        inode=status.st_ino,
        size_bytes=status.st_size,
        mtime_ns=status.st_mtime_ns,
        mode=stat.S_IMODE(status.st_mode),
        live=live,
        is_open=is_open,
    )
