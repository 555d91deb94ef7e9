"""Claim files decide which of the nodes that share a root ingests a file.

A claim is created in `.spore/claims/` with O_EXCL, which is atomic on NFS, and is named after the file's path, size and
mtime. It contains the node's name. Once the put is committed, the node appends a digest prefix and `recorded`.

Publishing a replica also creates a claim, marked `published`. The other nodes do not ingest such a file, and any of
them may replace it with a newer version. Every other file belongs to a user. Claims are not synced: if one is lost, the
file is ingested twice, which is harmless.
"""

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from protocol.names import NODE_PATTERN, is_folder_path
from protocol.values import Digest
from storage.archive.layout import Layout
from storage.archive.tree import read_tree
from storage.blobstore.safe_paths import remove_if_there
from storage.blobstore.store import Store
from storage.errors import ClaimedElsewhereError
from storage.files import FileLayer, opened
from storage.portable.no_follow import FILE_FLAGS

CLAIM_SECONDS_MAX = 7 * 86_400  # by then every node has the record, or the file is no longer relevant
CLAIM_TIMEOUT_SECONDS = 120.0  # a claim without a record after two rescans means that the claimer died
RECORD_WAIT_SECONDS = 600.0  # records spread in seconds; one that is missing this long was lost with its node
CLAIM_BYTES_MAX = 96  # a node name of at most 63 characters, the digest prefix and PUBLISHED
MARK_CHARACTERS = 12
RECORDED = b" recorded"
PUBLISHED = b" published" + RECORDED  # the file is a replica, not a user's file


