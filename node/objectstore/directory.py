"""A directory as an object store, for `--to DIRECTORY`. Each object is the file at its key, and has no metadata.

It needs only fsync and atomic renames, because network volumes often lack file locks, hard links, modes and exact
times. An unmounted volume leaves another directory at its path, so a result counts only if its ID is still there.
"""

import errno
import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from hashlib import sha256
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn

from node.base.host.atomic_files import fsync_folder
from node.objectstore.bucket import Bucket
from node.objectstore.locations import OWN_FOLDER, Location, volume_id
from node.objectstore.session import PIECE_BYTES, Body
from node.objectstore.values import (
    ANYTHING,
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    Info,
    ObjectMissingError,
    Replaces,
    RequestControl,
    UnsupportedRequestError,
)
from storage.mounts import breaks_renamed_directories
from storage.portable.walk import ignore_error, walk

SYNC_BYTES = 64 << 20  # a sync of much more would look like an upload without progress
ABANDONED_SECONDS = 600  # since the last write to a draft; a writer that is only slow starts again
LOCK_SECONDS = 3.0  # a writer holds a lock for one small read; one that is only slow fails, and changes nothing
LOCK_POLL_SECONDS = 0.05
LOCK_TRIES = 600  # outlasts the 20 s for which sshfs caches the listing of a lock
DENIALS = (errno.EACCES, errno.EROFS)


class Directory(Bucket):
    """`location.bucket` is the path, and `location.profile` the volume's ID."""

    HAS_MULTIPART = False

    def __init__(self, location: Location, control: RequestControl) -> None:
        self.location = location
        self.control = control
        self._root = Path(location.bucket)
        self._drafts = self._root / OWN_FOLDER / "drafts"
        self.interrupted = {}  # it has no multipart uploads
        self._reached_bytes: dict[str, int] = {}  # by the key of each unfinished or failed write

    def close(self) -> None:
        """Do nothing: no file stays open."""

    def named(self, key: str) -> str:
        return str(self._root / key)

    def get(self, key: str) -> tuple[Info, bytes] | None:
        path = self._root / key
        with self._access(key, "read"), suppress(FileNotFoundError):
            os.scandir(path.parent).close()  # an NFS client revalidates its cached names when it opens their directory
            content = path.read_bytes()
            return Info(key, len(content), sha256(content).hexdigest()), content
        return None

    def stat(self, key: str) -> Info | None:
        """Describe a small object. Its ETag is a hash, because two versions may have the same size and time."""
        found = self.get(key)
        return found[0] if found else None

    def objects(self, prefix: str) -> Iterator[Info]:
        """List everything at once, without hidden files such as `.nfs0001`. Directories are read in key order."""
        folder, start = os.path.split(prefix)
        listed = []
        with self._access(prefix, "listed"), suppress(FileNotFoundError):
            for path, entry in walk(self._root / folder, enters=lambda path: path.startswith(start), by_name=True):
                key = os.path.join(folder, path)
                with suppress(FileNotFoundError):
                    if key.startswith(prefix) and entry.is_file() and not entry.name.startswith("."):
                        status = entry.stat()
                        listed.append(Info(key, status.st_size, str(status.st_mtime_ns), int(status.st_mtime)))
        yield from sorted(listed, key=attrgetter("key"))

    def read(self, info: Info, write: Callable[[memoryview], object], first: int = 0, end: int | None = None) -> None:
        """Stream a byte range. This detects no replacement, because the content of a stream's objects is verified."""
        for piece in self._pieces(info.key, first, info.size if end is None else min(end, info.size)):
            write(memoryview(piece))

    def _pieces(self, key: str, first: int, end: int) -> Iterator[bytes]:
        with self._access(key, "read"), (self._root / key).open("rb") as file:
            file.seek(first)
            for offset in range(first, end, PIECE_BYTES):
                self.control.check()
                piece = file.read(min(PIECE_BYTES, end - offset))
                self.control.count(received_bytes=len(piece))
                yield piece
            if file.tell() < end:
                raise BucketError(f"{self.named(key)} cannot be read: it is shorter than it was listed")

    def put(
        self, key: str, content: bytes | Body, replaces: Replaces = None, metadata: Mapping[str, str] | None = None
    ) -> Info:
        """Write a draft, and rename it. The result has no ETag; a later condition needs that of `stat`."""
        body = Body.of(content)
        path = self._root / key
        draft = self._drafts / f".{secrets.token_hex(16)}"
        self._require_volume()
        with self._access(key, "written"):
            self._drafts.mkdir(exist_ok=True)
            try:
                self._write_draft(draft, key, body)
                self._require_volume()
                path.parent.mkdir(parents=True, exist_ok=True)
                if replaces == ANYTHING:
                    draft.replace(path)
                else:
                    with _locked(path, draft) as locked_draft:
                        self.require(key, replaces)
                        locked_draft.replace(path)
            finally:
                _discard(draft)
            for folder in Path(key).parents:
                sync_names(self._root / folder)
        self._reached_bytes.pop(key, None)
        return Info(key, body.size, "")

    def _write_draft(self, draft: Path, key: str, body: Body) -> None:
        """Write a draft that only those may read who may write to the store. The run's files may be private."""
        writers = self._drafts.parent.stat().st_mode & 0o022
        mode = 0o600 | writers | writers << 1
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            self._discard_drafts_before(draft.stat().st_mtime - ABANDONED_SECONDS)  # by the volume's clock
            space = shutil.disk_usage(self._drafts)
            if space.total and space.free < body.size:  # the trainer may need the rest; some volumes state no size
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            for piece in body.pieces():
                self.control.check()
                file.write(piece)
                self._count_progress(key, file.tell())
                if file.tell() % SYNC_BYTES == 0:
                    os.fsync(file)
            body.source.check()
            file.flush()
            os.fsync(file)

    def _count_progress(self, key: str, written_bytes: int) -> None:
        """Count each byte of an object once. Otherwise the retries at a quota would keep the last flush waiting."""
        while (reached_bytes := self._reached_bytes.get(key, 0)) < written_bytes:
            count = self.control.pace(written_bytes - reached_bytes)
            self.control.check()
            self.control.count(sent_bytes=count)
            self._reached_bytes[key] = reached_bytes + count

    def _discard_drafts_before(self, moment: float) -> None:
        for _, entry in walk(self._drafts, ignore_error):
            with suppress(OSError):
                if entry.stat().st_mtime < moment:
                    _discard(Path(entry))

    def delete(self, key: str) -> None:
        self._require_volume()
        with self._access(key, "deleted"):
            (self._root / key).unlink(missing_ok=True)

    @contextmanager
    def _access(self, key: str, verb: str) -> Iterator[None]:
        """Turn an OSError into a BucketError, and check afterwards that the block has used the right volume."""
        self.control.check()
        try:
            yield
        except FileNotFoundError:
            raise ObjectMissingError(f"{self.named(key)} cannot be {verb}: it was deleted meanwhile") from None
        except OSError as error:
            kind = BucketDeniedError if error.errno in DENIALS else BucketError
            raise kind(f"{self.named(key)} cannot be {verb}: {error.strerror}") from None
        finally:
            self._require_volume()

    def _require_volume(self) -> None:
        has_other_id = self.location.profile and volume_id(self._root) != self.location.profile
        if has_other_id or not os.path.isdir(self._drafts.parent):
            why = f"its {OWN_FOLDER} directory is missing, unreadable or replaced"
            raise BucketUnavailableError(f"{self._root} is not available: {why}; check the path, and mount its volume")

    def _unsupported(self, *arguments: Any, **named: Any) -> NoReturn:
        raise UnsupportedRequestError(f"{self._root} is a directory, which stores only the snapshots of runs")

    copy = find_upload = begin_upload = parts = put_part = complete = drop_uploads = _unsupported
    create = connect = is_outage = _call_object = _md5 = _storage_options = _unsupported


