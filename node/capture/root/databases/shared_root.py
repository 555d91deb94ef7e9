"""Decides which host copies a database on a root that several hosts share.

SQLite cannot share a database between hosts. A live database is therefore opened only on the host where its program
runs (`node.sqlite.openers`) or on the configured `snapshot_host`. Otherwise its files are copied once they stop
changing, by the host that copied them last or else by the first host of the group.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from node.base.files.stability import log_identity
from node.capture.root.context import IngestContext
from node.sqlite.openers import opened_here
from node.sqlite.snapshot import SnapshotError
from protocol.clock import SCANNED_MAX, stamp_ms
from protocol.values import NodeId, Record
from storage.mounts import may_be_remote

UNCOPIED_SECONDS_MAX = 600.0  # a host that has not copied a change for this long may be dead


class RootHosts:
    """The hosts that see this node's root. Thread-safe."""

    def __init__(self, ingestor: IngestContext) -> None:
        self._ingestor = ingestor

    def members(self) -> tuple[NodeId, ...]:
        """Return the nodes that share this root, or only this node if the root is its own."""
        node = self._ingestor.node
        return self._ingestor.fleet().nfs_members(node) or (node,)

    def _snapshot_host(self) -> NodeId | None:
        """Return the configured `snapshot_host`, unless it does not share this root and so could not copy anything."""
        configured = self._ingestor.fleet().routing_for(self._ingestor.node).snapshot_host
        return configured if configured in self.members() else None

    def responsible_for(self, history: Sequence[Record]) -> NodeId:
        """Return the one host that copies a database which no local process has open. `history` is newest first.

        That is the configured host, or else the one that copied it last, or else the first of the group. All hosts of a
        root see the same file, and each would otherwise upload its own copy.
        """
        if configured := self._snapshot_host():
            return configured
        if history:
            return history[0].origin
        return self.members()[0]

    def is_shared(self, source: Path) -> bool:
        """Whether other hosts may see a database."""
        group = self._ingestor.fleet().nfs_members(self._ingestor.node)
        return bool(self._ingestor.blobstore.store.shared or group or may_be_remote(source))

    def may_open(self, source: Path) -> bool:
        """Whether this host may read a database while it is in use, which requires that no other host writes it.

        That holds on a local root. On a shared one it holds for the configured `snapshot_host` or, if there is none,
        for the host on which a process has the database open.
        """
        if not self.is_shared(source):
            return True
        configured = self._snapshot_host()
        if configured is not None:
            return configured == self._ingestor.node
        return opened_here(source)


def require_copied(source: Path, responsible: NodeId, history: Sequence[Record]) -> None:
    """Raise SnapshotError if the WAL has old changes that the responsible host has not copied.

    That host may be dead, and then nobody else would report the unsaved changes. The main file's mtime proves nothing,
    because closing a database changes it. `history` is newest first.
    """
    wal = log_identity(str(source))
    if wal is None or time.time() - wal.mtime_ns / 1e9 < UNCOPIED_SECONDS_MAX:
        return
    newest_hlc = history[0].hlc if history else SCANNED_MAX
    if newest_hlc < SCANNED_MAX:
        return  # the version of a pre-existing file has no timestamp to compare with
    if stamp_ms(newest_hlc) < wal.mtime_ns // 1_000_000:
        raise SnapshotError(
            f"{source} has changes that the responsible host {responsible} has not copied; start the agent there, "
            "or, if that host is lost, set snapshot_host to another one in the hosts file"
        )
