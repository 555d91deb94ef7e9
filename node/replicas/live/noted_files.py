"""Tells the assembled replicas below one root from users' files, and removes them. Blocks, except `owns`.

A file whose data no longer matches its note belongs to a user, and is never written or deleted. A replica that has
only lost its end has no data of a user, and is rebuilt.
"""

import os
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakValueDictionary

from node.base.files.stability import log_identity
from node.base.host.atomic_files import fsync_folder
from node.ingest.root.cut_replicas import is_part_of
from node.replicas.live.occupied_paths import OccupiedPaths
from node.replicas.live.replacements import Replacements
from node.replicas.live.replica_notes import NOTES_FOLDER, ChangedByUserError, InUseError, Note, Notes, Signature
from node.replicas.live.stored_pages import content_of, open_copy_of
from node.replicas.live.wal_guards import WalGuards
from node.sqlite.checks import have_same_rows
from node.sqlite.header import HEADER_BYTES
from node.sqlite.revalidation import revalidate
from node.sqlite.snapshot import connect_at_rest
from protocol.chunks import CHUNK_BYTES
from protocol.clock import written_ms
from protocol.composites import position_of
from protocol.errors import SporeError
from protocol.fleet import Fleet
from protocol.retention.versions.lineage import SMALL_BYTES_MAX
from protocol.values import MODIFIED, OPEN_MARK, SNAPSHOT_MARK, Digest, Record
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.file_io import hash_file
from storage.blobstore.ingest import Accepted
from storage.blobstore.safe_paths import path_below
from storage.blobstore.trash import Dropped, OtherFileSystemError, TrashReason
from storage.errors import FileChangingError, StoreError, storage_errors
from storage.files import FileLayer
from storage.mounts import may_be_remote
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS
from storage.segments.format import SQLITE

if TYPE_CHECKING:  # these import numpy, which a node without replicas does not need
    from node.replicas.live.transactions import Transaction

WRITER_SECONDS = 2.0  # a switch to WAL mode ends long before this, so a longer transaction is taken for an edit
WRITER_POLL_SECONDS = 0.05
SKEW_SECONDS = 300.0  # another node's clock decides that a stream has expired


class NoUpdate(Enum):
    """Why a replica was not brought up to a snapshot."""

    NOT_KEPT = auto()  # this node keeps no replica of the file
    NO_FREE_PATH = auto()  # other files occupy every path at which the replica could be created
    IN_USE = auto()  # a search of this process or a user's transaction has the database; a later update may succeed
    CHANGED_BY_USER = auto()  # the file now belongs to a user, so the next update creates another one
    DELETED_BY_USER = auto()
    TOO_SOON = auto()  # the replica is replaced as a whole, and the pause after its last copy has not ended
    CUT_SHORT = auto()  # the file was removed, so a later update creates it again


class Applied(NamedTuple):
    """The segments that a replica has while it has this checksum. An update need not read them."""

    epoch: str = ""
    checksum: int | None = None
    digests: frozenset[Digest] = frozenset()
    snapshot_checksum: int = 0

    def precedes(self, newest: Record) -> bool:
        """Whether a snapshot certainly continues these segments. A new epoch may continue an earlier snapshot."""
        return not self.digests or self.epoch == position_of(newest.name).epoch


