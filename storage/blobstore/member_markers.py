"""Marker files in `.spore/members/`, by which nodes discover that they share a root.

A marker is named after its node, contains the nonce of the node's current run in hex, and is replaced atomically. Each
check reopens it, which makes an NFS client ask the server once its directory cache has expired.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path

from protocol.names import NODE_PATTERN
from protocol.values import NodeId
from storage.blobstore.safe_paths import ensure_folder, remove_if_there
from storage.blobstore.store import Store
from storage.errors import sentences
from storage.files import FileLayer

NONCE_BYTES_MAX = 64
MARK_SECONDS_MAX = 30 * 86_400  # a node that has not started for this long no longer counts as sharing the root


@dataclass(frozen=True, slots=True)
class MemberMarks:
    """The markers of one store."""

    store: Store
    files: FileLayer

    @property
    def folder(self) -> Path:
        return self.store.own / "members"

    def write(self, nonce: bytes) -> None:
        """Write this node's marker. Raises StoreError."""
        with sentences("write our mark into the root"):
            ensure_folder(self.files, self.folder)
            temp_file = self.folder / f"{self.store.node}.new"
            remove_if_there(self.files, temp_file)
            fd = self.files.open(temp_file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
            try:
                self.files.write(fd, nonce.hex().encode())
                self.files.fsync(fd)
            finally:
                self.files.close(fd)
            self.files.rename(temp_file, self.folder / self.store.node)
            self.files.fsync_dir(self.folder)

    def shows(self, node: NodeId, nonce: bytes) -> bool:
        """Return whether a node's marker exists and has this nonce. Raises StoreError."""
        with sentences(f"look for the mark of {node}"):
            try:
                fd = self.files.open(self.folder / node, os.O_RDONLY | os.O_NOFOLLOW)
            except FileNotFoundError:
                self.files.listdir(self.store.own)  # prompts an NFS client to refresh its cache
                return False
            try:
                return self.files.pread(fd, NONCE_BYTES_MAX, 0) == nonce.hex().encode()
            finally:
                self.files.close(fd)


def others(files: FileLayer, own: Path, node: NodeId) -> list[NodeId]:
    """Return the other nodes that wrote a marker below `own` (`.spore`) in the last month."""
    folder = own / "members"
    try:
        names = [name for name in files.listdir(folder) if name != node and NODE_PATTERN.fullmatch(name)]
        fresh = [n for n in names if time.time() - files.lstat(folder / n).st_mtime < MARK_SECONDS_MAX]
    except OSError:
        return []
    return sorted(name for name in fresh if not name.endswith(".new"))
