"""Ingests many small files at once, as `Spool.accept_file` would, with a fifth of its system calls.

Each directory is opened and checked once. A file that is unusual in any way is left out, and the caller passes it to
`accept_file`, which handles every case and explains every failure.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress

from protocol.effects import INLINE_BYTES_MAX, Inline
from storage.archive.tree import MODE_MASK
from storage.blobstore.access import umask_meta_in
from storage.blobstore.file_io import hash_bytes
from storage.blobstore.ingest import Accepted
from storage.blobstore.locations import Places
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.safe_paths import (
    StatSignature,
    checked_parts,
    opened_folder,
    place_of,
    refuse_own,
    signature_of,
    walk,
)
from storage.errors import StoreError
from storage.portable.no_follow import FILE_FLAGS


def accept_small_files(links: ReplicaLinks, places: Places, wanted: Mapping[str, StatSignature]) -> dict[str, Accepted]:
    """Read and hash the files that fit into a WAL entry and still have the given stat. Returns them by path."""
    if links.store.shared:  # each file needs a claim
        return {}
    by_folder: dict[str, dict[str, StatSignature]] = {}
    for path, stamp in wanted.items():
        if stamp.size <= INLINE_BYTES_MAX:
            by_folder.setdefault(path.rpartition("/")[0], {})[path] = stamp
    accepted: dict[str, Accepted] = {}
    for folder, files in by_folder.items():
        with suppress(OSError, StoreError):
            accepted |= _accept_in(links, folder, files)
    for path in accepted:
        places.drop(path)  # forget any replica that was published at this path
    return accepted


def _accept_in(links: ReplicaLinks, folder: str, files: Mapping[str, StatSignature]) -> dict[str, Accepted]:
    root, parts = links.store.root, checked_parts(folder) if folder else []
    with opened_folder(links.files, root, parts) as (folder_fd, reached):
        meta = umask_meta_in(root, reached.path)
        accepted = {}
        for path, mode, content in _unchanged(folder_fd, files):
            if not links.has_link(path):  # otherwise the file has replaced a replica, whose content must be rescued
                hashed = hash_bytes(content)
                place, source = place_of(path, hashed.digest, files[path]), Inline(content)
                accepted[path] = Accepted(
                    hashed.digest, hashed.blake3, hashed.size, mode, source, place, hashed.leaves, meta
                )
        return accepted if walk(links.files, root, parts) == reached else {}  # the directory may have been moved


def _unchanged(folder_fd: int, files: Mapping[str, StatSignature]) -> Iterator[tuple[str, int, bytes]]:
    """Yield path, mode and content of each regular file with one link that has its stat before and after the read."""
    for path, stamp in files.items():
        try:
            refuse_own(path)
            name = checked_parts(path)[-1]
            fd = os.open(name, FILE_FLAGS, dir_fd=folder_fd)
            try:
                status = os.fstat(fd)
                if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1 or signature_of(status) != stamp:
                    continue
                content = os.pread(fd, stamp.size + 1, 0)
                after = os.lstat(name, dir_fd=folder_fd)
            finally:
                os.close(fd)
        except OSError, StoreError:
            continue
        if len(content) == stamp.size and signature_of(after) == stamp:
            yield path, status.st_mode & MODE_MASK, content
