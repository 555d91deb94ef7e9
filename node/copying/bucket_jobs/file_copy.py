"""Uploads or downloads one file. Both follow the steps of a multipart upload, so nodes can share either."""

import hashlib
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Protocol

from node.copying.bucket_jobs.download_dir import DownloadPath, stamp_ns
from node.copying.bucket_jobs.jobs import TransferError
from node.copying.bucket_jobs.partition import Entry
from node.copying.bucket_jobs.upload_dir import PARTIAL, FileSource
from node.copying.mirror.endpoint.disk import sequential_writer
from node.copying.mirror.endpoint.drive_cache import flush_drive
from node.objectstore.bucket import Bucket
from node.objectstore.comparison import fitting, has_md5, is_same, own_part_sizes, summed
from node.objectstore.session import PIECE_BYTES
from node.objectstore.uploads import VERSION, MultipartUpload, ranges, upload
from node.objectstore.values import (
    BucketDeniedError,
    BucketError,
    Info,
    ObjectConflictError,
    ObjectMissingError,
    Source,
)
from protocol.errors import Code
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FOLDER_FLAGS


class Opened(Source, Protocol):
    @property
    def version(self) -> str: ...

    def close(self) -> None: ...


class FileCopy(Protocol):
    """Uploads or downloads one file. `send` is thread-safe. Raises BucketError, TransferError and OSError."""

    size: int
    replaces: bool  # the destination has other content under this name
    kept: str  # the path where the replaced file is kept
    one_completes: bool  # `finish` sends a part, so only one node may call it

    @property
    def ranges(self) -> Sequence[tuple[int, int]]:
        """The offset and size of each part, after `find` or `begin`."""

    def is_there(self) -> bool:
        """Return whether the destination already has this content. Call it first."""

    def whole(self) -> None:
        """Copy a small file in one request."""

    def find(self) -> bool:
        """Return whether any node has begun the multipart copy."""

    def has_ended(self) -> bool:
        """Return whether another node has completed the multipart copy. Call it when `find` finds none running."""

    def begin(self) -> None: ...

    def refresh_parts(self) -> None:
        """Refresh the list of finished parts. Raises ObjectMissingError if the copy was completed or aborted."""

    def missing_parts(self) -> list[int]: ...

    def send(self, number: int) -> None: ...

    def final_bytes(self) -> int:
        """Return the number of bytes that `finish` will copy."""

    def finish(self) -> None: ...

    def close(self) -> None: ...


class Upload(MultipartUpload):
    kept, one_completes = "", True
    _source: Opened

    def __init__(self, bucket: Bucket, key: str, source: Opened, entry: Entry, may_replace: bool) -> None:
        try:
            super().__init__(bucket, key, source, source.version)
        except BucketError:  # the file is too large
            source.close()
            raise
        self._may_replace = may_replace
        self._existing, self._known = entry.info, entry.listed
        self.size, self.replaces = source.size, False

    def is_there(self) -> bool:
        if not self._known:
            with suppress(BucketDeniedError):  # write-only credentials cannot stat
                self._existing = self._bucket.stat(self._key)
        self._known = False
        if self._existing is not None and is_same(self._bucket, self._existing, self._source, self._source.version):
            return True
        self.replaces = self._existing is not None
        if self.replaces and not self._may_replace:
            advice = "perhaps from another node; put {node} into the destination, or pass --overwrite"
            raise TransferError(f"{self._bucket.named(self._key)} has other content, {advice}", Code.CONFLICT)
        return False

    def whole(self) -> None:
        self._write(partial(upload, self._bucket, self._key, self._source, self._source.version))

    def has_ended(self) -> bool:
        return self.finished() is not None

    def finish(self) -> None:
        self._write(self.complete)

    def _write(self, replacing: Callable[[Info | None], Info]) -> None:
        try:
            replacing(self._existing)
        except ObjectConflictError:
            if not self.is_there():  # otherwise a node with the same file uploaded it after the listing
                raise

    def close(self) -> None:
        self._source.close()