@contextmanager
def _locked(path: Path, draft: Path) -> Iterator[Path]:
    """Move a draft into the lock directory of `path`, and yield its new path.

    The server refuses to rename a directory onto one that has a file, so a lock has one draft at a time. A lock is
    broken by deleting that draft. Its writer then has nothing to rename, however long it was frozen.

    A mount that cannot do this gets no lock, like a store that ignores conditional writes.
    """
    if breaks_renamed_directories(path):
        yield draft
        return
    lock = path.with_name(f".{path.name}.lock")
    own = draft.with_suffix(".lock")
    own.mkdir()
    try:
        draft.rename(own / draft.name)
        _acquire(own, lock)
        yield lock / draft.name
    finally:
        _release(own, draft.name)
        _release(lock, draft.name)


def _acquire(own: Path, lock: Path) -> None:
    first_seen: dict[str, float] = {}  # by the name of another writer's draft
    for tries_left in reversed(range(LOCK_TRIES)):
        now = time.monotonic()
        try:
            own.rename(lock)
            return
        except OSError:  # file systems differ in the error for an existing target
            if not tries_left:
                raise
        with suppress(OSError):
            for name in os.listdir(lock):
                if now - first_seen.setdefault(name, now) > LOCK_SECONDS:
                    _discard(lock / name)
            lock.rmdir()  # SMB does not replace an empty directory
        time.sleep(LOCK_POLL_SECONDS)


def _release(lock: Path, draft_name: str) -> None:
    _discard(lock / draft_name)
    with suppress(OSError):  # another writer has it by now
        lock.rmdir()


def _discard(draft: Path) -> None:
    with suppress(OSError):
        draft.unlink()


def sync_names(folder: Path) -> None:
    """Sync a directory, unless its file system has no such request and leaves that to its server."""
    try:
        fsync_folder(folder)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
