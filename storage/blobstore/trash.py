"""The trash: `.spore/trash/` keeps deleted, expired and superseded versions for a day, while there is free space.

An entry is `<id>.json` (the record), `<id>` (the file or directory, moved here by rename) and, for a directory,
`<id>.listing`. An entry has no data file if another entry or a live artifact has the same bytes. The id carries
everything that eviction needs, so one directory listing rebuilds the index. Nodes that share a root share the trash,
and each of them may evict any entry.

No promise depends on the trash. `DiskSpace` evicts from it before every decision that its size could change.
"""

from __future__ import annotations

import errno
import json
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from hashlib import blake2b
from heapq import nsmallest
from pathlib import Path
from typing import Any, NamedTuple

from protocol.errors import Code, SporeError
from protocol.multimap import Multimap
from protocol.names import is_folder
from protocol.values import SNAPSHOT_MARK, SPACE_MARK, Digest, Record, State
from protocol.wire.rows import pack_record, unpack_record
from storage.archive.tree import read_tree, remove_tree
from storage.blobstore.blobs import Blob, FileBlob, write_blob
from storage.blobstore.disk_space import BLOCK_BYTES, TrashSize
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.safe_paths import StatSignature, place_of, signature_of
from storage.blobstore.store import Store
from storage.blobstore.trees import layout_of
from storage.errors import StoreError
from storage.files import FileLayer, opened
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.walk import make_deletable

SECOND_NS = 1_000_000_000
KEPT_SECONDS = 24 * 3600
SYNCED_BYTES_MIN = 1 << 20  # smaller entries are not synced: deleting thousands of files must not stall the disk
ENTRIES_MAX = 100_000  # about 60 MB of index, and at most 300,000 inodes outside directory artifacts
SUPERSEDED_MAX = 20  # per name and writer: a file that is saved every minute must not displace all others
SNAPSHOTS_MAX = 4  # per live database, which is superseded every few seconds
SNAPSHOT_PERIOD_NS = 3600 * SECOND_NS  # a growing database keeps only its last snapshot of each such period
RELOAD_SECONDS = 60.0  # between periodic listings of a shared trash; a shortage of space lists it at once
MTIME_SLACK_NS = 2 * SECOND_NS  # a directory modified this recently may change again with the same mtime
EXPIRED_PER_CALL = 2_000  # bounds the time for which expiry occupies a disk thread
PAGE_ENTRIES = 1_000  # records that one call of `page` reads

_ID = re.compile(
    r"([0-9a-f]{16})-(superseded|expired|deleted)-(own|replica)-([0-9]{1,19})-([0-9a-f]{16})-([0-9a-f]{64})"
)


class TrashReason(StrEnum):
    """Why a version was dropped, in eviction order: an explicit deletion is kept longest."""

    SUPERSEDED = "superseded"
    EXPIRED = "expired"
    DELETED = "deleted"


class Dropped(NamedTuple):
    """A version that was deleted, expired or superseded, and which of these applies."""

    record: Record
    reason: TrashReason

    @classmethod
    def of(cls, record: Record, remaining: Sequence[Record]) -> Dropped:
        """Classify a removed version as deleted, superseded or expired, from the name's remaining records."""
        newer = [version for version in remaining if version.order > record.order]
        by_users = (version for version in newer if SPACE_MARK not in version.meta)
        if any(version.state is State.DELETED or version.deletes(record.digest) for version in by_users):
            return cls(record, TrashReason.DELETED)
        return cls(record, TrashReason.SUPERSEDED if newer else TrashReason.EXPIRED)


class Trashed(NamedTuple):
    """A version that can be restored from some node's trash."""

    record: Record
    reason: TrashReason
    at_ns: int

    def packed(self) -> dict[str, Any]:
        """The JSON form, used both in `<id>.json` and between nodes."""
        record = [field.hex() if isinstance(field, bytes) else field for field in pack_record(self.record)]
        return {"record": record, "reason": str(self.reason), "at_ns": self.at_ns}

    @classmethod
    def unpacked(cls, fields: object) -> Trashed:
        """Parse the JSON form. Raises ValueError."""
        match fields:
            case {"record": [name, hlc, origin, str(digest), str(plain), *rest], "reason": str(why), "at_ns": int(at)}:
                row = [name, hlc, origin, bytes.fromhex(digest), bytes.fromhex(plain), *rest]
                return cls(unpack_record(row), TrashReason(why), at)
        raise ValueError("a trash entry needs record, reason and at_ns")


