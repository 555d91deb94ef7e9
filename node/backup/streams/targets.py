"""The storage that holds backed-up streams: a bucket or an SSH host.

Keys are relative to the backup's prefix or directory. All functions here block.

A node that deletes parts first lists them in a *deletion marker*, an object below DELETING. The protocol in
`archive.py` requires that a listing reads those markers before the parts.
"""

import secrets
import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from blake3 import blake3

from node.base.host.unix_time import unix_seconds
from node.objectstore.backup_keys import Keys, version_after
from node.objectstore.session import Body
from node.objectstore.values import ANYTHING, Info, ObjectConflictError, ObjectMissingError, Source
from node.reader.backups.layout import CONTROLS, DELETING, PARTS, SNAPSHOTS
from protocol.retention.backup_retention import ORPHAN_SECONDS
from protocol.values import NO_DIGEST, Record
from storage.errors import BlobChangedError

if TYPE_CHECKING:
    from node.backup.ssh_copy import SshBackup
    from node.objectstore.bucket import Bucket

REQUESTS_AT_ONCE = 8  # small ones, such as deletions
INCOMING = ".spore/incoming/"  # on an SSH host: files that are not verified yet

Write = Callable[[memoryview], object]


def for_each[T](request: Callable[[T], None], items: Iterable[T]) -> None:
    """Make several small requests at once, and raise the first error."""
    with ThreadPoolExecutor(REQUESTS_AT_ONCE, thread_name_prefix="outside") as threads:
        list(threads.map(request, items))


class Readable(Protocol):
    def objects(self, prefix: str) -> Iterable[Info]:
        """List the objects below a prefix. A stream's deletion markers are listed before its parts."""

    def read(self, info: Info, write: Write) -> None:
        """Download an object, and pass its bytes to `write`."""


class Target(Readable, Protocol):
    def write(self, key: str, source: Source, path: Path | None = None, archived: Info | None = None) -> None:
        """Store and verify an object atomically.

        `path` is a local file with the same bytes as `source`, if there is one. `archived` is the object to overwrite,
        if the key already has one in an archive storage class.
        """

    def delete(self, keys: Sequence[str]) -> None: ...


class BucketTarget:
    """A `Target` in a bucket. Its methods raise BucketError."""

    def __init__(self, bucket: Bucket) -> None:
        self.bucket = bucket
        self.prefix = Keys(bucket.location.prefix).prefix

    def objects(self, prefix: str) -> Iterator[Info]:
        folder = self.prefix + prefix
        listed = list(self.bucket.objects(folder))
        is_unsorted = any(first.key > second.key for first, second in pairwise(listed))
        if is_unsorted:  # the store may have read the deletion markers after the parts, so list them first
            listed = [*self.bucket.objects(folder + DELETING), *self.bucket.objects(folder)]
        for info in listed:
            yield replace(info, key=info.key.removeprefix(self.prefix))

    def read(self, info: Info, write: Write, first: int = 0, end: int | None = None) -> None:
        key = self.prefix + info.key
        try:
            self.bucket.read(Info(key, info.size, info.etag), write, first, end)
        except ObjectConflictError:  # SeaweedFS answers a conditional read of a deleted object with 412
            if self.bucket.stat(key) is None:
                raise ObjectMissingError(f"{self.bucket.named(key)} has just been deleted") from None
            raise

    def write(self, key: str, source: Source, path: Path | None = None, archived: Info | None = None) -> None:
        from node.objectstore.uploads import upload

        basename = key.rpartition("/")[2]
        version = version_after(archived, basename)
        is_named_by_content = PARTS in key and archived is None  # an archived object's successor has other metadata
        key = self.prefix + key
        upload(self.bucket, key, source, version, ANYTHING, may_widen=True, is_named_by_content=is_named_by_content)

    def delete(self, keys: Sequence[str]) -> None:
        for_each(lambda key: self.bucket.delete(self.prefix + key), keys)


class SshTarget:
    """A `Target` in a directory on an SSH host. Its methods raise the errors of `SshBackup`."""

    def __init__(self, copy: SshBackup, scratch: Callable[[int], Path]) -> None:
        """`scratch(size)` returns an unused local path on a disk with that much space."""
        self._copy = copy
        self._scratch = scratch

    def objects(self, prefix: str) -> Iterator[Info]:
        """List a stream's files, and delete the temp files of abandoned uploads.

        The times are approximate: 0 for a file that is older than ORPHAN_SECONDS, and the current time for any other.
        """
        listing = f"{INCOMING}list-{secrets.token_hex(8)}"  # a file, because a command's output is limited in size
        folders = " ".join(shlex.quote(prefix + folder) for folder in (CONTROLS, DELETING, PARTS, SNAPSHOTS))
        create_folders = f"mkdir -p {INCOMING} {folders}"
        delete_abandoned = f"find {INCOMING} -type f -mtime +1 -delete"
        list_sizes = f"find {folders} -type f -exec wc -c {{}} + > {listing}"  # writes "SIZE KEY" for every file
        list_recent = f"find {folders} -mtime -{ORPHAN_SECONDS // 86_400} >> {listing}"  # appends "KEY" if it is recent
        self._copy.run(f"{create_folders} && {delete_abandoned} && {list_sizes} && {list_recent}")
        with self._copy.fetched(listing, remove=True) as file:
            lines = file.read_text(errors="replace").splitlines()
        now = unix_seconds()
        recent_keys = set(lines)  # the "SIZE KEY" lines match no key
        for line in lines:
            size, _, key = line.strip().partition(" ")
            if size.isdecimal() and key.startswith(prefix):  # this skips the "KEY" lines and the totals of `wc`
                modified = now if key in recent_keys else 0
                yield Info(key.replace("//", "/"), int(size), "", modified)

    def read(self, info: Info, write: Write) -> None:
        with self._copy.fetched(info.key) as file:
            write(memoryview(file.read_bytes()))

    def write(self, key: str, source: Source, path: Path | None = None, archived: Info | None = None) -> None:
        from node.backup.ssh_copy import Item  # a reader of buckets need not load SSH and TLS

        scratch = None if path else self._scratch(source.size)  # the transfer needs a local file
        incoming = INCOMING + key.rpartition("/")[2]
        try:
            content_hash = _hash_and_copy(source, scratch)
            record = Record(key, 0, "", NO_DIGEST, content_hash, source.size)  # for the transfer's verification
            if not self._copy.transfer([Item(record, path or scratch or Path(), incoming)]):
                raise BlobChangedError(f"{key} arrived at the backup host with other bytes")
        finally:
            if scratch:
                scratch.unlink(missing_ok=True)
        self._copy.run(shlex.join(["mv", "-f", incoming, key]))

    def delete(self, keys: Sequence[str]) -> None:
        self._copy.run_for("rm -f {words}", keys)


def _hash_and_copy(source: Source, copy: Path | None) -> bytes:
    """Return the BLAKE3 of a source, and write it to the new file `copy` if one is given."""
    hasher = blake3()
    with copy.open("xb") if copy else nullcontext() as file:
        for piece in Body(source, 0, source.size).pieces():
            hasher.update(piece)
            if file is not None:
                file.write(piece)
    return hasher.digest()
