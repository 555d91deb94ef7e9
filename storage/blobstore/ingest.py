"""Makes the content of a new artifact durable before it is announced.

- Up to 64 KiB, the content is stored in the WAL entry.
- A larger file gets a private copy: a reflink if possible, else a full copy up to `copy_max_bytes`.
- Beyond that, or if the disk is full, the user's file is hard-linked. The user may then delete or replace it. Writing
  to it loses the version, until `protocol.maintenance.linked_versions` has made a copy. If no hard link is possible,
  deleting it loses the version too.

Losses are reported. The digest is always computed from the bytes that are kept.

The caller raises `copy_max_bytes` for a file that its program overwrites in place. Any other large file is linked, so
that its upload begins sooner. It is linked before it is hashed, because trainers may delete it during those minutes.
"""

import stat
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from protocol.effects import INLINE_BYTES_MAX, Inline, Referenced, Source
from protocol.names import is_held, is_rescued
from protocol.retention.space.headroom import needed_bytes
from protocol.values import Digest, Place
from storage.archive.tree import MODE_MASK
from storage.blobstore.access import umask_meta
from storage.blobstore.blobs import Withdraw
from storage.blobstore.claims import Claims
from storage.blobstore.detaching import detach
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.file_io import (
    TEMP_FILE_FLAGS,
    Hashed,
    copy_hashed,
    fd_signature,
    hash_bytes,
    hash_file,
    read_up_to,
    try_reflink,
)
from storage.blobstore.locations import Places
from storage.blobstore.private import PrivateFiles
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.safe_paths import (
    StatSignature,
    discard_temp_file,
    entry_status,
    open_below,
    place_of,
    refuse_own,
    signature_of,
)
from storage.blobstore.spooling import SpooledStream, Stream
from storage.blobstore.staging import Staging
from storage.blobstore.store import Store
from storage.errors import FileChangingError, NoSpaceError, StoreError, is_disk_full, storage_errors
from storage.files import FileLayer, opened
from storage.portable.no_follow import FILE_FLAGS


@dataclass(frozen=True, slots=True)
class Accepted:
    """The hashes and storage location of content that is now durable. `place` is the user's file, if any."""

    digest: Digest
    blake3: Digest
    size: int
    mode: int
    source: Source
    place: Place | None
    leaves: Sequence[Digest]
    meta: tuple[tuple[str, str | int], ...] = ()  # metadata for the record


