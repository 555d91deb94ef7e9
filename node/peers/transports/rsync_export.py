"""The source's side of the rsync transport: `spore lend DIGEST`, which the downloader runs over SSH.

It exports the artifact as a hard link under `.spore/lent/`, so that no user path needs quoting and a long download does
not lose its file. Artifacts without a file are written there. Because rsync bypasses the throttle, a share of the
egress limit is reserved for as long as the file takes at that rate.
"""

import os
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from node.peers.content.throttle import Throttle
from protocol.chunks import LIST_PAGE_CHUNKS
from protocol.errors import Code, SporeError
from protocol.fleet import Priority
from protocol.values import Digest
from storage.blobstore.blobs import FileBlob, InlineBlob, whole, write_blob
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.folder_blob import FolderBlob
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import ChunkHashes, Export

EXPORT_SECONDS = 86_400.0  # lifetime of an export: a large file takes hours on a slow link
# of the unreserved bandwidth
SHARES: dict[Priority, float] = {"low": 0.1, "normal": 0.25, "high": 0.5, "critical": 0.8}


class NothingToExportError(SporeError):
    """This node cannot export the artifact."""

    code = Code.NOT_FOUND


class RsyncExporter:
    """Exports artifacts for rsync. Its methods block."""

    def __init__(self, blobstore: BlobStore, throttle: Throttle) -> None:
        self._blobstore = blobstore
        self._throttle = throttle
        self._folder = blobstore.store.own / "lent"

    def lend(self, digest: Digest, priority: Priority) -> Iterator[Export | ChunkHashes]:
        """Export an artifact for rsync: yield its path, size and rate, then hashes. Raises NothingToExportError."""
        self.tidy()
        try:
            path, size = self._export(digest)
            leaves = self._blobstore.leaves(digest) or ()
        except (StoreError, OSError) as error:
            raise NothingToExportError(f"{digest.hex()} cannot be exported: {error}") from error
        rate = self._throttle.lend(SHARES[priority], size)
        yield {"path": str(path), "size": size, "bytes_per_second": None if rate is None else round(rate)}
        for first in range(0, len(leaves), LIST_PAGE_CHUNKS):
            yield {"leaves": b"".join(leaves[first : first + LIST_PAGE_CHUNKS]).hex()}

    def tidy(self) -> None:
        """Delete the files exported for rsync more than EXPORT_SECONDS ago."""
        oldest = time.time() - EXPORT_SECONDS
        with suppress(OSError):
            for path in sorted(self._folder.iterdir()):
                if path.lstat().st_ctime < oldest:  # creating or linking a file sets its ctime
                    path.unlink()

    def _export(self, digest: Digest) -> tuple[Path, int]:
        blob = self._blobstore.open_blob(digest)
        if blob is None:
            raise NothingToExportError(f"{digest.hex()} is not held here")
        with closing(blob):
            self._folder.mkdir(exist_ok=True)
            path = self._folder / digest.hex()
            path.unlink(missing_ok=True)
            if isinstance(blob, InlineBlob):
                path.write_bytes(whole(blob))
            elif isinstance(blob, FileBlob):
                path = self._linked(self._blobstore.volume_links.resolved(blob.place.path), path)
            elif isinstance(blob, FolderBlob):  # rsync needs the archive as a file
                self._blobstore.space.require_local(blob.size)
                with path.open("xb") as archive:
                    write_blob(blob, archive.fileno())
            return path, blob.size

    def _linked(self, original: Path, link: Path) -> Path:
        """Hard-link the file and return the link. Return the original path if linking is unsupported or denied."""
        with suppress(OSError):
            os.link(original, link, follow_symlinks=False)
            return link
        if any(character in "*?[]\\\n" for character in str(original)):
            raise StoreError(f"{original} cannot be exported: rsync would read its name as a pattern")
        return original