@dataclass(frozen=True, slots=True)
class Claims:
    """Lock files that decide which node ingests a file in a shared root. If it is unshared, all claims succeed."""

    store: Store
    files: FileLayer

    def claim(self, relpath: str, size: int, mtime_ns: int, take_over: bool = False) -> None:
        """Reserve a file for ingestion by this node. Raises ClaimedElsewhereError if another node has done so.

        `take_over` breaks that claim once it has timed out, unless its put was committed: a second ingestion could
        supersede newer versions.
        """
        if not self.store.shared:
            return
        path = self._path(relpath, size, mtime_ns)
        for _ in range(2):  # the second attempt follows the removal of a claim
            if self._create(path):
                return
            claimer, age_seconds = self._read(path)
            if claimer == self.store.node:
                return
            if not take_over or age_seconds < CLAIM_TIMEOUT_SECONDS or self._content(path).endswith(RECORDED):
                raise ClaimedElsewhereError(claimer, age_seconds)
            self._set_aside(path)
            take_over = False
        raise ClaimedElsewhereError(*self._read(path))

    def release(self, relpath: str, size: int, mtime_ns: int, at_once: bool = False) -> None:
        """Delete a claim whose put was committed but whose record never arrived, so the file can be ingested.

        With `at_once`, delete any claim of a user's file.
        """
        path = self._path(relpath, size, mtime_ns)
        content = self._content(path)
        is_overdue = content.endswith(RECORDED) and self._read(path)[1] > RECORD_WAIT_SECONDS
        if (at_once or is_overdue) and not content.endswith(PUBLISHED):
            self._set_aside(path)

    def note(self, relpath: str, size: int, mtime_ns: int, digest: Digest) -> None:
        """Mark a file as a replica that spore published, so that other nodes on this root do not ingest it.

        A replica has its original's mtime, so a user's identical file may have left a claim with the same name. That
        claim is replaced, because a replica must remain replaceable. So is the claim of other content.
        """
        if not self.store.shared:
            return
        path = self._path(relpath, size, mtime_ns)
        if not self._create(path) and not self._content(path).endswith(_mark(digest) + PUBLISHED):
            self._set_aside(path)
            self._create(path)
        self.record(relpath, size, mtime_ns, digest, PUBLISHED)

    def record(self, relpath: str, size: int, mtime_ns: int, digest: Digest, word: bytes = RECORDED) -> None:
        """Add the digest to this node's claim after the commit, so that other nodes need not hash the file."""
        path = self._path(relpath, size, mtime_ns)
        if not self.store.shared or self._content(path) != self.store.node.encode():
            return  # not shared, not claimed by this node, or already recorded
        with opened(self.files, path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW) as fd:
            self.files.write(fd, b" " + _mark(digest) + word)

    def state_at(self, relpath: str) -> tuple[int, int]:
        """Return the size and mtime by which the file or directory at a path is claimed. Raises OSError."""
        if is_folder_path(relpath):
            tree = read_tree(self.store.root / relpath)
            return Layout(tree.listing).size, tree.mtime_ns
        status = self.files.lstat(self.store.root / relpath)
        return status.st_size, status.st_mtime_ns

    def exists(self, relpath: str, size: int, mtime_ns: int) -> bool:
        """Return whether any node has claimed the file with this path, size and mtime."""
        return self.store.shared and os.path.lexists(self._path(relpath, size, mtime_ns))

    def proves(self, relpath: str, size: int, mtime_ns: int, digest: Digest) -> bool:
        """Return whether a committed claim gives this digest for the file with this path, size and mtime."""
        words = self._content(self._path(relpath, size, mtime_ns)).split()
        return words[-1:] == RECORDED.split() and _mark(digest) in words[1:]

    def digest_prefix(self, relpath: str, size: int, mtime_ns: int) -> str:
        """Return the first hexadecimal digits of the digest in a committed claim."""
        _, _, rest = self._content(self._path(relpath, size, mtime_ns)).partition(b" ")
        return rest[:MARK_CHARACTERS].decode("ascii", "replace")

    def published(self, relpath: str, size: int, mtime_ns: int) -> bool:
        """Return whether the file is a replica, which may be deleted with its version, unlike a user's file."""
        return self.store.shared and self._content(self._path(relpath, size, mtime_ns)).endswith(PUBLISHED)

    def published_by_peer(self, relpath: str, size: int, mtime_ns: int) -> bool:
        """Like `published`, without this node's claims: it ingests a former replica that a user has copied back."""
        if not self.published(relpath, size, mtime_ns):
            return False
        claimer, _ = self._read(self._path(relpath, size, mtime_ns))
        return claimer != self.store.node

    def sweep(self, now_seconds: float) -> int:
        """Delete claims that are older than a week, and return their number."""
        if not self.store.shared:
            return 0
        removed = 0
        for name in self.files.listdir(self.store.claims):
            path = self.store.claims / name
            with suppress(FileNotFoundError):  # another node deleted it
                if now_seconds - self.files.lstat(path).st_mtime > CLAIM_SECONDS_MAX:
                    removed += remove_if_there(self.files, path)
        return removed

    def _path(self, relpath: str, size: int, mtime_ns: int) -> Path:
        key = b"%s\0%d\0%d" % (relpath.encode("utf-8", "surrogateescape"), size, mtime_ns)
        return self.store.claims / blake3(key).hexdigest(16)

    def _create(self, path: Path) -> bool:
        with suppress(FileExistsError), opened(self.files, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644) as fd:
            self.files.write(fd, self.store.node.encode())
            return True
        return False

    def _read(self, path: Path) -> tuple[str, float]:
        """Return a claim's node and age. An empty or garbled claim counts as another node's."""
        try:
            age_seconds = max(0.0, time.time() - self.files.lstat(path).st_mtime)
        except FileNotFoundError:
            return "nobody", 0.0
        name = self._content(path).partition(b" ")[0].decode("ascii", "replace")
        return (name if NODE_PATTERN.fullmatch(name) else "another member"), age_seconds

    def _content(self, path: Path) -> bytes:
        try:
            with opened(self.files, path, FILE_FLAGS) as fd:
                return self.files.pread(fd, CLAIM_BYTES_MAX, 0)
        except FileNotFoundError:
            return b""

    def _set_aside(self, path: Path) -> None:
        """Remove a claim by rename. If two nodes both succeed, both ingest the file, which is harmless."""
        aside = path.with_name(f"{path.name}.{self.store.node}")
        try:
            self.files.rename(path, aside)
        except FileNotFoundError:
            return
        remove_if_there(self.files, aside)


def _mark(digest: Digest) -> bytes:
    return digest.hex()[:MARK_CHARACTERS].encode()
