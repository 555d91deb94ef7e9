"""Copies files that stay open for a whole run, such as logs, metrics and TensorBoard events, and their directories.

They may never be closed, so they are copied periodically, text up to its last complete line. The copy is a normal
artifact. The original is left alone, because its program is still writing it. A large log becomes a stream instead
(`node.capture.live`).
"""

import os
from collections.abc import Iterator
from dataclasses import replace

from node.ingest.files.logs import end_of_copy
from node.sqlite.snapshot import open_in_root
from protocol.values import OPEN_MARK
from storage.blobstore.access import umask_meta
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.detaching import detach
from storage.blobstore.ingest import Accepted
from storage.blobstore.safe_paths import place_of, signature_of
from storage.errors import FileGoneError, storage_errors

LOG_ENDINGS = (".log", ".jsonl", ".wandb")  # programs only ever append to these
BYTES_PER_SECOND = 1_000_000  # average copy rate per file; a disk sustains dozens, and only new chunks are sent
SOON_BYTES = 64 << 20  # logs up to this size are copied at every safety check, which takes under a second
BLOCK_BYTES = 1 << 20


Meta = tuple[tuple[str, str], ...]
META: Meta = (OPEN_MARK,)


def copied_so_far(blobstore: BlobStore, path: str, final: bool = False) -> Accepted:
    """Store a copy of an open log's current content. The log itself does not count as a stored copy. Blocks.

    Text is cut after the last complete line. A `final` copy of a `.log` keeps the partial line, such as a progress bar.
    No later copy is shorter, because its replicas could not grow in place.
    """
    with open_in_root(blobstore.store.root, path) as (fd, status), storage_errors(f"copy {path}"):
        detach(fd)
        last = blobstore.place_at(path)
        sent_bytes = last.size if last and last.inode == status.st_ino and last.size <= status.st_size else 0
        end = end_of_copy(fd, path, status.st_size, sent_bytes, keeps_progress=final)
        if not end:
            raise FileGoneError(f"{path} has nothing yet")
        accepted = blobstore.accept_stream(_blocks(fd, end), status.st_mode)
    state = signature_of(status)._replace(size=accepted.size)  # an omitted partial line still counts as a change
    meta = accepted.meta + umask_meta(blobstore.store.root, blobstore.store.root / path)
    return replace(accepted, place=place_of(path, accepted.digest, state).left_alone(), meta=meta)


def _blocks(fd: int, end: int) -> Iterator[bytes]:
    offset = 0
    while offset < end and (block := os.pread(fd, min(BLOCK_BYTES, end - offset), offset)):
        yield block
        offset += len(block)