@dataclass(frozen=True, slots=True)
class _Entry:
    at_ns: int
    reason: TrashReason
    replica: bool  # written by another node, so it counts against `max_bytes`
    disk_bytes: int  # 0: the entry has no data file
    group: str  # a hash of the name and the origin
    digest: Digest

    @property
    def id(self) -> str:
        owner = "replica" if self.replica else "own"
        return f"{self.at_ns:016x}-{self.reason}-{owner}-{self.disk_bytes}-{self.group}-{self.digest.hex()}"

    @classmethod
    def parsed(cls, name: str) -> _Entry | None:
        found = _ID.fullmatch(name.partition(".")[0])
        if found is None:
            return None
        at, reason, owner, size, group, digest = found.groups()
        return cls(int(at, 16), TrashReason(reason), owner == "replica", int(size), group, bytes.fromhex(digest))


class OtherFileSystemError(SporeError):
    """The file is on another file system than the trash, so it can only be copied there."""

    code = Code.IO_ERROR


class Trash:
    """Keeps removed versions for a day. Thread-safe; blocks. `is_held` says whether the store has a digest."""

    def __init__(self, store: Store, files: FileLayer, is_held: Callable[[Digest], bool]) -> None:
        self._store = store
        self._files = files
        self._is_held = is_held
        self.clock_ns: Callable[[], int] = time.time_ns
        self._lock = threading.RLock()
        self._queues: dict[TrashReason, dict[_Entry, None]] = {reason: {} for reason in TrashReason}  # the oldest first
        self._redundant: dict[_Entry, None] = {}  # their bytes are being restored, so they are evicted first
        self._by_digest: Multimap[Digest, _Entry] = Multimap()
        self._by_group: Multimap[str, _Entry] = Multimap()
        self._readers: Counter[Digest] = Counter()
        self._size = TrashSize(0, 0)
        self._listed_mtime_ns: int | None = None
        self._listed_at = time.monotonic()

    @property
    def folder(self) -> Path:
        return self._store.own / "trash"

    # --- adding ---

    def move_in(self, dropped: Dropped, path: Path, listing: Path | None = None) -> bool:
        """Move a file or directory into the trash. Returns False, with `path` untouched, if that fails.

        The caller syncs the directory that contained `path`. Raises OtherFileSystemError.
        """
        try:
            entry = self._entry(dropped, _disk_bytes(self._files, path))
            with self._adding(entry, dropped) as target:
                if listing is not None:
                    with suppress(OSError):  # only needed on a file system that keeps no modes
                        self._files.link(listing, target.with_suffix(".listing"))
                self._files.rename(path, target)
        except OSError as error:
            if error.errno == errno.EXDEV:
                raise OtherFileSystemError from error
            return False
        return True

    def copy_in(self, dropped: Dropped, blob: Blob) -> None:
        """Copy a file that cannot be moved. The caller has checked for free space. A failure adds nothing."""
        entry = self._entry(dropped, _whole_blocks(blob.size) + BLOCK_BYTES)
        with suppress(OSError, StoreError), self._adding(entry, dropped) as target:
            self._write(target, lambda fd: write_blob(blob, fd), synced=True)

    def refer(self, dropped: Dropped) -> None:
        """Add a trash entry without data, for a version whose content is in another entry or a live artifact."""
        entry = self._entry(dropped, 0)
        with self._lock:
            twins = [other for other in self._by_digest.get(entry.digest) if other.group == entry.group]
            if any(twin.disk_bytes for twin in twins) or not self._has_bytes(entry.digest):
                return
        with suppress(OSError), self._adding(entry, dropped):
            pass

    def _entry(self, dropped: Dropped, disk_bytes: int) -> _Entry:
        record = dropped.record
        group = blake2b(f"{record.name}\0{record.origin}".encode(), digest_size=8).hexdigest()
        replica = record.origin != self._store.node
        return _Entry(self.clock_ns(), dropped.reason, replica, disk_bytes, group, record.digest)

    @contextmanager
    def _adding(self, entry: _Entry, dropped: Dropped) -> Iterator[Path]:
        """Write the record, let the body create the data file at the yielded path, then index the entry."""
        target = self.folder / entry.id
        content = json.dumps(Trashed(*dropped, entry.at_ns).packed()).encode()
        synced = entry.disk_bytes >= SYNCED_BYTES_MIN
        try:
            with suppress(FileExistsError):
                self._files.mkdir(self.folder)
                self._files.fsync_dir(self._store.own)
            self._write(target.with_suffix(".json"), lambda fd: self._files.write(fd, content), synced)
            yield target
        except BaseException:
            self._delete_files(entry)
            raise
        if synced:
            with suppress(OSError):  # the data has moved already, and is worth keeping even if this sync fails
                self._files.fsync_dir(self.folder)
        with self._lock:
            self._index(entry)
            for displaced in self._displaced_by(entry, SNAPSHOT_MARK in dropped.record.meta):
                self._delete(displaced)
            while sum(map(len, self._queues.values())) > ENTRIES_MAX and self.evict(1):
                pass

    def _write(self, path: Path, fill: Callable[[int], object], synced: bool) -> None:
        with opened(self._files, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as fd:
            fill(fd)
            if synced:
                self._files.fsync(fd)

    def _displaced_by(self, entry: _Entry, snapshot: bool) -> list[_Entry]:
        """The earlier entries of the same name that a new entry makes unnecessary, or pushes over the limit.

        A snapshot that is smaller than its predecessor does not displace it: rows may have been deleted by mistake.
        """
        earlier = [other for other in self._by_group.get(entry.group) if other != entry]
        twins = [other for other in earlier if other.digest == entry.digest]
        if entry.reason is not TrashReason.SUPERSEDED:
            return twins
        superseded = [other for other in earlier if other.reason is TrashReason.SUPERSEDED and other not in twins]
        displaced = [twin for twin in twins if twin.reason is TrashReason.SUPERSEDED]
        if snapshot and superseded:
            last = superseded[-1]
            same_period = last.at_ns // SNAPSHOT_PERIOD_NS == entry.at_ns // SNAPSHOT_PERIOD_NS
            if same_period and last.disk_bytes <= entry.disk_bytes:
                displaced.append(superseded.pop())
        others_max = (SNAPSHOTS_MAX if snapshot else SUPERSEDED_MAX) - 1
        return displaced + superseded[:-others_max]

    # --- evicting ---

    def size(self, exact: bool = False) -> TrashSize:
        """The disk space in use. `exact` first picks up the changes made by other nodes of a shared root."""
        with self._lock:
            if exact and self._store.shared:
                self.reload()
            return self._size

    def evict(self, size_bytes: int, replicas_only: bool = False) -> bool:
        """Delete entries until they add up to `size_bytes`; returns whether any entry was deleted."""
        with self._lock:
            chosen: dict[_Entry, None] = {}
            for entry in (entry for queue in (self._redundant, *self._queues.values()) for entry in queue):
                if size_bytes <= 0:
                    break
                if entry not in chosen and entry.digest not in self._readers and (entry.replica or not replicas_only):
                    chosen[entry] = None
                    size_bytes -= entry.disk_bytes + BLOCK_BYTES
            for entry in chosen:
                self._delete(entry)
            return bool(chosen)

    def evict_first(self, digests: Iterable[Digest]) -> None:
        """Mark the entries of these digests for eviction before all others: their content is being stored again."""
        with self._lock:
            self._redundant.update(dict.fromkeys(entry for digest in digests for entry in self._by_digest.get(digest)))

    def expire(self) -> None:
        """Delete the entries that are older than a day. Call this every few seconds."""
        if self._store.shared and time.monotonic() - self._listed_at > RELOAD_SECONDS:
            self.reload()
        before_ns = self.clock_ns() - KEPT_SECONDS * SECOND_NS
        for queue in self._queues.values():
            for _ in range(EXPIRED_PER_CALL):
                with self._lock:
                    oldest = next(iter(queue), None)
                    if oldest is None or oldest.at_ns > before_ns or oldest.digest in self._readers:
                        break
                    self._delete(oldest)

    def _delete(self, entry: _Entry) -> None:
        self._unindex(entry)
        self._delete_files(entry)

    def _delete_files(self, entry: _Entry) -> None:
        """Delete the record first, so that a half-deleted directory is never offered. `reload` finds any leftovers."""
        target = self.folder / entry.id
        for path in (target.with_suffix(".json"), target.with_suffix(".listing"), target):
            with suppress(OSError):
                if path.is_dir():
                    make_deletable(path)
                    remove_tree(path)
                else:
                    self._files.unlink(path)

    # --- the index ---

    def reload(self) -> None:
        """Rebuild the index from the directory, if the directory has changed since the last call."""
        with self._lock:
            self._listed_at = time.monotonic()
            try:
                mtime_ns = _current_mtime_ns(self.folder)
                if mtime_ns == self._listed_mtime_ns:
                    return
                names = self._files.listdir(self.folder)
            except FileNotFoundError:
                mtime_ns, names = 0, []
            except OSError:
                return  # keep the index that we have; the store reports its own failure
            self._listed_mtime_ns = mtime_ns if abs(time.time_ns() - mtime_ns) > MTIME_SLACK_NS else None
            known = {entry.id: entry for queue in self._queues.values() for entry in queue}
            found = {name.partition(".")[0] for name in names}
            for gone in known.keys() - found:
                self._unindex(known[gone])
            for entry in filter(None, map(_Entry.parsed, sorted(found - known.keys()))):
                self._index(entry)

    def _index(self, entry: _Entry) -> None:
        if entry not in self._queues[entry.reason]:
            self._queues[entry.reason][entry] = None
            self._by_digest.add(entry.digest, entry)
            self._by_group.add(entry.group, entry)
            self._count(entry, 1)

    def _unindex(self, entry: _Entry) -> None:
        del self._queues[entry.reason][entry]
        self._redundant.pop(entry, None)
        self._by_digest.discard(entry.digest, entry)
        self._by_group.discard(entry.group, entry)
        self._count(entry, -1)

    def _count(self, entry: _Entry, sign: int) -> None:
        change = sign * (entry.disk_bytes + BLOCK_BYTES)  # the record takes a block, too
        self._size = TrashSize(self._size.total_bytes + change, self._size.replica_bytes + change * entry.replica)

    def _has_bytes(self, digest: Digest) -> bool:
        entries = self._by_digest.get(digest)
        return any(each.disk_bytes and (self.folder / each.id).exists() for each in entries) or self._is_held(digest)

    # --- reading ---

    def page(self, after: str = "") -> tuple[list[Trashed], str]:
        """The restorable versions that follow the cursor `after`, and the next cursor ("" at the end)."""
        if not after:
            self.size(exact=True)
        with self._lock:
            entries = [entry for queue in self._queues.values() for entry in queue]
        first_ns = int(after[:16] or "0", 16)
        later = (entry for entry in entries if entry.at_ns > first_ns or (entry.at_ns == first_ns and entry.id > after))
        page = nsmallest(PAGE_ENTRIES, later, key=lambda entry: entry.id)
        found = []
        for entry in page:
            with suppress(OSError, ValueError):  # evicted just now, or torn by a crash
                if self._has_bytes(entry.digest):
                    found.append(self._read(entry))
        return found, page[-1].id if len(page) == PAGE_ENTRIES else ""

    def _read(self, entry: _Entry) -> Trashed:
        return Trashed.unpacked(json.loads((self.folder / f"{entry.id}.json").read_bytes()))

    @contextmanager
    def protected(self, digest: Digest) -> Iterator[None]:
        """Prevent eviction of a digest's entries during a restore, whose own space request could trigger it."""
        with self._lock:
            self._readers[digest] += 1
        try:
            yield
        finally:
            with self._lock:
                self._readers -= Counter([digest])

    def open(self, digest: Digest) -> Blob | None:
        """The bytes that were trashed under a digest. They are not verified: the caller must hash them."""
        with self._lock:
            entries = [entry for entry in self._by_digest.get(digest) if entry.disk_bytes]
        for entry in reversed(entries):
            with suppress(OSError, ValueError):
                return self._open(entry)
        return None

    def _open(self, entry: _Entry) -> Blob:
        path = self.folder / entry.id
        relpath = path.relative_to(self._store.root).as_posix()
        if is_folder(self._read(entry).record.name) and path.is_dir():  # `copy_in` stores a directory as its archive
            tree = read_tree(path)
            layout = layout_of(path.with_suffix(".listing"), tree)
            place = place_of(
                f"{relpath}/", entry.digest, StatSignature(tree.device, tree.mark, layout.size, tree.mtime_ns)
            )
            return FolderBlob(place, path, tree, layout, lambda place, why: None)
        fd = self._files.open(path, FILE_FLAGS)
        stamp = signature_of(self._files.fstat(fd))
        return FileBlob(self._files, fd, place_of(relpath, entry.digest, stamp), stamp, lambda place, why: None)


def _whole_blocks(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES


def _disk_bytes(files: FileLayer, path: Path) -> int:
    """An upper estimate of the space that deleting a file or directory frees; never 0."""
    if not path.is_dir():
        return _whole_blocks(files.lstat(path).st_size) + BLOCK_BYTES
    return sum(_whole_blocks(entry.size) + BLOCK_BYTES for entry in read_tree(path).listing.entries) + 2 * BLOCK_BYTES


def _current_mtime_ns(folder: Path) -> int:
    """The mtime of a directory. Opening it makes an NFS client revalidate its cached attributes."""
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return os.fstat(fd).st_mtime_ns
    finally:
        os.close(fd)