class NotedFiles:
    """The files that have a note. Thread-safe: one lock per name covers its file and its note."""

    def __init__(
        self,
        blobstore: BlobStore,
        stop: Callable[[], bool],
        fleet: Callable[[], Fleet],
        on_deleted: Callable[[Note], None],
    ) -> None:
        self._blobstore = blobstore
        self._stop = stop
        self._fleet = fleet
        self._root = blobstore.store.root
        self._is_shared = False  # programs on other hosts may read the files
        self._notes = Notes(blobstore.store.own / NOTES_FOLDER, blobstore.store.spare_notes, self._confirm_lock)
        self.replacements = Replacements(blobstore)
        self._occupied = OccupiedPaths(self._root, fleet)
        self._wal_guards = WalGuards()
        self.on_deleted = on_deleted  # a user has deleted or renamed a replica
        # These are by name.
        self._records: dict[str, Sequence[Record]] = {}  # of the snapshot or version that the file has
        self._applied: dict[str, Applied] = {}
        self._needs_wal: set[str] = set()  # a long query has delayed an update
        self._examined: set[str] = set()  # by the last `needing_attention`
        self.given_up: set[str] = set()  # changed or cut replicas, until `Replicas` has scheduled their rebuild
        self._locks: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()
        self._locks_guard = threading.Lock()

    @property
    def notes(self) -> dict[str, Note]:
        """The notes by name, which any thread may read."""
        return self._notes.by_stream

    def note_at(self, path: str) -> Note | None:
        return self._notes.by_path.get(path)

    def _lock_of(self, stream: str) -> threading.Lock:
        """Return the lock under which a stream's replica is created, updated or removed.

        The lock exists for as long as any thread holds it or waits for it, so all threads get the same one.
        """
        with self._locks_guard:
            return self._locks.setdefault(stream, threading.Lock())

    @contextmanager
    def _locked(self, stream: str) -> Iterator[None]:
        """Exclude other threads and the other nodes of a shared root from a replica. Its note is then current."""
        with self._lock_of(stream):
            if not self._blobstore.store.shared:
                yield
                return
            with self._blobstore.store.locked(stream):
                self._notes.reload(stream)
                if note := self.notes.get(stream):
                    revalidate((self._root / note.path).parent)  # the path may still resolve to a replaced file
                yield

    def _confirm_lock(self, stream: str) -> None:
        """Every change of a replica begins and ends with a change of its note, which needs the lock."""
        if self._blobstore.store.shared:
            self._blobstore.store.member_locks.confirm(stream)

    def _resolve(self, path: str, create_folders: bool = False) -> Path:
        """Return the absolute form of a path below the root. Raise if a symlink on the way could lead outside."""
        return path_below(FileLayer(), self._root, path, create_folders)

    # --- telling our files from users' files ---

    def load(self) -> None:
        """Read the notes at startup.

        After an interrupted update, a note matches any content. Such notes are checked at once, so that the first scan
        ingests a file that a user has written to since. A small database from release 0.5.0 gets its checksum now,
        because a reader's switch to WAL mode would otherwise count as an edit.
        """
        self._is_shared = self._blobstore.store.shared or may_be_remote(self._root)
        self._notes.load()
        if self._blobstore.store.shared:
            return
        for note in list(self.notes.values()):
            if note.updating:
                self.recognizes(note.path)
            elif note.content == SQLITE and note.checksum is None and note.size <= SMALL_BYTES_MAX:
                with suppress(SporeError):
                    self.verify(note.stream)

    def owns(self, path: str, status: os.stat_result) -> bool:
        """Whether a stat is of one of our replicas, which the ingestor must not take for a user's new file.

        The ingestor may have taken the stat before our last update. It then has the same inode, and no later ctime.
        """
        note = self._notes.by_path.get(path)
        if note is None:
            return False
        predates_last_update = status.st_ino == note.inode and status.st_ctime_ns <= note.ctime_ns
        return predates_last_update or note.matches(status)

    def has_note(self, path: str) -> bool:
        """Whether any node of a shared root has assembled a file at a watched path."""
        if kind := self._fleet().kind_of_path(path):
            self._notes.reload(f"{kind.name}/{path}")
        return path in self._notes.by_path

    def recognizes(self, path: str) -> bool:
        """Whether a file is one of our replicas, by its content if need be. In doubt, it is not."""
        until = time.monotonic() + WRITER_SECONDS
        while (note := self._notes.by_path.get(path)) is not None:
            with suppress(StoreError):
                if self._is_untouched(note):
                    return True
                result = self.verify(note.stream)
                if isinstance(result, Path) or result is NoUpdate.CUT_SHORT:
                    return True
            if self._stop():
                return False
            if time.monotonic() > until:
                self._give_up(note)
                return False
            time.sleep(WRITER_POLL_SECONDS)
        return False

    def _give_up(self, note: Note) -> None:
        """Make a doubtful file the user's if it is about to be ingested. Elsewhere, a later check can decide."""
        if not (self._blobstore.store.shared or self._fleet().is_for_replicas(note.path)):
            with self._locked(note.stream), suppress(OSError):
                self._forget(note.stream)

    def needing_attention(self) -> list[str]:
        """Return the names whose files need `verify`, or are new in a shared root.

        Another node may have made such a file from outdated records. This costs two stats for each replica.
        """
        if self._blobstore.store.shared:
            self._notes.load()
        if self._is_shared:
            self.replacements.sweep()
        for stream in self.replacements.suspects():
            note = self.notes.get(stream)
            if note is None or not self._occupied.may_be_locked(note.path):
                self.replacements.note_unlocked(stream)
        notes = list(self.notes.values())
        streams = {note.stream for note in notes}
        new = streams - self._examined if self._blobstore.store.shared else set()
        self._examined = streams
        return [note.stream for note in notes if note.stream in new or not self._is_settled(note)]

    def _is_untouched(self, note: Note) -> bool:
        """Whether the stats of a file and its WAL show that nobody has written to them since the note."""
        path = self._root / note.path
        with suppress(OSError):
            return not note.updating and Signature.of(path, os.lstat(path)) == note.signature
        return False

    def _is_settled(self, note: Note) -> bool:
        """Whether a replica is untouched, has none of our pages left in its WAL, and has its checksum."""
        lacks_checksum = note.content == SQLITE and note.checksum is None
        return self._is_untouched(note) and not (note.wal_bytes or lacks_checksum)

    def verify(self, stream: str) -> Path | NoUpdate:
        """Return a replica's file if no user has changed or deleted it. Raises StoreError."""
        return self._with_note(stream, self._verify)

    def _verify(self, note: Note | None) -> Path | NoUpdate:
        if note is None:
            return NoUpdate.NOT_KEPT
        if note.content != SQLITE:
            check_log(note, os.lstat(self._resolve(note.path)))
        elif not self._is_settled(note):
            with self._open_database(note) as (database, checksum):
                database.finish(note.original_mtime_ns or note.mtime_ns)
                verified = replace(note, checksum=checksum).finished(database.signature)
            if verified.signature != note.signature or note.updating or note.checksum is None:
                self._notes.save(verified)
        return self._root / note.path

    @contextmanager
    def _open_database(self, note: Note) -> Iterator[tuple[Transaction, int]]:
        """Begin a transaction on a replica, and yield it with its checksum. Raise ChangedByUserError after an edit.

        Pages that a long query keeps in the WAL stay guarded until a later transaction has checkpointed them.
        """
        from node.replicas.live import plain_file, transactions

        with transactions.begin(self._resolve(note.path), is_shared=self._is_shared) as database:
            self._wal_guards.release(note.stream)
            yield database, plain_file.verified_checksum(database, note, self._stop)
            if database.signature.wal_bytes:
                self._wal_guards.take(note.stream, database.path)

    def _with_note(self, stream: str, work: Callable[[Note | None], Path | NoUpdate]) -> Path | NoUpdate:
        """Run a step under a name's lock. Forget the note if a user turns out to have changed or deleted the file."""
        with storage_errors(f"update the replica of {stream}"), self._locked(stream):
            note = self.notes.get(stream)
            if note is not None and self._is_missing(note):
                self._remove_sidecars(note)
                self._forget(stream)
                if not note.may_be_absent:
                    self.on_deleted(note)
                return NoUpdate.DELETED_BY_USER
            if note is not None and self._is_cut_short(note):
                self._unlink(note, to_trash=False)
                self.given_up.add(stream)
                return NoUpdate.CUT_SHORT
            try:
                return work(note)
            except ChangedByUserError as error:
                if error.found is not None and self._has_same_rows(error.found):
                    self._notes.save(error.found)
                    return NoUpdate.IN_USE  # the next update compares all pages, because the checksum is new
                self._forget(stream)
                self.given_up.add(stream)
                return NoUpdate.CHANGED_BY_USER
            except InUseError as error:
                if not self._is_shared and _is_own_users(error.reader):
                    self._needs_wal.add(stream)
                self.replacements.note_locked(stream)
                return NoUpdate.IN_USE

    def _has_dead_lock(self, note: Note) -> bool:
        """Whether a dead host seems to have locked a database. NFS 3 keeps such a lock until that host reboots."""
        return self.replacements.is_long_locked(note.stream) and self._occupied.is_locked_elsewhere(note.path)

    def _is_cut_short(self, note: Note) -> bool:
        """Whether a replica has only lost its end. It then has nothing of a user's, and must not become a version."""
        path = self._root / note.path
        with suppress(OSError, StoreError):
            status = os.lstat(path)
            if note.updating or status.st_ino != note.inode or status.st_size >= note.size:
                return False
            if note.stream not in self._records or log_identity(str(path)) or self._occupied.has_writer(note.path):
                return False
            with content_of(self._blobstore, self._records[note.stream]) as content:
                start = HEADER_BYTES if note.content == SQLITE else 0  # a replica has counters of its own there
                return is_part_of(self._blobstore, note.path, content.read_into, start=start)
        return False

    def _has_same_rows(self, note: Note) -> bool:
        """Whether a database with other pages still has the data of its snapshot, as after `PRAGMA optimize`."""
        records = self._records.get(note.stream)
        if records is None:
            return False
        with (
            suppress(OSError, StoreError, sqlite3.Error),
            content_of(self._blobstore, records) as content,
            open_copy_of(self._blobstore, content, self._stop) as original,
            closing(connect_at_rest(self._resolve(note.path), self._stop, locks=note.wal_bytes > 0)) as replica,
        ):
            return have_same_rows(original, replica)
        return False

    def _is_missing(self, note: Note) -> bool:
        """Whether a replica is gone from a root that is still mounted."""
        try:
            os.lstat(self._root / note.path)
        except FileNotFoundError, NotADirectoryError:
            return self._blobstore.store.present(FileLayer())
        return False

    def _forget(self, stream: str) -> None:
        self._records.pop(stream, None)
        self._applied.pop(stream, None)
        self._needs_wal.discard(stream)
        self._wal_guards.release(stream)
        self.replacements.forget(stream)
        self._notes.delete(stream)

    def copy_to_store(self, stream: str) -> Accepted:
        """Store the content of a replica that no user has changed. Raises StoreError."""
        copies = []

        def work(note: Note | None) -> Path | NoUpdate:
            path = self._verify(note)
            if isinstance(path, Path):
                mode = path.stat().st_mode & 0o777
                copies.append(self._blobstore.accept_stream(self._blocks_of(self.notes[stream]), mode))
            return path

        self._with_note(stream, work)
        if not copies:
            raise FileChangingError(f"a program has locked or changed the replica of {stream}; try again")
        return copies[0]

    def _blocks_of(self, note: Note) -> Iterator[bytes]:
        if note.content == SQLITE:
            with self._open_database(note) as (database, _):
                yield from map(database.read, range(database.file_pages))
        else:
            with open_descriptor(self._resolve(note.path), FILE_FLAGS) as fd:
                yield from iter(partial(os.read, fd, CHUNK_BYTES), b"")
        if not (note.updating or self._is_untouched(note)):
            raise InUseError

    # --- removing ---

    def remove(self, stream: str, *, to_trash: bool) -> NoUpdate:
        """Delete a replica or move it to the trash, unless a user has changed it. Raises StoreError."""

        def work(note: Note | None) -> NoUpdate:
            if note is not None:
                self._remove(note, to_trash=to_trash)
            return NoUpdate.NOT_KEPT

        result = self._with_note(stream, work)
        assert isinstance(result, NoUpdate)
        return result

    def _remove(self, note: Note, *, to_trash: bool) -> None:
        """Remove a verified replica. An open database stays, because its program could still commit to it."""
        self._verify(note)
        note = self.notes[note.stream]
        is_open = note.content == SQLITE and self._occupied.is_open(note.path)
        if note.wal_bytes or (is_open and not self._has_dead_lock(note)):
            raise InUseError
        self._unlink(note, to_trash=to_trash)
        self._forget(note.stream)

    def _unlink(self, note: Note, *, to_trash: bool) -> None:
        path = self._resolve(note.path)
        self._notes.save(replace(note, may_be_absent=True))
        is_in_trash = to_trash and self._move_to_trash(note, path)
        if not is_in_trash:
            path.unlink()
        self._remove_sidecars(note)
        fsync_folder(path.parent)

    def _remove_sidecars(self, note: Note) -> None:
        """Delete the WAL and its index that a replica's readers have left, unless a user has written to the WAL."""
        wal = log_identity(str(self._root / note.path))
        if wal is None or (wal.size_bytes, wal.mtime_ns) == (note.wal_bytes, note.wal_mtime_ns):
            for suffix in ("-wal", "-shm"):
                with suppress(OSError, StoreError):
                    self._resolve(note.path + suffix).unlink()

    def _move_to_trash(self, note: Note, path: Path) -> bool:
        """Move a replica to the trash as a whole version, which `spore undelete` can restore.

        Returns False, and leaves the file, if the trash has no room or has made a copy. Raises OSError.
        """
        with open_descriptor(path, FILE_FLAGS) as fd:
            hashed = hash_file(FileLayer(), fd)
            mode = os.fstat(fd).st_mode & 0o777
        content_mark = SNAPSHOT_MARK if note.content == SQLITE else OPEN_MARK
        meta = ((MODIFIED, note.mtime_ns), content_mark)
        record = Record(note.stream, note.hlc, note.origin, hashed.digest, hashed.blake3, hashed.size, mode, meta=meta)
        trash = self._blobstore.trash
        dropped = Dropped(record, TrashReason.EXPIRED if self._may_have_expired(record) else TrashReason.DELETED)
        with suppress(OtherFileSystemError):
            return trash.move_in(dropped, path)
        with closing(trash.open_file(path, record.digest)) as blob:
            trash.copy_in(dropped, blob)
        return False

    def _may_have_expired(self, record: Record) -> bool:
        """Whether `expire_after` explains a stream's deletion, whose record does not state its cause."""
        kind = self._fleet().kind(record.kind)
        if kind is None or kind.expire_after_seconds is None:
            return False
        return time.time() + SKEW_SECONDS > written_ms(record.hlc) / 1000 + kind.expire_after_seconds


def check_log(note: Note, status: os.stat_result) -> None:
    """Raise ChangedByUserError after an edit of a log. After an interrupted update, only its length can show one."""
    if not note.matches(status) or (note.updating and status.st_size > note.size_max):
        raise ChangedByUserError


def _is_own_users(process: int) -> bool:
    """Whether a process runs as the agent's user. Another user may be unable to create the files of WAL mode."""
    with suppress(OSError):
        return os.stat(f"/proc/{process}").st_uid == os.geteuid()
    return False
