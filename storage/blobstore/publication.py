"""Moves verified content to its final paths.

For a whole batch: verify, sync the data (one syncfs for many files), keep each displaced version as a private copy,
rename or append, and sync each directory once. An item is reported as done only after all these steps.

A user's file is never replaced, moved or read; the artifact is published at its next alternative path in another round.
The rename to an unused path fails if a user creates a file there concurrently.
"""

import stat
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from protocol.clock import modified_ns
from protocol.effects import Publication
from protocol.errors import reason_of
from protocol.multimap import grouped
from protocol.values import SNAPSHOT_MARK, Digest, Place, Record
from storage.archive.tree import MODE_MASK
from storage.blobstore.access import umask_of
from storage.blobstore.appends import Appends
from storage.blobstore.blobs import FileBlob, OpenBlob, whole
from storage.blobstore.claims import Claims
from storage.blobstore.destinations import Destinations
from storage.blobstore.disk_space import Allowance, DiskSpace
from storage.blobstore.file_io import TEMP_FILE_FLAGS, clone_hashed
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.locations import BlobStoreLookups, Places
from storage.blobstore.private import PrivateFiles
from storage.blobstore.renames import move_into_place
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.safe_paths import (
    Folder,
    StatSignature,
    discard_temp_file,
    entry_status,
    place_of,
    same_file,
    signature_of,
    walk,
)
from storage.blobstore.staging import Staging
from storage.blobstore.store import Store
from storage.errors import (
    FileChangingError,
    InvalidPathError,
    NoSpaceError,
    StoreError,
    WrongBytesError,
    failure,
    storage_errors,
)
from storage.files import FileLayer, opened
from storage.portable.no_follow import FILE_FLAGS

TAKEN = "a user's own file has this path"  # internal: triggers a retry at the next path
NAMES_PER_ITEM = 32  # up to this many entries per item, listing a directory is cheaper than four stats per item
SYNC_EACH_MAX = 8  # up to this many files are synced one by one; above, one syncfs is cheaper even on a busy disk
DAMAGED = "the local copy of {} is damaged and will be fetched again"


