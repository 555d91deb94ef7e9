"""The files of `.spore/trash/`, which keeps dropped versions and retired snapshots. `retention.collector` decides.

A version is `<id>.json` (the record), `<id>` (the file or directory, moved here by rename) and, for a directory,
`<id>.listing`. It has no data file if another entry or a live artifact has the same bytes. A snapshot is only an
`<id>.json`, and a part only an `<id>`. Nodes that share a root share the trash, and each of them may evict any entry.

`DiskSpace` evicts from the trash before every decision that its size could change.
"""

import errno
import json
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from protocol.errors import Code, SporeError
from protocol.names import INDEX_KIND, called, is_composite, path_key
from protocol.retention.collector.collector import Collector
from protocol.retention.collector.entries import (
    GROUP_DIGITS,
    MS_NS,
    RECORD_BYTES,
    TrashEntry,
    group_of,
    run_of,
    unnamed_record,
)
from protocol.retention.collector.entries import TrashReason as TrashReason  # noqa: PLC0414 - a part of this module's interface
from protocol.retention.collector.margins import RESERVED_SAVES, UNKNOWN_RESERVE_BYTES
from protocol.retention.collector.snapshots import ManifestRows, Retired, TrashedSnapshot
from protocol.values import DIGEST_BYTES, SNAPSHOT_MARK, SPACE_MARK, Digest, Hlc, Record, State
from storage import presence
from storage.archive.tree import read_tree, remove_tree
from storage.blobstore.blobs import Blob, FileBlob, write_blob
from storage.blobstore.disk_space import BLOCK_BYTES, TrashSize, disk_usage
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.safe_paths import create_if_missing
from storage.blobstore.store import Store
from storage.blobstore.trash_entries import name_in, pack_retired, record_fields, record_from, unpack_retired
from storage.blobstore.trees import Trees, layout_of
from storage.files import FileLayer, opened
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.walk import make_deletable

SECOND_NS = 1_000_000_000
SYNCED_BYTES_MIN = 1 << 20  # smaller entries are not synced: deleting thousands of files must not stall the disk
RELOAD_SECONDS = 60.0  # between periodic listings of a shared trash; a shortage of space lists it at once
MTIME_SLACK_NS = 2 * SECOND_NS  # a directory modified this recently may change again with the same mtime
PAGE_ENTRIES = 1_000  # records that one call of `page` reads
TRAINER_DISK = "a trainer saves to its disk, whose free space cannot be known"
SWITCHED_OFF = "its trash_percent is 0"


class Dropped(NamedTuple):
    """A version that was deleted, expired or superseded, and which of these applies."""

    record: Record
    reason: TrashReason

    @classmethod
    def unnamed(cls, digest: Digest) -> Dropped:
        """Describe content whose record is gone."""
        return cls(unnamed_record(digest), TrashReason.PART)

    @classmethod
    def of(cls, record: Record, remaining: Sequence[Record]) -> Dropped:
        """Classify a removed version as deleted, superseded or expired, from the name's remaining records."""
        if is_composite(record.name):
            return cls(record, TrashReason.PART)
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
        return {"record": record_fields(self.record), "reason": str(self.reason), "at_ns": self.at_ns}

    @classmethod
    def unpacked(cls, fields: object) -> Trashed:
        """Parse the JSON form. Raises ValueError."""
        match fields:
            case {"record": record, "reason": str(why), "at_ns": int(at)}:
                return cls(record_from(record), TrashReason(why), at)
        raise ValueError("a trash entry needs record, reason and at_ns")


class Trainer(NamedTuple):
    """A watched directory that receives checkpoints."""

    folder: str
    stream: str
    is_attempt: bool  # `spore run` began the watch
    save_bytes: int = 0  # of its next save


class OtherFileSystemError(SporeError):
    """The file is on another file system than the trash, so it can only be copied there."""

    code = Code.IO_ERROR


