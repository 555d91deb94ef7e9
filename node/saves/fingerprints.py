"""Records a hash of each file of a directory artifact, to recognize what is left of it after files were deleted.

The artifact's digest cannot prove that, because its chunks span files. The hashes are in
`.spore/folders/<hex>.files.json`, which is removed with the listing. Large files cost no second read: the archive
aligns them, so the artifact's chunk hashes are theirs too.
"""

import json
import os
import threading
from collections.abc import Iterable, Sequence
from pathlib import Path

from blake3 import blake3

from protocol.chunks import CHUNK_BYTES, chunk_digest
from protocol.values import Digest
from storage import presence
from storage.archive.layout import ALIGNED_BYTES
from storage.archive.tree import Tree
from storage.blobstore.mappings import hides_writes
from storage.blobstore.trees import Trees
from storage.portable.no_follow import FILE_FLAGS

CACHED_MAX = 10_000  # large files whose hash is remembered, so that a safety check does not read them again

_Stamp = tuple[int, int, int, int, int]  # the device, inode, size, mtime and ctime


class Fingerprints:
    """Stores and compares the hashes of files. Methods block, are thread-safe, and raise OSError."""

    def __init__(self, trees: Trees) -> None:
        self._trees = trees
        self._cache: dict[_Stamp, str] = {}

    def exist(self, digest: Digest) -> bool:
        return presence.exists(self._path(digest))

    def record(self, digest: Digest, folder: Path, tree: Tree, leaves: Sequence[Digest]) -> None:
        """Record the files of an intact directory, except those that were changed or deleted since it was listed."""
        layout = self._trees.saved_layout(digest, tree)
        rows = {}
        for index, entry in enumerate(tree.listing.entries):
            if entry.type != "file":
                continue
            first = layout.contents[index] // CHUNK_BYTES
            known = leaves[first : first + entry.size // CHUNK_BYTES] if entry.size >= ALIGNED_BYTES else ()
            rows[entry.path] = [entry.size, self._hash(folder, tree, index, known)]
        draft = self._trees.folder / f"draft-{self._trees.store.node}-files-{threading.get_ident()}"
        draft.write_text(json.dumps(rows))
        draft.replace(self._path(digest))

    def contradict(self, digest: Digest, folder: Path, tree: Tree) -> bool:
        """Return whether a file has its recorded size but other content. False if the version has no record."""
        try:
            rows = json.loads(self._path(digest).read_bytes())
        except OSError, ValueError:
            return False
        for index, entry in enumerate(tree.listing.entries):
            size, recorded = rows.get(entry.path, (-1, ""))
            if entry.type == "file" and entry.size == size:
                found = self._hash(folder, tree, index, ())
                if found is not None and found != recorded:
                    return True
        return False

    def first_match(self, digests: Iterable[Digest], folder: Path, tree: Tree) -> Digest | None:
        """Return the first version that no file of a directory contradicts, or None."""
        for digest in digests:
            if not self.contradict(digest, folder, tree):
                return digest
        return None

    def confirm(self, digest: Digest, folder: Path, tree: Tree) -> bool:
        """Return whether the files that have a version's names and sizes provably have its content too."""
        return self.exist(digest) and not self.contradict(digest, folder, tree)

    def _path(self, digest: Digest) -> Path:
        return self._trees.folder / f"{digest.hex()}.files.json"

    def _hash(self, folder: Path, tree: Tree, index: int, known: Sequence[Digest]) -> str | None:
        """Hash a file whose first chunks are `known`. Return None if it is gone, and "" if it differs from the tree."""
        try:
            fd = os.open(tree.file_path(folder, tree.listing.entries[index].path), FILE_FLAGS)
        except FileNotFoundError, NotADirectoryError:
            return None
        try:
            stamp = _stamp(fd)
            if not known and stamp in self._cache and not hides_writes(fd):
                return self._cache[stamp]
            hasher = blake3(b"".join(known))
            for offset in range(len(known) * CHUNK_BYTES, stamp[2], CHUNK_BYTES):
                hasher.update(chunk_digest(os.pread(fd, CHUNK_BYTES, offset)))
            if _stamp(fd)[1:4] != tree.stamp(index):
                return ""
        finally:
            os.close(fd)
        if len(self._cache) >= CACHED_MAX:
            self._cache = {}
        fingerprint = hasher.hexdigest()
        if not known and stamp[2] >= CHUNK_BYTES:
            self._cache[stamp] = fingerprint
        return fingerprint


def _stamp(fd: int) -> _Stamp:
    status = os.fstat(fd)
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