QuickCheck = Callable[[Path], str | None]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The artifacts that were published, those that failed, and the older versions that were moved aside."""

    done: tuple[tuple[Record, Place], ...] = ()
    failed: tuple[tuple[Record, str], ...] = ()
    moved: tuple[tuple[str, Place], ...] = ()

    def __add__(self, other: Outcome) -> Outcome:
        return Outcome(self.done + other.done, self.failed + other.failed, self.moved + other.moved)


@dataclass(slots=True)
class _Job:
    """The state of publishing one artifact. `error` ends the job; `place` is set once it has its final path."""

    item: Publication
    relpath: str | None  # None: publish as a private copy
    others: tuple[str | None, ...] = ()  # alternative paths, if a user's file has this one
    folder: Folder | None = None
    source: Path | None = None  # None: the content is already at `place`
    is_temp_file: bool = False
    stamp: StatSignature | None = None
    older: Place | None = None
    moved: Place | None = None
    grows: bool = False  # the new version is appended to the file of the older one
    renamed: bool = False  # a rename is durable only once staging is synced too
    place: Place | None = None
    error: str = ""
    record: Record = field(init=False)
    keys: set[Digest | str] = field(init=False)  # the digest and paths, which the job locks

    def __post_init__(self) -> None:
        self.record = self.item.record
        self.keys = {self.record.digest, *filter(None, (self.relpath, *self.others))}


@dataclass(eq=False)
class Publisher:
    """Publishes content from staging, from another local file or from the WAL. Thread-safe."""

    _store: Store
    _files: FileLayer
    _staging: Staging
    _private: PrivateFiles
    _places: Places
    _space: DiskSpace
    _claims: Claims
    _links: ReplicaLinks
    _appends: Appends
    _lookups: BlobStoreLookups
    _open_blob: OpenBlob
    _quick_check: QuickCheck | None

    def __post_init__(self) -> None:
        self._free = threading.Condition()
        self._turn = threading.Lock()  # for batches of small files: in parallel, all finish late and senders idle
        self._busy: set[Digest | str] = set()

    def publish(self, items: Sequence[Publication]) -> Outcome:
        """Move artifacts to their final paths, in order if they share a digest or path. Failures are returned."""
        outcome = Outcome()
        rest = [_Job(item, item.path, (item.beside, None) if item.path else ()) for item in items]
        while rest:
            jobs, rest = _independent(rest)
            with self._exclusive({key for job in jobs for key in job.keys}):
                self._round(jobs)
            rest = [_Job(job.item, job.others[0], job.others[1:]) for job in jobs if job.error == TAKEN] + rest
            outcome += _outcome([job for job in jobs if job.error != TAKEN])
        return outcome

    def forget_staged(self, record: Record) -> None:
        """Remove an artifact from staging, after waiting for any publication of it."""
        with self._exclusive({record.digest}), storage_errors(f"remove {record.name} from staging"):
            self._staging.forget(record.digest)

    def _round(self, jobs: list[_Job]) -> None:
        names_max = NAMES_PER_ITEM * len(jobs) if len(jobs) > SYNC_EACH_MAX else 0
        destinations = Destinations(self._store, self._files, self._places, self._claims, names_max)
        require_space = Allowance(self._space).require
        burst = len(jobs) > SYNC_EACH_MAX and all(job.record.size <= CHUNK_BYTES for job in jobs)
        turn = self._turn if burst else nullcontext()
        try:
            with turn:
                for job in jobs:
                    self._guarded(job, lambda job: self._prepare(job, destinations, require_space))
            self._make_durable(_unfailed(jobs))
            self._make_space(_unfailed(jobs))
            new_private = (job for job in _unfailed(jobs) if job.relpath is None and job.place is None)
            self._places.expect([self._store.private_path(job.record.digest) for job in new_private])
            with turn:
                for job in _unfailed(jobs):
                    self._guarded(job, self._name)
            self._sync_folders(_unfailed(jobs))
        finally:
            for job in jobs:
                self._clear(job)

    @contextmanager
    def _exclusive(self, keys: set[Digest | str]) -> Iterator[None]:
        with self._free:
            self._free.wait_for(lambda: not self._busy & keys)
            self._busy |= keys
        try:
            yield
        finally:
            with self._free:
                self._busy -= keys
                self._free.notify_all()

    def _guarded(self, job: _Job, step: Callable[[_Job], None]) -> None:
        """Run one step of a job, and record a failure in that job only."""
        with _failing([job], f"publish {job.record.name}"):
            step(job)

    # Preparing

    def _prepare(self, job: _Job, destinations: Destinations, require_space: Callable[[int], None]) -> None:
        if job.relpath is None:
            job.place = self._private.existing(job.record.digest)
        else:
            deleted = self._links.is_deleted(job.relpath, job.record.digest)
            found = None if deleted else destinations.check(job.relpath, job.item)
            if found is None:
                job.error = TAKEN
                return
            job.folder, job.older, job.place = found.folder, found.older, found.there
            job.renamed = found.there is not None  # repeat all syncs, in case an earlier attempt failed in one
        if job.place is None:
            self._find_bytes(job, require_space)
            self._check_snapshot(job)
            self._set_mode_and_time(job)

    def _find_bytes(self, job: _Job, require_space: Callable[[int], None]) -> None:
        if self._staging.here(job.record):
            job.source = self._staging.path(job.record.digest)
            return
        blob = self._open_blob(job.record.digest)
        if blob is None:
            raise StoreError(f"the bytes of {job.record.name} are incomplete on this node and will be fetched again")
        with closing(blob):
            if not isinstance(blob, FileBlob):
                require_space(blob.size)
                self._staging.arrive_small([(job.record, whole(blob))], strict=True)  # inline content from the WAL
                job.source = self._staging.path(job.record.digest)
                return
            job.source, job.is_temp_file = self._staging.temp_file(), True
            spare = job.item.spare and job.relpath is not None
            if not (spare and self._private.link_spare(blob.place.path, "", job.source, modified_ns(job.record))):
                require_space(blob.size)
                self._clone(blob, job.source, job.record)

    def _clone(self, blob: FileBlob, temp_file: Path, record: Record) -> None:
        """Copy local content to a temp file and verify it."""
        with opened(self._files, temp_file, TEMP_FILE_FLAGS) as fd:
            hashed = clone_hashed(self._files, blob.fileno(), fd)
        blob.check()
        if hashed.digest != record.digest:
            raise WrongBytesError(DAMAGED.format(record.name))

    def _check_snapshot(self, job: _Job) -> None:
        if SNAPSHOT_MARK in job.record.meta and self._quick_check and job.source:
            complaint = self._quick_check(job.source)
            if complaint:
                raise StoreError(f"{job.record.name} failed the database integrity check: {complaint}")

    def _set_mode_and_time(self, job: _Job) -> None:
        """Apply the original's mode and mtime. The location records the mtime as the file system rounded it."""
        assert job.source is not None
        mode, mtime_ns = job.record.mode & MODE_MASK & ~umask_of(job.record), modified_ns(job.record)
        status = self._staging.small_status(job.record.digest) if not job.is_temp_file else None
        status = status or self._files.lstat(job.source)
        if (stat.S_IMODE(status.st_mode), status.st_mtime_ns) != (mode, mtime_ns):
            with opened(self._files, job.source, FILE_FLAGS) as fd:
                self._files.fchmod(fd, mode)
                self._files.futime_ns(fd, mtime_ns)
                status = self._files.fstat(fd)
        job.stamp = signature_of(status)

    # Committing

    def _make_durable(self, jobs: list[_Job]) -> None:
        """Sync the data, with one syncfs for a large batch. After a failure, unsynced chunks count as missing."""
        if len(jobs) > SYNC_EACH_MAX and self._sync_all(jobs):
            return
        for job in jobs:
            path = job.source or self._store.root / _required(job.place).path
            try:
                with opened(self._files, path, FILE_FLAGS) as fd:
                    self._files.fsync(fd)  # not fdatasync: the location records the mtime, which must be durable too
            except OSError as error:
                self._fail_sync(job, error)

    def _sync_all(self, jobs: list[_Job]) -> bool:
        """Call syncfs. Return False if each file must also be synced individually."""
        try:
            with opened(self._files, self._store.staging, FILE_FLAGS) as fd:
                return self._files.syncfs(fd)
        except OSError as error:
            for job in jobs:
                self._fail_sync(job, error)
            return True

    def _fail_sync(self, job: _Job, error: OSError) -> None:
        job.error = reason_of(failure(error, f"sync {job.record.name}"))
        if not job.is_temp_file and job.source:
            self._staging.distrust(job.record.digest)

    def _make_space(self, jobs: list[_Job]) -> None:
        """Durably keep each older version in `.spore/versions/` before a newer one overwrites its path."""
        older = [job for job in jobs if job.older]
        for job in older:
            self._guarded(job, self._keep_older)
        if any(job.moved for job in older):
            with _failing(older, "keep the older version"):
                self._private.sync()

    def _keep_older(self, job: _Job) -> None:
        assert job.older is not None
        path = self._store.root / job.older.path
        try:
            with suppress(OSError, NoSpaceError):  # a rename needs no copy, and so still delivers the version
                if self._may_grow(job, job.older):
                    self._space.require_local(job.record.size)
                    job.moved = self._private.copy_file(path, job.older)
                    job.grows = True
            job.moved = job.moved or self._private.adopt_file(path, job.older)
        except FileChangingError:
            job.error = TAKEN
        except FileNotFoundError:
            job.older = None  # a user just deleted it, so the path is free

    def _may_grow(self, job: _Job, older: Place) -> bool:
        """Whether a version extends the file at its path, and no other stored copy is a hard link to that file."""
        assert job.source is not None
        own_paths = (older.path, self._store.private_path(older.digest))
        if any(each.inode == older.inode and each.path not in own_paths for each in self._places.of(older.digest)):
            return False
        if not older.published and self._files.lstat(self._store.root / older.path).st_nlink > 1:
            return False  # a root peer may depend on its link to this user's file
        return self._appends.extends(job.record, job.source, older.path)

    def _name(self, job: _Job) -> None:
        if job.place is not None:
            return
        assert job.source is not None
        assert job.stamp is not None
        if job.relpath is None:
            job.place = self._private.adopt_temp_file(job.source, job.record.digest, job.stamp)
            return
        assert job.folder is not None
        target = job.folder.path / job.relpath.rpartition("/")[2]
        place = place_of(job.relpath, job.record.digest, job.stamp, published=True)
        self._claims.note(job.relpath, job.stamp.size, job.stamp.mtime_ns, job.record.digest)
        with self._places.renames.during(job.relpath):
            before = self._places.remember(place)  # first, so that a scan never ingests the replica
            if job.older is None:
                self._places.linked(job.relpath)
            try:
                taken = self._replace(job, place, target) if job.older else self._take_free(job, place, target)
            except PermissionError:
                taken = False  # the agent may not write to this directory
            except OSError, StoreError:
                self._restore_location(job.relpath, before)
                raise
            if taken and job.grows:
                place = place_of(job.relpath, job.record.digest, job.stamp, published=True)
                self._places.remember(place)
        if taken:
            job.place = place
            job.renamed = not job.grows
            self._links.protect_version(job.record, place)  # after an append, or if a scan has moved the link
        else:
            job.error = TAKEN
            self._restore_location(job.relpath, before)

    def _restore_location(self, relpath: str, before: Place | None) -> None:
        """Restore the previous location of a path after a failed publication."""
        self._places.take_own_link(relpath)  # the next event is a user's
        if before is not None:
            self._places.remember(before)
        else:
            self._places.drop(relpath)

    def _replace(self, job: _Job, place: Place, target: Path) -> bool:
        assert job.older is not None
        assert job.source is not None
        now = entry_status(self._files, target)
        if now is not None and not (same_file(job.older, signature_of(now)) and self._has_no_writer(target)):
            return False
        job.grows &= now is not None
        if not job.grows:
            with self._links.publishing(job.record, place, job.source, job.older):
                move_into_place(self._files, job.source, target, replaces=True)
            return True
        grown = self._appends.append(job.source, job.older.path, job.older.size)
        job.stamp = signature_of(grown) if grown else job.stamp
        return grown is not None

    def _has_no_writer(self, target: Path) -> bool:
        """Return whether no process has the file open for writing. Its later writes would be lost by a replacement."""
        try:
            with opened(self._files, target, FILE_FLAGS) as fd:
                return writer_of(fd) is not OpenState.PRESENT
        except BlockingIOError:
            return False  # another program holds a write lease
        except FileNotFoundError:
            return True

    def _take_free(self, job: _Job, place: Place, target: Path) -> bool:
        assert job.source is not None
        try:
            with self._links.publishing(job.record, place, job.source, None):
                move_into_place(self._files, job.source, target, replaces=False)
        except FileExistsError:
            if self._is_root_peers_copy(job, target):
                job.others = (job.relpath, *job.others)  # the next round finds the content at its path
            return False
        return True

    def _is_root_peers_copy(self, job: _Job, target: Path) -> bool:
        """Whether another node of a shared root seems to have published the same version a moment before us."""
        status = entry_status(self._files, target) if self._store.shared else None
        return status is not None and status.st_size == job.record.size

    def _sync_folders(self, jobs: list[_Job]) -> None:
        renamed = [job for job in jobs if job.renamed]
        if renamed:
            with _failing(renamed, "sync staging"):
                self._files.fsync_dir(self._store.staging)
        by_folder = grouped(jobs, lambda job: _required(job.place).path.rpartition("/")[0])
        for parent, sharers in sorted(by_folder.items()):
            with _failing(sharers, f"sync the directory {parent or '.'}"):
                self._sync_folder(parent, sharers)

    def _sync_folder(self, parent: str, sharers: list[_Job]) -> None:
        self._files.fsync_dir(self._store.root / parent)
        reached = walk(self._files, self._store.root, parent.split("/") if parent else [])
        if any(job.folder and job.folder.identity != reached.identity for job in sharers):
            raise InvalidPathError(f"the directory {parent} was replaced while a file was stored in it; will retry")

    def _clear(self, job: _Job) -> None:
        """Remove the job's temp file and, if the job succeeded, its staging files."""
        with suppress(OSError):
            if job.is_temp_file and job.source:
                discard_temp_file(self._files, job.source)
            if job.place and not job.error:
                chunked = job.record.size > CHUNK_BYTES
                leaves = self._staging.leaves(job.record) if chunked and job.source and not job.is_temp_file else None
                if leaves:
                    self._lookups.save_leaves(job.record.digest, leaves)
                self._staging.forget(job.record.digest)


@contextmanager
def _failing(jobs: list[_Job], doing: str) -> Iterator[None]:
    """Record a failure of the block in those of its jobs that have none yet."""
    try:
        with storage_errors(doing):
            yield
    except StoreError as error:
        for job in jobs:
            job.error = job.error or reason_of(error)


def _independent(jobs: list[_Job]) -> tuple[list[_Job], list[_Job]]:
    """Split jobs into this round and later ones, deferring any job that shares a digest or path with an earlier one."""
    taken: set[Digest | str] = set()
    now: list[_Job] = []
    later: list[_Job] = []
    for job in jobs:
        (now if taken.isdisjoint(job.keys) else later).append(job)
        taken |= job.keys
    return now, later


def _unfailed(jobs: Iterable[_Job]) -> list[_Job]:
    return [job for job in jobs if not job.error]


def _required(place: Place | None) -> Place:
    assert place is not None
    return place


def _outcome(jobs: list[_Job]) -> Outcome:
    done = tuple((job.record, _required(job.place)) for job in jobs if not job.error)
    failed = tuple((job.record, job.error) for job in jobs if job.error)
    moved = tuple((job.older.path, job.moved) for job in jobs if job.older and job.moved and not job.error)
    return Outcome(done, failed, moved)