class Download:
    """Downloads one object. The parts of a large one are written to a single file in a temporary directory.

    That file's name is a hash of the object's size and ETag plus a random suffix, and acts as the upload ID. Each
    synced part has an empty marker file, whose name contains the part's MD5.
    """

    one_completes = False

    def __init__(self, bucket: Bucket, info: Info, target: DownloadPath, overwrite: bool, beside: bool) -> None:
        self._bucket, self._info, self._target, self._overwrite = bucket, info, target, overwrite
        self.size, self.replaces, self.kept = info.size, False, ""
        self.ranges = ranges(info.size)
        self._beside = self._partial = PARTIAL + _short(os.fsencode(target.name))
        self._locate = str if beside else target.staged
        self._label = _short(f"{info.size} {info.etag}".encode())
        self._folder, self._id = -1, ""
        self._noted: set[str] = set()

    def is_there(self) -> bool:
        status = self._target.status()
        self.replaces = status is not None
        if status is None or not stat.S_ISREG(status.st_mode) or status.st_size != self.size:
            return False
        stamped = status.st_mtime_ns == stamp_ns(self._info)
        if stamped and self.size > PIECE_BYTES:
            return True
        with closing(FileSource(self._target.opened(), self._target.path)) as file:
            if has_md5(file, self._info.md5):
                return True
            md5 = self._bucket.current(self._info).md5
            return has_md5(file, md5) if md5 else stamped

    def whole(self) -> None:
        self._target.require_space(self.size)
        descriptor, temp_file = self._target.temp_file()
        try:
            md5 = self._bucket.control.pool.downloads.call(partial(self._fetch, descriptor, 0, self.size), self.size)
            if md5.hex() != self._info.md5:
                self._verify(FileSource(descriptor, self._target.path))
            self.kept = self._target.publish(descriptor, self._target.folder, temp_file, self._info, self._overwrite)
        except BaseException:
            with suppress(OSError):
                os.unlink(temp_file, dir_fd=self._target.folder)
            raise
        finally:
            os.close(descriptor)

    def find(self) -> bool:
        self._leave()
        is_beside = os.access(self._beside, os.F_OK, dir_fd=self._target.folder)  # another node may have begun it
        self._partial = self._beside if is_beside else self._locate(self._beside)
        try:
            self._folder = os.open(self._partial, FOLDER_FLAGS, dir_fd=self._target.folder)
        except FileNotFoundError:
            return False
        self._noted = set(os.listdir(self._folder))
        self._id = min((name for name in self._noted if name.startswith(self._label) and "." not in name), default="")
        return bool(self._id)

    def has_ended(self) -> bool:
        status = self._target.status()
        return status is not None and (status.st_size, status.st_mtime_ns) == (self.size, stamp_ns(self._info))

    def begin(self) -> None:
        self._drop()  # discard the parts of an earlier object
        self._target.require_space(self.size)
        self._partial = self._locate(self._beside)
        with suppress(FileExistsError):
            os.mkdir(self._partial, dir_fd=self._target.folder)
        self.find()
        self._id = f"{self._label}-{secrets.token_hex(6)}"
        os.close(os.open(self._id, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666, dir_fd=self._folder))

    def refresh_parts(self) -> None:
        self._noted = set(os.listdir(self._folder))
        if self._id not in self._noted:
            raise ObjectMissingError(f"the partial download of {self._target.path} is gone")

    def missing_parts(self) -> list[int]:
        done = self._md5s()
        return [number for number in range(1, len(self.ranges) + 1) if number not in done]

    def _md5s(self) -> dict[int, bytes]:
        notes = (name.split(".") for name in list(self._noted) if name.startswith(f"{self._id}."))
        return {int(number): bytes.fromhex(md5) for _, number, md5 in notes}

    def send(self, number: int) -> None:
        first, size = self.ranges[number - 1]
        self._target.require_space(size)
        with self._part_file() as descriptor:
            md5 = self._fetch(descriptor, first, size)
            os.fsync(descriptor)
            flush_drive(descriptor)
        note = f"{self._id}.{number}.{md5.hex()}"
        os.close(os.open(note, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666, dir_fd=self._folder))
        self._noted.add(note)

    def final_bytes(self) -> int:
        return 0

    def finish(self) -> None:
        with self._part_file() as descriptor:
            if summed([md5 for _, md5 in sorted(self._md5s().items())]) != self._info.md5:
                self._verify(FileSource(descriptor, self._target.path))
            self.kept = self._target.publish(descriptor, self._folder, self._id, self._info, self._overwrite)
        self._drop()

    def close(self) -> None:
        self._leave()
        self._target.close()

    def _fetch(self, descriptor: int, first: int, size: int) -> bytes:
        """Download a byte range and return its MD5."""
        hasher = hashlib.md5(usedforsecurity=False)
        write = sequential_writer(descriptor, first)

        def hash_and_write(piece: memoryview) -> None:
            hasher.update(piece)
            write(piece)

        self._bucket.read(self._info, hash_and_write, first, first + size)
        return hasher.digest()

    def _verify(self, file: FileSource) -> None:
        """Check the download's size and MD5. The MD5 is skipped if another tool chose the object's part sizes."""
        there = self._bucket.current(self._info)
        # a server-side copy changes the parts
        cut_by_us = VERSION in there.metadata and fitting(own_part_sizes(self.size), self.size, there.md5)
        telling = there.md5 and ("-" not in there.md5 or cut_by_us)
        if file.size != self.size or (telling and not has_md5(file, there.md5)):
            self._drop()
            raise TransferError(f"{self._bucket.named(there.key)} does not match its MD5", Code.CHECKSUM_MISMATCH)

    @contextmanager
    def _part_file(self) -> Iterator[int]:
        """Open the file of the parts during a block. Raises ObjectMissingError if another node has ended the copy."""
        try:
            with open_descriptor(self._id, os.O_RDWR | os.O_NOFOLLOW, dir_fd=self._folder) as descriptor:
                yield descriptor
        except FileNotFoundError:
            raise ObjectMissingError(f"the partial download of {self._target.path} is gone") from None

    def _drop(self) -> None:
        shutil.rmtree(self._partial, ignore_errors=True, dir_fd=self._target.folder)

    def _leave(self) -> None:
        if self._folder >= 0:
            os.close(self._folder)
        self._folder = -1


def _short(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]
