"""Decides whether this host may read a database that other hosts can see, while that database is in use.

A WAL's index is shared memory, and a client of a network file system delays its writes and caches its reads. Only the
host that writes a database can therefore follow it. The evidence is inotify, which reports the writes of this host and
never those of another (inotify(7), "Limitations and caveats"). Any other host copies the files while they are idle.
"""

import math
import os
import time
from pathlib import Path

from node.ingest.root.context import IngestContext
from node.ingest.root.inotify import Change, FileEvent
from node.sqlite.openers import opened_here
from protocol.values import NodeId
from storage.mounts import may_be_remote

WRITER_SECONDS = 10.0  # a host counts as a database's writer for so long after its last write
WRITES_MAX = 10_000  # remembered files; the least recently written one is forgotten


class LocalWriters:
    """Remembers which files of the root the programs of this host have written. The questions block."""

    def __init__(self, ingestor: IngestContext) -> None:
        self._ingestor = ingestor
        self._root = os.path.realpath(ingestor.root)
        self._written_at: dict[str, float] = {}  # by path, on the monotonic clock

    def on_event(self, event: FileEvent) -> None:
        if event.change is not Change.MODIFIED:
            return
        path = event.path.removesuffix("-wal")
        self._written_at[path] = time.monotonic()
        if len(self._written_at) > WRITES_MAX:
            del self._written_at[min(self._written_at, key=self._written_at.__getitem__)]

    def snapshot_host(self) -> NodeId | None:
        """Return the configured `snapshot_host`, unless it does not share this root and so could not copy anything."""
        configured = self._ingestor.fleet().routing_for(self._ingestor.node).snapshot_host
        return configured if configured in self._ingestor.group.members() else None

    def is_shared(self, source: Path) -> bool:
        """Whether other hosts may see a database."""
        return self._ingestor.blobstore.store.shared or self._ingestor.group.exists or may_be_remote(source)

    def is_written_here(self, source: Path, seconds: float = WRITER_SECONDS) -> bool:
        """Whether a program on this host has just written a database. `source` has no symlinks.

        An open descriptor may be a reader's. In a group, it therefore counts only where inotify is unavailable.
        """
        path = os.path.relpath(source, self._root)
        if time.monotonic() - self._written_at.get(path, -math.inf) < seconds:
            return True
        watcher = self._ingestor.watcher
        is_watched = watcher is not None and watcher.is_watched(os.path.dirname(path))
        return not (is_watched and self._ingestor.group.exists) and opened_here(source)

    def is_declared_writer(self, known_writer: NodeId) -> bool:
        """Whether this is the `snapshot_host`, and no other member has seen its own programs write a database."""
        return self.snapshot_host() == self._ingestor.node and known_writer in ("", self._ingestor.node)

    def may_open(self, source: Path, known_writer: NodeId) -> bool:
        """Whether this host may read a database while it is in use, which requires that no other host writes it."""
        return not self.is_shared(source) or self.is_declared_writer(known_writer) or self.is_written_here(source)
