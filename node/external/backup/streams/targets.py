"""The storage that holds backed-up streams: a bucket or an SSH host.

Keys are relative to the backup's prefix or directory. Everything here blocks.
"""

from __future__ import annotations

import os
import shlex
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from blake3 import blake3

from node.external.backup.objects import Keys
from node.external.backup.ssh_copy import Item, SshBackup
from node.external.objectstore.values import ANYTHING, Info, Source
from node.reader.backups.layout import CONTROLS, DELETING, PARTS, SNAPSHOTS
from protocol.chunks import CHUNK_BYTES
from protocol.retention.backup_retention import ORPHAN_SECONDS
from protocol.values import NO_DIGEST, Record
from storage.errors import BlobChangedError

if TYPE_CHECKING:
    from node.external.objectstore.bucket import Bucket

STREAMS = 4  # per large part: enough for a fast link, and a crash loses only 32 MiB
DELETIONS_AT_ONCE = 8
INCOMING = ".spore/incoming/"  # on an SSH host: files that are not verified yet

Write = Callable[[memoryview], object]


class Readable(Protocol):
    def objects(self, prefix: str) -> Iterable[Info]:
        """List the objects below a prefix. For one stream, its markers are listed before its parts."""

    def read(self, info: Info, write: Write) -> None: ...


class Target(Readable, Protocol):
    def write(self, key: str, source: Source, path: Path | None = None) -> None:
        """Store and verify an object, which appears whole or not at all. `path` is a file with the same bytes."""

    def delete(self, keys: Sequence[str]) -> None: ...


class BucketTarget:
    """Raises BucketError."""

    def __init__(self, bucket: Bucket) -> None:
        self.bucket, self._prefix = bucket, Keys(bucket.location.prefix.rstrip("/")).prefix

    def objects(self, prefix: str) -> Iterator[Info]:
        folder = self._prefix + prefix
        listed = list(self.bucket.objects(folder))
        if any(first.key > second.key for first, second in pairwise(listed)):  # markers may have come last
            listed = [*self.bucket.objects(folder + DELETING), *self.bucket.objects(folder)]
        for info in listed:
            yield Info(info.key.removeprefix(self._prefix), info.size, info.etag, info.modified)

    def read(self, info: Info, write: Write, first: int = 0, end: int | None = None) -> None:
        self.bucket.read(Info(self._prefix + info.key, info.size, info.etag), write, first, end)

    def write(self, key: str, source: Source, path: Path | None = None) -> None:
        from node.external.objectstore.uploads import upload

        upload(self.bucket, self._prefix + key, source, key.rpartition("/")[2], ANYTHING, streams=STREAMS)

    def delete(self, keys: Sequence[str]) -> None:
        with ThreadPoolExecutor(DELETIONS_AT_ONCE, thread_name_prefix="outside") as threads:
            list(threads.map(self.bucket.delete, (self._prefix + key for key in keys)))


class SshTarget:
    """Raises what `SshBackup` raises. A listed file's time is the present, or 0 after `ORPHAN_SECONDS`."""

    def __init__(self, copy: SshBackup, scratch: Callable[[int], Path]) -> None:
        """`scratch(size)` returns an unused local path on a disk with that much space."""
        self._copy, self._scratch = copy, scratch

    def objects(self, prefix: str) -> Iterator[Info]:
        listing = f"{INCOMING}list-{os.urandom(8).hex()}"  # a command's output is limited in size
        folders = " ".join(shlex.quote(prefix + folder) for folder in (CONTROLS, DELETING, PARTS, SNAPSHOTS))
        is_recent = f"-mtime -{ORPHAN_SECONDS // 86_400}"
        find = f"find {folders} -type f -exec wc -c {{}} + > {listing} && find {folders} {is_recent} >> {listing}"
        self._copy.run(f"mkdir -p {INCOMING} {folders} && find {INCOMING} -type f -mtime +1 -delete && {find}")
        with tempfile.TemporaryDirectory(prefix="spore-external-") as folder:
            lines = self._copy.fetch(listing, Path(folder), remove=True).read_text(errors="replace").splitlines()
        recent = dict.fromkeys(lines, int(time.time()))
        for size, _, key in (line.strip().partition(" ") for line in lines):
            if size.isdecimal() and key.startswith(prefix):
                yield Info(key.replace("//", "/"), int(size), "", recent.get(key, 0))

    def read(self, info: Info, write: Write) -> None:
        with tempfile.TemporaryDirectory(prefix="spore-external-") as folder:
            write(memoryview(self._copy.fetch(info.key, Path(folder)).read_bytes()))

    def write(self, key: str, source: Source, path: Path | None = None) -> None:
        scratch = None if path else self._scratch(source.size)
        try:
            plain, incoming = _hash_and_copy(source, scratch), INCOMING + key.rpartition("/")[2]
            record = Record(key, 0, "", NO_DIGEST, plain, source.size)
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
    plain, block = blake3(), memoryview(bytearray(CHUNK_BYTES))
    with copy.open("xb") if copy else nullcontext() as file:
        for offset in range(0, source.size, CHUNK_BYTES):
            piece = block[: source.read_into(block, offset)]
            plain.update(piece)
            if file is not None:
                file.write(piece)
    return plain.digest()
