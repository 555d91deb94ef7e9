"""Hashes and copies files for ingestion, publication and verification.

A copy is hashed from the same buffers that are written. If the source changes meanwhile, the copy may be useless, but
it always matches its digest.

Files are read and never mapped. Mapping saves nothing, and a truncated file would kill the agent with SIGBUS.
"""

import errno
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from protocol.chunks import CHUNK_BYTES, Hasher
from protocol.values import Digest, Place
from storage.blobstore.hashing import hashed_in_turns
from storage.blobstore.safe_paths import StatSignature, entry_status, matches_status, signature_of
from storage.files import FileLayer, suppress_errno

# Errors that mean that reflinks are unsupported. Any other error is a real failure.
NO_REFLINK = frozenset({errno.EOPNOTSUPP, errno.EXDEV, errno.EINVAL, errno.ENOTTY, errno.ENOSYS, errno.EPERM})

TEMP_FILE_FLAGS = os.O_RDWR | os.O_CREAT | os.O_EXCL
Pace = Callable[[int], None]


@dataclass(frozen=True, slots=True)
class Hashed:
    digest: Digest
    blake3: Digest
    size: int
    leaves: Sequence[Digest]


def fd_signature(files: FileLayer, fd: int) -> StatSignature:
    return signature_of(files.fstat(fd))


def has_file(files: FileLayer, path: Path, place: Place) -> bool:
    """Whether a path has the unchanged file of a location. Raises OSError."""
    status = entry_status(files, path)
    return status is not None and matches_status(place, status)


def hash_bytes(content: bytes) -> Hashed:
    hasher = Hasher()
    hasher.update(content)
    return finish(hasher)


def hash_file(files: FileLayer, fd: int) -> Hashed:
    return finish(hashed_in_turns(partial(read_up_to, files, fd, CHUNK_BYTES)))


def read_up_to(files: FileLayer, fd: int, size: int, offset: int = 0) -> bytes:
    """Read `size` bytes, or fewer at EOF. Network and FUSE file systems may return short reads anywhere."""
    content = files.pread(fd, size, offset)
    while 0 < (done := len(content)) < size and (more := files.pread(fd, size - done, offset + done)):
        content += more
    return content


def hash_from_disk(files: FileLayer, fd: int, pace: Pace | None = None) -> Digest:
    """Hash a file from the disk, bypassing the page cache. `pace` is called with the size of each read."""
    files.drop_pages(fd)
    hasher = Hasher()
    while block := files.pread(fd, CHUNK_BYTES, hasher.size):
        hasher.update(block)
        if pace is not None:
            pace(len(block))
    return hasher.finish()[0]


def copy_hashed(files: FileLayer, source_fd: int, target_fd: int) -> Hashed:
    read = partial(read_up_to, files, source_fd, CHUNK_BYTES)
    return finish(hashed_in_turns(read, partial(files.pwrite, target_fd)))


def clone_hashed(files: FileLayer, source_fd: int, target_fd: int) -> Hashed:
    """Like `copy_hashed`, but with a reflink where the file system supports it."""
    if try_reflink(files, source_fd, target_fd):
        return hash_file(files, target_fd)
    return copy_hashed(files, source_fd, target_fd)


def finish(hasher: Hasher) -> Hashed:
    size = hasher.size
    digest, plain, leaves = hasher.finish()
    return Hashed(digest, plain, size, leaves)


def try_reflink(files: FileLayer, source_fd: int, target_fd: int) -> bool:
    """Reflink the source; return False if the file system does not support it."""
    with suppress_errno(*NO_REFLINK):
        files.reflink(source_fd, target_fd)
        return True
    return False
