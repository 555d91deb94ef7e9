"""What the watcher tells of a file or a folder that it has found, and of itself."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass

from node.ingest.stability import FileIdentity


@dataclass(frozen=True, slots=True)
class Found:
    """A file to accept (or, with `snapshot`, a changed database to take a snapshot of). Made here, read by the agent.

    A database `at_rest` is nobody's work in progress, and its file is the whole of it: it may be accepted as it is.

    `live` says that it was written or came here while we watched; False means that it lay here when we first looked,
    so that it must never outrank what the cluster knows.
    """

    kind: str
    path: str  # below the root, with `/`
    device: int
    inode: int
    size_bytes: int
    mtime_ns: int
    mode: int  # the permission bits
    live: bool
    snapshot: bool = False
    at_rest: bool = False
    is_open: bool = False  # a program is writing it, and may do so for ever
    final: bool = False  # this copy of an open file may be the last before the machine is destroyed

    @property
    def identity(self) -> FileIdentity:
        return FileIdentity(self.device, self.inode, self.size_bytes, self.mtime_ns)


@dataclass(frozen=True, slots=True)
class WatcherFacts:
    """What `status` shows of the watcher."""

    notified: bool  # False: no inotify here, scans only
    limited: bool  # the kernel's limit of watches was reached
    folders_watched: int
    candidates: int  # files seen and not ready yet, most of them still being written
    scans: int
    scan_seconds: float  # of the last complete scan
    refused: int


@dataclass(frozen=True, slots=True)
class FolderFound:
    """A folder that is one artifact, and that something happened in. `live` as above."""

    path: str
    kind: str  # "": none takes it; it was put, and published here
    live: bool


def found_at(path: str, kind: str, status: os.stat_result, *, live: bool = True, is_open: bool = False) -> Found:
    """What is told of a file that looks so."""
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
