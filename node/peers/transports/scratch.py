"""Scratch directories for external programs, and the import of their output into staging.

Each download has its own directory and reserved space. `absorb` verifies each chunk against the chunk list before it
copies the chunk to staging. The next transport fetches the chunks that fail.
"""

import contextlib
import os
import shutil
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import IO

from node.peers.content.progress import DISK
from node.peers.content.store import is_intact
from node.peers.content.stream import reason_for
from node.peers.transports.base import FetchRequest, TransportContext
from protocol.chunks import CHUNK_BYTES, chunk_count, chunk_digest, chunk_length
from protocol.errors import NO_REASON, Code, Reason, SporeError
from protocol.values import ChunkRange, Digest
from storage.blobstore.partials import ChunkedPartial, Partial
from storage.blobstore.staged_bytes import StagedBytes
from storage.errors import StoreError
from storage.files import FileLayer
from storage.portable.descriptors import open_descriptor
from storage.portable.file_locks import take_lock
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.walk import ignore_error, walk

FILE = "content"


class ScratchRejectedError(SporeError):
    """No scratch directory or space is available."""

    code = Code.IO_ERROR


@dataclass(frozen=True, slots=True)
class Scratch:
    folder: Path

    @property
    def file(self) -> Path:
        return self.folder / FILE

    def size(self) -> int:
        """Return the bytes written so far, including the program's temp files."""
        found = 0
        for _, entry in walk(self.folder, ignore_error):
            with contextlib.suppress(OSError):
                status = entry.stat(follow_symlinks=False)
                found += min(status.st_size, status.st_blocks * 512) if stat.S_ISREG(status.st_mode) else 0
        return found


@contextlib.contextmanager
def scratch_for(context: TransportContext, request: FetchRequest) -> Iterator[Scratch]:
    """Yield a directory with space for the artifact, and remove it afterwards. Raises ScratchRejectedError."""
    record = request.record
    key = scratch_key(record.digest)
    folder = context.scratch_root / record.digest.hex()
    with _locked(folder):
        try:
            refusal = context.reserve(key, record.size)
            if refusal:
                raise ScratchRejectedError(refusal)
            yield Scratch(folder)
        finally:
            context.release(key)
            shutil.rmtree(folder, ignore_errors=True)


def _locked(folder: Path) -> IO[bytes]:
    """Create a scratch directory, and return its lock."""
    try:
        for each in (folder.parents[1], folder.parent, folder):  # but not a deleted store or root
            each.mkdir(exist_ok=True, mode=0o700)
        lock = take_lock(folder / "lock")
    except OSError as error:
        raise ScratchRejectedError(f"{folder} cannot be created: {error.strerror or error}") from error
    if lock is None:
        raise ScratchRejectedError("another transfer of this artifact is in progress")
    return lock


def prepare(context: TransportContext, request: FetchRequest, path: Path) -> None:
    """Create a full-size file with the chunks already verified in staging, from which a program can resume."""
    record = request.record
    with contextlib.closing(context.blobstore.partial(record)) as partial:
        if not isinstance(partial, ChunkedPartial) or not partial.leaves_known:
            return
        missing = partial.missing()
        if missing == (ChunkRange(0, chunk_count(record.size)),):
            return
        path.parent.mkdir(mode=0o700)
        with path.open("wb") as target:
            target.truncate(record.size)
            for first, end in _present(record.size, missing):
                _copy(partial.staged, target.fileno(), first, end)


def _present(size: int, missing: tuple[ChunkRange, ...]) -> Iterator[tuple[int, int]]:
    """Yield (first byte, byte after the last) of each range that is not missing."""
    at = 0
    for stripe in missing:
        first = stripe.first * CHUNK_BYTES
        if first > at:
            yield at, first
        at = min(size, (stripe.first + stripe.count) * CHUNK_BYTES)
    if at < size:
        yield at, size


def _copy(source: StagedBytes, target: int, at: int, end: int) -> None:
    files = FileLayer()
    while at < end:
        fd, there, left = source.locate(at)
        size = min(end - at, left)
        try:
            count = files.copy_file_range(fd, target, size, there, at)
        except OSError:
            count = files.pwrite(target, files.pread(fd, min(size, CHUNK_BYTES), there), at)
        if not count:
            raise ScratchRejectedError("the staging file is truncated; the artifact is fetched whole")
        at += count


def sweep(scratch_root: Path) -> None:
    """Delete the scratch directories of the agent's previous run."""
    shutil.rmtree(scratch_root, ignore_errors=True)


def scratch_key(digest: Digest) -> Digest:
    """Derive the key of the scratch space reservation. The digest itself is the key for the staging file's."""
    return blake2b(digest, digest_size=32, person=b"spore.scratch").digest()


def absorb(context: TransportContext, request: FetchRequest, scratch: Scratch) -> Reason:
    """Verify a program's output and copy it to staging. Return an empty reason if the artifact is now complete."""
    try:
        with open_descriptor(scratch.file, FILE_FLAGS) as source:
            if not stat.S_ISREG(os.fstat(source).st_mode):
                raise StoreError("the download is not a regular file; it was dropped")
            return (_absorb_small if request.record.size <= CHUNK_BYTES else _absorb)(context, request, source)
    except (StoreError, OSError) as error:
        return reason_for(error)


def _absorb_small(context: TransportContext, request: FetchRequest, source: int) -> Reason:
    record = request.record
    content = os.pread(source, record.size + 1, 0)
    if len(content) != record.size:
        return reason_for(f"the download of {record.name} has {len(content)} bytes instead of {record.size}")
    for _, why in context.blobstore.arrive_small([(record, content)]):
        return Reason(Code.IO_ERROR if is_intact(record, content) else Code.CHECKSUM_MISMATCH, why)
    return NO_REASON


def _absorb(context: TransportContext, request: FetchRequest, source: int) -> Reason:
    with contextlib.closing(context.blobstore.partial(request.record)) as partial:
        if not partial.leaves_known:
            return reason_for(f"the chunk list of {request.record.name} is not known, so nothing can be verified")
        wrong = _copy_verified(request, partial, source)
        request.meter.enter(DISK)
        if partial.complete:
            return NO_REASON
        why = f"{wrong} chunks of {request.record.name} are missing or have wrong bytes"
        return Reason(Code.CHECKSUM_MISMATCH, why)


def _copy_verified(request: FetchRequest, partial: Partial, source: int) -> int:
    """Copy each missing chunk that verifies from the program's output to staging. Return how many do not."""
    wrong = 0
    leaves = partial.leaves() or ()
    for stripe in partial.missing():
        for index in range(stripe.first, stripe.first + stripe.count):
            request.job.raise_if_cancelled()
            chunk = os.pread(source, chunk_length(request.record.size, index), index * CHUNK_BYTES)
            if chunk_digest(chunk) == leaves[index]:
                partial.write_chunk(index, chunk)
            else:
                wrong += 1
    return wrong