@dataclass(eq=False)
class Spool:
    """Ingests files below the root, and byte streams. Thread-safe: each call has its own temp file."""

    _store: Store
    _files: FileLayer
    _staging: Staging
    _private: PrivateFiles
    _places: Places
    _space: DiskSpace
    _claims: Claims
    _links: ReplicaLinks
    _copy_max_bytes: int
    _withdraw: Withdraw

    def accept_file(
        self, relpath: str, expected: StatSignature | None, take_over: bool = False, copy_max_bytes: int | None = None
    ) -> Accepted:
        """Hash a file below the root and make its content durable. Raises a subclass of StoreError."""
        refuse_own(relpath)
        fd, status = open_below(self._files, self._store.root, relpath)
        try:
            with storage_errors(f"accept {relpath}"):
                stamp = signature_of(status)
                if expected is not None and stamp != expected:
                    raise FileChangingError(f"{relpath} changed since the scan and will be scanned again")
                if expected is not None and self._links.has_link(relpath) and self._places.at(relpath) is None:
                    self._links.wait_for_record(relpath, stamp.mtime_ns)
                self._claims.claim(relpath, stamp.size, stamp.mtime_ns, take_over)
                limit_bytes = self._copy_max_bytes if copy_max_bytes is None else copy_max_bytes
                meta = umask_meta(self._store.root, self._store.root / relpath)
                detach(fd)
                accepted = self._secure(fd, relpath, stamp, limit_bytes)
        finally:
            self._files.close(fd)
        self._end_replica(relpath, accepted)
        if status.st_nlink > 1:
            self._end_rewritten(relpath, accepted)
        self._places.drop(relpath)  # forget any replica that was published at this path
        return replace(accepted, mode=status.st_mode & MODE_MASK, meta=meta)

    def _end_replica(self, relpath: str, accepted: Accepted) -> None:
        """Unregister a replica that a user's file has replaced, keeping its content if its hard link is intact."""
        before = self._places.at(relpath) if self._links.has_link(relpath) else None
        if before is not None and before.digest != accepted.digest:
            self._withdraw(before, f"{relpath} was replaced")

    def _end_rewritten(self, relpath: str, accepted: Accepted) -> None:
        """Unregister spore's hard links to a file that was overwritten in place: the previous content is gone."""
        before, now = self._places.at(relpath), accepted.place
        if before is None or now is None or before.digest == accepted.digest:
            return
        for held in self._places.of(before.digest):
            if (is_held(held.path) or is_rescued(held.path)) and held.inode == now.inode:
                self._withdraw(held, f"{relpath} was written to")

    def accept_stream(
        self, stream: Stream, mode: int = 0o644, mtime_ns: int | None = None, inline_bytes_max: int = INLINE_BYTES_MAX
    ) -> Accepted:
        """Ingest a stream. Raises NoSpaceError or StorageFailedError, and then leaves nothing behind."""
        spooled = SpooledStream(self._files, self._staging, self._space, inline_bytes_max)
        try:
            hashed = spooled.fill(stream)
            if spooled.temp_file is None or spooled.staged is None:
                return accepted_from(hashed, mode, Inline(spooled.inline), None)
            with storage_errors("store the content of a put"):
                fd = spooled.staged.locate(0)[0]
                if mtime_ns is not None:
                    self._files.futime_ns(fd, mtime_ns)
                return accepted_from(hashed, mode, self._private.keep(spooled.temp_file, fd, hashed.digest), None)
        finally:
            spooled.discard()

    def accept_temp_file(self, temp_file: Path, mode: int = 0o644) -> Accepted:
        """Ingest a file, such as a snapshot, at a path from `Staging.temp_file`. The temp file is removed."""
        try:
            with storage_errors("accept a snapshot"):
                with opened(self._files, temp_file, FILE_FLAGS) as fd:
                    hashed = hash_file(self._files, fd)
                    if hashed.size <= INLINE_BYTES_MAX:
                        source: Source = Inline(self._files.pread(fd, hashed.size, 0))
                    else:
                        source = self._private.keep(temp_file, fd, hashed.digest)
                return accepted_from(hashed, mode, source, None)
        finally:
            discard_temp_file(self._files, temp_file)

    def _secure(self, fd: int, relpath: str, stamp: StatSignature, copy_max_bytes: int) -> Accepted:
        if stamp.size <= INLINE_BYTES_MAX:
            content = read_up_to(self._files, fd, INLINE_BYTES_MAX + 1)
            hashed = hash_bytes(content)
            self.require_unchanged(fd, relpath, stamp, hashed)
            place = place_of(relpath, hashed.digest, stamp)
            return accepted_from(hashed, 0, Inline(content), place)
        if copy_max_bytes == stamp.size:  # the caller expects another save of this size
            try:
                self._space.require_local(stamp.size + needed_bytes(stamp.size), is_optional=True)
            except NoSpaceError:
                copy_max_bytes = 0
        return self.private_copy(fd, relpath, stamp, copy_max_bytes) or self.refer(
            fd, relpath, stamp, self._private.link_to_temp(self._store.root / relpath, stamp)
        )

    def private_copy(
        self, fd: int, relpath: str, stamp: StatSignature, copy_max_bytes: int, named: bool = True
    ) -> Accepted | None:
        """Ingest a file by reflink or copy; None if it is too large or the disk is too full."""
        temp_file = self._staging.temp_file()
        try:
            with opened(self._files, temp_file, TEMP_FILE_FLAGS) as temp_file_fd:
                copied = self._copy(fd, temp_file_fd, stamp.size, copy_max_bytes)
                if copied is not None:
                    self.require_unchanged(fd, relpath, stamp, copied, named)
                    place = place_of(relpath, copied.digest, stamp)
                    return accepted_from(copied, 0, self._private.keep(temp_file, temp_file_fd, copied.digest), place)
        except (OSError, StoreError) as error:
            if not is_disk_full(error):  # a reference needs no space, so a full disk can still be replicated
                raise
        finally:
            discard_temp_file(self._files, temp_file)
        return None

    def refer(self, fd: int, relpath: str, stamp: StatSignature, temp_file: Path | None) -> Accepted:
        """Ingest a file without copying it. `temp_file` is a hard link to it, in case a trainer deletes it."""
        try:
            hashed = hash_file(self._files, fd)
            self.require_unchanged(fd, relpath, stamp, hashed, named=temp_file is None)
            self._files.fsync(fd)
            place = place_of(relpath, hashed.digest, stamp)
            held = place if temp_file is None else self._private.hold(temp_file, hashed.digest, stamp)
            return accepted_from(hashed, 0, Referenced(held), place)
        finally:
            if temp_file is not None:
                discard_temp_file(self._files, temp_file)

    def _copy(self, fd: int, temp_file_fd: int, size: int, copy_max_bytes: int) -> Hashed | None:
        """Make a private copy; None if the file is too large. Raises NoSpaceError and OSError."""
        if try_reflink(self._files, fd, temp_file_fd):
            return hash_file(self._files, temp_file_fd)
        if size > copy_max_bytes:
            return None
        self._space.require_local(size, is_optional=True)  # a link would do
        return copy_hashed(self._files, fd, temp_file_fd)

    def require_unchanged(
        self, fd: int, relpath: str, stamp: StatSignature, hashed: Hashed, named: bool = True
    ) -> None:
        """Raise FileChangingError if the file was modified during the read or, with `named`, replaced at its path."""
        entry = entry_status(self._files, self._store.root / relpath) if named else None
        same = not named or (entry is not None and stat.S_ISREG(entry.st_mode) and signature_of(entry) == stamp)
        if not same or fd_signature(self._files, fd) != stamp or hashed.size != stamp.size:
            raise FileChangingError(f"{relpath} changed while it was read; it is retried when it stops changing")


def accepted_from(hashed: Hashed, mode: int, source: Source, place: Place | None) -> Accepted:
    return Accepted(hashed.digest, hashed.blake3, hashed.size, mode & MODE_MASK, source, place, hashed.leaves)