class Trash:
    """Executes the collector's decisions. Thread-safe; blocks.

    `is_held` says whether the store has a digest, and `can_spare` whether the disk has room for more bytes.
    """

    def __init__(
        self,
        store: Store,
        files: FileLayer,
        is_held: Callable[[Digest], bool],
        catalog: ManifestRows | None,
        can_spare: Callable[[int], bool],
    ) -> None:
        self._store = store
        self._files = files
        self._is_held = is_held
        self.clock_ns: Callable[[], int] = time.time_ns
        self.monotonic_ns: Callable[[], int] = time.monotonic_ns
        self._lock = threading.RLock()
        self._readers_lock = threading.Lock()  # for the event loop, because `_lock` is held during disk access
        self._collector = Collector(store.node, catalog)
        self._contents = self._collector.contents
        self.admission = self._collector.admission
        self._can_spare = can_spare
        self._is_trainers_disk = False
        self.reserves: Counter[int] = Counter()  # by device: the bytes that stay free for its trainers
        self.reserve_bytes = 0  # the same for this disk, if its free space is known
        self._unwritten: dict[TrashEntry, bytes] = {}  # the records of snapshots; each collection tries again
        self._limit_bytes = 0  # of the last collection
        self._listed_mtime_ns: int | None = None
        self._listed_at = time.monotonic()

    @cached_property
    def folder(self) -> Path:
        return self._store.own / "trash"

    # --- adding ---

    def move_in(self, dropped: Dropped, path: Path, listing: Path | None = None) -> bool:
        """Move a file or directory into the trash. Returns False, with `path` untouched, if it has no room.

        The caller syncs the directory that contained `path`. Raises OtherFileSystemError, or OSError if it must stay.
        """
        try:
            entry = self._entry(dropped, disk_bytes_of(self._files, path))
            with self._adding(entry, dropped) as target:
                if listing is not None:
                    with suppress(OSError):  # only needed on a file system that keeps no modes
                        self._files.link(listing, target.with_suffix(".listing"))
                self._files.rename(path, target)
        except OSError as error:
            if error.errno == errno.EXDEV:
                raise OtherFileSystemError from error
            if error.errno == errno.EDQUOT or (error.errno == errno.ENOSPC and not self._can_spare(0)):
                return False  # otherwise no deletion could free a full disk
            raise
        return True

    def copy_in(self, dropped: Dropped, blob: Blob) -> None:
        """Copy a file that cannot be moved, if the disk has room for it. Raises OSError and StoreError."""
        if not self._can_spare(blob.size):
            return
        entry = self._entry(dropped, _whole_blocks(blob.size) + BLOCK_BYTES)
        with self._adding(entry, dropped) as target:
            self._write(target, lambda fd: write_blob(blob, fd), synced=True)

    def refer(self, dropped: Dropped) -> None:
        """Add a trash entry without data, for a version whose content is in another entry or a live artifact."""
        entry = self._entry(dropped, 0)
        with self._lock:
            twins = [other for other in self._contents.by_digest.get(entry.digest) if other.group == entry.group]
            if any(twin.disk_bytes for twin in twins) or not self.has(entry.digest):
                return
        with suppress(OSError), self._adding(entry, dropped):
            pass

    def could_keep(self, size_bytes: int) -> bool:
        """Whether an entry of this size is within the limit for content that spore retires by itself."""
        return size_bytes + RECORD_BYTES <= self._limit_bytes

    @contextmanager
    def adding_changed(self, relpath: str, size_bytes: int) -> Iterator[Path]:
        """Yield the directory of a new entry for a changed replica. The collector treats it as a superseded version."""
        group = path_key(relpath)[:GROUP_DIGITS]
        entry = TrashEntry(self.clock_ns(), TrashReason.SUPERSEDED, False, size_bytes, group, os.urandom(DIGEST_BYTES))
        target = self.folder / entry.id
        with self._lock, self.protected(entry.digest):
            create_if_missing(self._files, self.folder)
            self._files.mkdir(target)
            try:
                self._files.fsync_dir(self.folder)
                yield target
            finally:
                if self._files.listdir(target):
                    self._collector.add(entry)
                    self.collect(self._limit_bytes)  # older entries make room, while this one is protected
                else:
                    target.rmdir()

    def record(self, snapshots: Iterable[Retired]) -> None:
        """Durably record snapshots whose rows are about to be dropped. If that fails, their parts are still kept."""
        for each in snapshots:
            with self._lock:
                retired = self.admission.to_record(each)
                if retired is None:
                    continue
                content = json.dumps(pack_retired(retired)).encode()
                entry = self._entry(Dropped(retired.index, TrashReason.SNAPSHOT), len(content))
                self._contents.add(entry, TrashedSnapshot(retired))
                self._unwritten[entry] = content
        self._write_records()

    def _write_records(self) -> None:
        with suppress(OSError):
            for entry in [*self._unwritten]:
                with self._lock:
                    if entry in self._unwritten:
                        create_if_missing(self._files, self.folder)
                        self._delete_files(entry)  # of an earlier try
                        self._write_json(entry, self._unwritten[entry], synced=True)
                        del self._unwritten[entry]
            self._files.fsync_dir(self.folder)

    def named_part(self, digest: Digest) -> Dropped | None:
        """Describe content that a snapshot in the trash names, so that it is kept when its replica is removed."""
        with self._lock:
            is_trashed = any(entry.has_content for entry in self._contents.by_digest.get(digest))
        if is_trashed or digest not in self._contents.named:
            return None
        return Dropped.unnamed(digest)

    def _entry(self, dropped: Dropped, disk_bytes: int) -> TrashEntry:
        record = dropped.record
        replica = record.origin != self._store.node
        return TrashEntry(self.clock_ns(), dropped.reason, replica, disk_bytes, group_of(record), record.digest)

    @contextmanager
    def _adding(self, entry: TrashEntry, dropped: Dropped) -> Iterator[Path]:
        """Write the record, let the body create the data file at the yielded path, then index the entry."""
        synced = entry.disk_bytes >= SYNCED_BYTES_MIN
        try:
            create_if_missing(self._files, self.folder)
            if entry.reason is not TrashReason.PART:
                self._write_json(entry, json.dumps(Trashed(*dropped, entry.at_ns).packed()).encode(), synced)
            yield self.folder / entry.id
        except BaseException:
            self._delete_files(entry)
            raise
        if synced:
            with suppress(OSError):  # the data has moved already, and is worth keeping even if this sync fails
                self._files.fsync_dir(self.folder)
        with self._lock:
            self._collector.add(entry, SNAPSHOT_MARK in dropped.record.meta)
            name = called(dropped.record.name)
            self._contents.note_name(entry, name)
            if self.admission.is_erased(dropped.record):
                self._collector.erase(name, [entry])
            self._delete_removed()

    def _write_json(self, entry: TrashEntry, content: bytes, synced: bool) -> None:
        self._write(self.folder / f"{entry.id}.json", lambda fd: self._files.write(fd, content), synced)

    def _write(self, path: Path, fill: Callable[[int], object], synced: bool) -> None:
        with opened(self._files, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as fd:
            fill(fd)
            if synced:
                self._files.fsync(fd)

    # --- evicting ---

    def size(self, exact: bool = False) -> TrashSize:
        """The disk space in use. `exact` first picks up the changes made by other nodes of a shared root."""
        with self._lock:
            if exact and self._store.shared:
                self.reload()
            entry_count = sum(map(len, self._contents.queues.values()))
            return TrashSize(self._contents.total_bytes(), self._contents.replica_bytes, entry_count)

    def evict(self, size_bytes: int, replicas_only: bool = False) -> bool:
        """Delete entries until they add up to `size_bytes`; returns whether any entry was deleted."""
        with self._lock:
            self._collector.evict(size_bytes, replicas_only)
            return self._delete_removed()

    def evict_first(self, digests: Iterable[Digest]) -> None:
        """Mark the entries of these digests for eviction before all others: their content is being stored again."""
        with self._lock:
            for digest in digests:
                self._contents.redundant.update(dict.fromkeys(self._contents.by_digest.get(digest)))

    def collect(self, limit_bytes: int) -> None:
        """Delete the entries that are too old or exceed the limit. Call this every few seconds."""
        with self._lock:
            if self._unwritten:
                self._write_records()
            self._limit_bytes = limit_bytes
            self.admission.no_room = TRAINER_DISK if self._is_trainers_disk else ""
            if not limit_bytes:
                self.admission.no_room = SWITCHED_OFF
            is_full = self._collector.retired_bytes() > limit_bytes
            if self._store.shared and (is_full or time.monotonic() - self._listed_at > RELOAD_SECONDS):
                self.reload()
            self._collector.collect(self.clock_ns() // MS_NS, self.monotonic_ns() // MS_NS, limit_bytes)
            self._delete_removed()

    def note_trainers(self, trainers: Iterable[Trainer], may_hide_quota: Callable[[Path, int], bool]) -> None:
        """Leave room for the next saves of these trainers, or accept nothing if that room cannot be known.

        A mere watch may have no trainer, so it ends only its own trash.
        """
        has_attempt = False
        reserves: Counter[int] = Counter()
        for folder, stream, is_attempt, save_bytes in trainers:
            with suppress(OSError):
                device = self._files.stat(Path(folder)).st_dev
                is_unknown = may_hide_quota(Path(folder), device)
                reserves[device] += UNKNOWN_RESERVE_BYTES if is_unknown else RESERVED_SAVES * save_bytes
                if is_unknown and device == self._store.device:
                    self.admission.local_runs.add(run_of(stream))
                    has_attempt |= is_attempt
        self._is_trainers_disk = has_attempt
        self.reserves = reserves
        own_bytes = reserves[self._store.device]
        self.reserve_bytes = own_bytes if own_bytes < UNKNOWN_RESERVE_BYTES else 0

    def may_copy_from(self, path: Path) -> bool:
        """Whether the trainers on another volume can spare a file's space until it is copied. Raises OSError."""
        usage = disk_usage(self._files, path)
        if usage is None:
            return False
        status = self._files.lstat(path)
        return self.could_keep(status.st_size) and usage.available_bytes >= self.reserves[status.st_dev]

    def no_room(self) -> str:
        """Return why this node keeps no retired snapshots, or ""."""
        return self.admission.no_room

    def erase(self, name: str, until: Hlc) -> None:
        """Delete a name's versions and snapshots up to a time, and those that this process drops later."""
        with self._lock:
            self.admission.erased[name] = max(until, self.admission.erased.get(name, until))
            self.size(exact=True)
            erased = []
            for entry in self._contents.versions(name):
                if not self._may_begin_with(entry, name):
                    continue
                with suppress(OSError, ValueError):
                    record = self._read(entry).record
                    if called(record.name) == name and self.admission.is_erased(record):
                        erased.append(entry)
            self._collector.erase(name, erased)
            self._delete_removed()

    def empty(self, run: str, spared: Iterable[str]) -> None:
        """Delete a run's retired snapshots."""
        with self._lock:
            self.size(exact=True)
            self._collector.empty(run, spared)
            self._delete_removed()

    def _delete_removed(self) -> bool:
        removed = self._collector.take_removed()
        for entry in removed:
            self._unwritten.pop(entry, None)
            self._delete_files(entry)
        return bool(removed)

    def _delete_files(self, entry: TrashEntry) -> None:
        """Delete the record first, so that a half-deleted directory is never offered. `reload` finds any leftovers."""
        target = self.folder / entry.id
        for path in (target.with_suffix(".json"), target.with_suffix(".listing"), target):
            with suppress(OSError):
                if presence.is_dir(path):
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
            contents = self._contents
            known = {entry.id: entry for queue in contents.queues.values() for entry in queue}
            found = {name.partition(".")[0] for name in names} | {entry.id for entry in self._unwritten}
            for gone in known.keys() - found:
                contents.discard(known[gone])
            for entry in filter(None, map(TrashEntry.parsed, sorted(found - known.keys()))):
                contents.add(entry)
            for entry in list(contents.queues[TrashReason.SNAPSHOT]):
                if entry not in contents.snapshots and (retired := self._read_retired(entry)):
                    contents.add(entry, TrashedSnapshot(retired))

    # --- reading ---

    def has(self, digest: Digest) -> bool:
        """Whether the trash or the store has some content."""
        return any(presence.exists(path) for path in self._paths(digest)) or self._is_held(digest)

    def _paths(self, digest: Digest) -> list[Path]:
        """Return the possible files of a digest. A crash may have left a retired part at its old path."""
        with self._lock:
            paths = [self.folder / entry.id for entry in self._contents.by_digest.get(digest) if entry.has_content]
            if digest in self._contents.named:
                paths.insert(0, self._store.root / self._store.private_path(digest))
        return paths

    def retired(self, stream: str = "") -> list[Retired]:
        """Return the retired snapshots of a stream and of the streams below it, or of all streams."""
        prefix = f"{INDEX_KIND}/{stream}/" if stream else ""
        with self._lock:
            self.size(exact=True)
            entries = [entry for entry, each in self._contents.snapshots.items() if each.index.name.startswith(prefix)]
        return list(filter(None, map(self._read_retired, entries)))

    def snapshots(self) -> list[tuple[TrashedSnapshot, int]]:
        """Return each retired snapshot, and when it entered the trash."""
        with self._lock:
            return [(snapshot, entry.at_ns) for entry, snapshot in self._contents.snapshots.items()]

    def _read_retired(self, entry: TrashEntry) -> Retired | None:
        with suppress(OSError, ValueError):  # evicted just now, still being written, or damaged
            return unpack_retired(self._read_json(entry))
        return None

    def page(self, after: str = "", prefix: str = "") -> tuple[list[Trashed], str]:
        """The restorable versions whose names begin with `prefix`, after a cursor, and the next one ("" at the end).

        One record of each other name and writer is read once, and only if another process has added its entries.
        """
        if not after:
            self.size(exact=True)
        with self._lock:
            page = list(islice(self._contents.versions(prefix, after), PAGE_ENTRIES))
        found = []
        for entry in page:
            if not self._may_begin_with(entry, prefix):
                continue
            with suppress(OSError, ValueError):  # evicted just now, or torn by a crash
                trashed = self._read(entry)
                if called(trashed.record.name).startswith(prefix) and self.has(entry.digest):
                    found.append(trashed)
        return found, page[-1].id if len(page) == PAGE_ENTRIES else ""

    def _may_begin_with(self, entry: TrashEntry, prefix: str) -> bool:
        """Whether a version's name begins with a prefix, or cannot be read. It skips the checks of a whole record."""
        name = self._contents.names.get(entry.group)
        if name is None:
            try:
                name = called(name_in(self._read_json(entry)))
            except OSError, ValueError:
                return True
            with self._lock:
                self._contents.note_name(entry, name)
        return name.startswith(prefix)

    def _read(self, entry: TrashEntry) -> Trashed:
        return Trashed.unpacked(self._read_json(entry))

    def _read_json(self, entry: TrashEntry) -> object:
        """Parse an entry's record. A search reads up to 100,000, and a `Path` for each would double its time."""
        with open(f"{self.folder}/{entry.id}.json", "rb", buffering=0) as file:
            return json.loads(file.readall().decode())

    @contextmanager
    def protected(self, *digests: Digest) -> Iterator[None]:
        """Keep this content, and the snapshots with these indexes, during a restore, which may itself need space."""
        with self._readers_lock:
            self._collector.readers.update(digests)
        try:
            yield
        finally:
            with self._readers_lock:
                self._collector.readers -= Counter(digests)

    def open(self, digest: Digest) -> Blob | None:
        """The bytes that were trashed under a digest. They are not verified: the caller must hash them."""
        for path in reversed(self._paths(digest)):
            with suppress(OSError, ValueError):
                return self.open_file(path, digest)
        return None

    def open_file(self, path: Path, digest: Digest) -> Blob:
        relpath = path.relative_to(self._store.root).as_posix()
        if presence.is_dir(path):  # `copy_in` stores a directory as its archive
            tree = read_tree(path)
            layout = layout_of(path.with_suffix(".listing"), tree)
            place = Trees.place_at(f"{relpath}/", digest, layout.size, tree)
            return FolderBlob(place, path, tree, layout, lambda place, why: None)
        fd = self._files.open(path, FILE_FLAGS)
        return FileBlob.unrecorded(self._files, fd, relpath, digest)


def _whole_blocks(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES


def disk_bytes_of(files: FileLayer, path: Path) -> int:
    """An upper estimate of the space that deleting a file or directory frees; never 0."""
    if presence.is_symlink(path) or not presence.is_dir(path):
        return _whole_blocks(files.lstat(path).st_size) + BLOCK_BYTES
    return sum(_whole_blocks(entry.size) + BLOCK_BYTES for entry in read_tree(path).listing.entries) + 2 * BLOCK_BYTES


def _current_mtime_ns(folder: Path) -> int:
    """The mtime of a directory. Opening it makes an NFS client revalidate its cached attributes."""
    with open_descriptor(folder, os.O_RDONLY | os.O_DIRECTORY) as fd:
        return os.fstat(fd).st_mtime_ns
