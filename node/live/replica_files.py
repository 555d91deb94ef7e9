"""Creates, updates and removes the assembled replicas below one root. Everything here blocks, except `owns`.

A replica is derived from a stream's parts or from a database's whole version, so it is not in the manifest and does not
count as a copy. A file whose content no longer matches its note belongs to a user, and is never written or deleted.
"""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakValueDictionary

from node.host.atomic_files import fsync_folder
from node.ingest.stability import log_identity
from node.live import marks
from node.live.occupied_paths import OccupiedPaths
from node.live.replica_notes import ChangedByUserError, InUseError, Note, Notes, Signature
from protocol.clock import modified_ns
from protocol.composites import position_of
from protocol.fleet import Fleet
from protocol.names import called
from protocol.replication.lineage import kept_label
from protocol.values import MODIFIED, OPEN_MARK, SNAPSHOT_MARK, Digest, Place, Record
from storage.blobstore.access import umask_of
from storage.blobstore.blobs import FileBlob
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.file_io import hash_file
from storage.blobstore.safe_paths import checked_parts, walk
from storage.blobstore.trash import Dropped, OtherFileSystemError, TrashReason
from storage.errors import FileGoneError, NoSpaceError, StoreError, storage_errors
from storage.files import FileLayer, opened
from storage.mounts import may_be_remote
from storage.portable.attributes import set_mode
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import SIDECARS
from storage.segments.format import CHECKSUM_MASK, SQLITE, Segment, SegmentError

if TYPE_CHECKING:  # these import numpy, which a node without replicas does not need
    from node.live.new_file import NewFile
    from node.live.plain_file import Content
    from node.live.transactions import Transaction
    from storage.segments.assembly import Assembly

FIRST_FILE_SEGMENTS_MAX = 1024  # three snapshots' worth; with more, the file changes faster than it arrives
WRITER_SECONDS = 2.0  # a switch to WAL mode ends long before this, so a longer transaction is taken for an edit
WRITER_POLL_SECONDS = 0.05


class NoUpdate(Enum):
    """Why a replica was not brought up to a snapshot."""

    NOT_KEPT = auto()  # this node keeps no replica of the file
    NO_FREE_PATH = auto()  # other files occupy every path at which the replica could be created
    IN_USE = auto()  # a search of this process or a user's transaction has the database; a later update may succeed
    CHANGED_BY_USER = auto()  # the file now belongs to a user, so the next update creates another one
    DELETED_BY_USER = auto()


class _Applied(NamedTuple):
    """The segments that a replica has while it has this checksum. An update in the same epoch need not read them."""

    epoch: str
    checksum: int | None
    digests: frozenset[Digest]


@contextmanager
def assembled(blobstore: BlobStore, digests: Sequence[Digest], *, partial: bool = False) -> Iterator[Assembly]:
    """Open local segments as one file. If one turns out to be damaged, verify all, so that repair replaces it."""
    from storage.segments.assembly import Assembly

    with ExitStack() as stack:
        blobs = []
        for digest in digests:
            if (blob := blobstore.open_blob(digest)) is None:
                raise FileGoneError("this node does not have all parts of the snapshot")
            blobs.append(stack.enter_context(closing(blob)))
        try:
            yield Assembly(blobs, partial=partial)
        except SegmentError:
            for blob in blobs:
                if isinstance(blob, FileBlob):
                    blobstore.verify(blob.place)
            raise


@contextmanager
def _content_of(blobstore: BlobStore, records: Sequence[Record], *, partial: bool = False) -> Iterator[Content]:
    """Open the pages of a stream's snapshot, or of a database's whole version."""
    from node.live.whole_pages import WholePages

    if marks.is_paged(records[-1]):
        with assembled(blobstore, [record.digest for record in records], partial=partial) as assembly:
            yield assembly
        return
    blob = blobstore.open_blob(records[-1].digest)
    if blob is None:
        raise FileGoneError("this node does not have the content of the version")
    with closing(blob):
        yield WholePages(blob)


def _note_for(record: Record, path: str, checksum: int | None) -> Note:
    """Return the note of a file that has a version or a snapshot. `Note.finished` adds the file's signature."""
    return Note(
        stream=called(record.name),
        path=path,
        content=marks.content_of(record),
        origin=record.origin,
        hlc=record.hlc,
        checksum=checksum,
        original_mtime_ns=modified_ns(record),
        kept_label=kept_label(record),
        is_whole=not marks.is_paged(record),
    )


class ReplicaFiles:
    """The replicas below one root. Thread-safe: one lock per name covers its file and its note.

    `records` are always a snapshot's parts followed by its index, or one whole version.
    """

    def __init__(self, blobstore: BlobStore, stop: Callable[[], bool], fleet: Callable[[], Fleet]) -> None:
        self._fleet = fleet
        self._blobstore = blobstore
        self._stop = stop
        self._root = blobstore.store.root
        self._is_shared = False  # programs on other hosts may read the files
        self._notes = Notes(blobstore.store.own / "live")
        self._occupied = OccupiedPaths(self._root, fleet)
        self.on_deleted: Callable[[Note], None] = lambda note: None  # a user has deleted or renamed a replica
        # These are by name.
        self._applied: dict[str, _Applied] = {}
        self._needs_wal: set[str] = set()  # a long query has delayed an update
        self._first_files: dict[str, NewFile] = {}  # the temp files of replicas whose segments are still arriving
        self._locks: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()
        self._locks_guard = threading.Lock()

    @property
    def notes(self) -> dict[str, Note]:
        """The notes by name, which any thread may read."""
        return self._notes.by_stream

    def _lock_of(self, stream: str) -> threading.Lock:
        """Return the lock under which a stream's replica is created, updated or removed.

        The lock exists for as long as any thread holds it or waits for it, so all threads get the same one.
        """
        with self._locks_guard:
            return self._locks.setdefault(stream, threading.Lock())

    def _resolve(self, path: str, create_folders: bool = False) -> Path:
        """Return the absolute form of a path below the root. Raise if a symlink on the way could lead outside."""
        *folders, name = checked_parts(path)
        return walk(FileLayer(), self._root, folders, create_folders).path / name

    # --- telling our files from users' files ---

    def load(self) -> None:
        """Read the notes at startup.

        After an interrupted update, a note matches any content. Such notes are checked at once, so that the first scan
        ingests a file that a user has written to since.
        """
        self._is_shared = self._blobstore.store.shared or may_be_remote(self._root)
        self._notes.load()
        for note in list(self.notes.values()):
            if note.updating and not self._blobstore.store.shared:
                self.recognizes(note.path)

    def owns(self, path: str, status: os.stat_result) -> bool:
        """Whether a stat is of one of our replicas, which the ingestor must not take for a user's new file.

        The ingestor may have taken the stat before our last update. It then has the same inode, and no later ctime.
        """
        note = self._notes.by_path.get(path)
        if note is None:
            return False
        predates_last_update = status.st_ino == note.inode and status.st_ctime_ns <= note.ctime_ns
        return predates_last_update or note.matches(status)

    def recognizes(self, path: str) -> bool:
        """Whether a file is one of our replicas, by its content if need be. In doubt, it is not."""
        until = time.monotonic() + WRITER_SECONDS
        while (note := self._notes.by_path.get(path)) is not None:
            with suppress(StoreError):
                if self._is_untouched(note) or isinstance(self.verify(note.stream), Path):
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
        if not self._fleet().is_for_replicas(note.path):
            with self._lock_of(note.stream), suppress(OSError):
                self._forget(note.stream)

    def needing_attention(self) -> list[str]:
        """Return the names whose files need `verify`. This costs two stats for each replica."""
        if self._blobstore.store.shared:
            self._notes.load()
        return [note.stream for note in list(self.notes.values()) if not self._is_settled(note)]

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
            _check_log(note, os.lstat(self._resolve(note.path)))
        elif not self._is_settled(note):
            with self._open_database(note) as (database, checksum):
                database.finish(note.original_mtime_ns or note.mtime_ns)
                verified = replace(note, checksum=checksum).finished(database.signature)
            if verified.signature != note.signature or note.updating or note.checksum is None:
                self._notes.save(verified)
        return self._root / note.path

    @contextmanager
    def _open_database(self, note: Note) -> Iterator[tuple[Transaction, int]]:
        """Begin a transaction on a replica, and yield it with its checksum. Raise ChangedByUserError after an edit."""
        from node.live import plain_file, transactions

        with transactions.begin(self._resolve(note.path), is_shared=self._is_shared) as database:
            yield database, plain_file.verified_checksum(database, note, self._stop)

    def _with_note(self, stream: str, work: Callable[[Note | None], Path | NoUpdate]) -> Path | NoUpdate:
        """Run a step under a name's lock. Forget the note if a user turns out to have changed or deleted the file."""
        with self._lock_of(stream), storage_errors(f"update the replica of {stream}"):
            if self._blobstore.store.shared:
                self._notes.reload(stream)
            note = self.notes.get(stream)
            if note is not None and self._is_missing(note):
                self._remove_sidecars(note)
                self._forget(stream)
                if not note.may_be_absent:
                    self.on_deleted(note)
                return NoUpdate.DELETED_BY_USER
            try:
                return work(note)
            except ChangedByUserError:
                self._forget(stream)
                return NoUpdate.CHANGED_BY_USER
            except InUseError as error:
                if not self._is_shared and _is_own_users(error.reader):
                    self._needs_wal.add(stream)
                return NoUpdate.IN_USE

    def _is_missing(self, note: Note) -> bool:
        """Whether a replica is gone from a root that is still mounted."""
        try:
            os.lstat(self._root / note.path)
        except (FileNotFoundError, NotADirectoryError):
            return self._blobstore.store.present(FileLayer())
        return False

    def _forget(self, stream: str) -> None:
        self._applied.pop(stream, None)
        self._needs_wal.discard(stream)
        self._notes.delete(stream)

    # --- updating ---

    def update(self, records: Sequence[Record], paths: Sequence[str], *, is_wanted: bool = False) -> Path | NoUpdate:
        """Bring the replica up to a snapshot, or create it at the first free path.

        Returns the file if it has that snapshot or a later one, and otherwise the reason why not. Raises StoreError.
        """
        newest = records[-1]
        stream = called(newest.name)

        def work(note: Note | None) -> Path | NoUpdate:
            if note is None:
                return self._create(records, paths, is_wanted)
            is_current = note.order >= newest.order and not note.updating
            may_return = not is_current and note.path != paths[0] and self._is_free(paths[0])
            if note.path not in paths or may_return:
                self._require_space(stream, marks.file_bytes_of(newest), is_wanted)
                self._remove(note, to_trash=False)
                return self._create(records, paths, is_wanted)
            if is_current:
                return self._verify(note)
            return self._update_in_place(note, records, is_wanted)

        return self._with_note(stream, work)

    def _update_in_place(self, note: Note, records: Sequence[Record], is_wanted: bool) -> Path | NoUpdate:
        """Write a snapshot's changes into the existing replica.

        The note says "updating" before the first write, so that the file is still known as ours after a crash.
        """
        newest = records[-1]
        if marks.content_of(newest) != note.content:
            self._remove(note, to_trash=False)
            return self._create(records, [note.path], is_wanted)
        self._require_space(note.stream, max(0, marks.file_bytes_of(newest) - note.size), is_wanted)
        applied = self._applied_segments(note, newest)
        needed = [*(part for part in records[:-1] if part.digest not in applied), newest]
        with _content_of(self._blobstore, needed, partial=bool(applied)) as content:
            if note.content != SQLITE:
                self._update_log(note, newest, content)
            elif not self._update_database(note, newest, content):
                self._require_space(note.stream, marks.file_bytes_of(newest), is_wanted)
                return self._write_new_file(records, note.path, replaced=note)
        self._note_applied(records)
        return self._root / note.path

    def _applied_segments(self, note: Note, newest: Record) -> frozenset[Digest]:
        """Return those segments of a snapshot's epoch that the replica is known to have."""
        applied = self._applied.get(note.stream)
        if applied is None or note.updating or not marks.is_paged(newest):
            return frozenset()
        is_valid = applied.epoch == position_of(newest.name).epoch and applied.checksum == note.checksum
        return applied.digests if is_valid else frozenset()

    def _note_applied(self, records: Sequence[Record]) -> None:
        index = records[-1]
        if marks.is_paged(index):
            stream = called(index.name)
            digests = frozenset(record.digest for record in records)
            self._applied[stream] = _Applied(position_of(index.name).epoch, self.notes[stream].checksum, digests)

    def _update_log(self, note: Note, index: Record, content: Content) -> None:
        from node.live import plain_file, transactions

        path = self._resolve(note.path)
        _check_log(note, os.lstat(path))
        with opened(FileLayer(), path, transactions.READ_WRITE) as fd:
            status = os.fstat(fd)
            size_max = max(content.size, status.st_size)
            self._notes.save(replace(note, updating=True, inode=status.st_ino, size_max=size_max))
            plain_file.update_log(content, fd, self._stop)
            self._notes.save(_note_for(index, note.path, None).finished(_finish_file(path, fd, index)))

    def _update_database(self, note: Note, newest: Record, content: Content) -> bool:
        """Apply a snapshot as one transaction. Return False if it has another page size, and so needs a new file."""
        from node.live import plain_file

        with self._open_database(note) as (database, checksum):
            if content.description.page_bytes != database.page_bytes:
                return False
            changes = plain_file.find_changes(content, database, self._stop)
            next_checksum = (checksum + changes.checksum_change) & CHECKSUM_MASK
            if changes:
                database.lock()
                before = replace(note, checksum=checksum).finished(database.signature)
                self._notes.save(replace(before, updating=True, next_checksum=next_checksum))
                plain_file.apply(changes, content, database, self._stop, to_wal_mode=note.stream in self._needs_wal)
                self._needs_wal.discard(note.stream)
            database.finish(modified_ns(newest))
        self._notes.save(_note_for(newest, note.path, next_checksum).finished(database.signature))
        return True

    # --- creating ---

    def _create(self, records: Sequence[Record], paths: Sequence[str], is_wanted: bool) -> Path | NoUpdate:
        """Create a replica at the first of these paths that is free, or whose file may be set aside."""
        newest = records[-1]
        for path in paths:
            is_free = self._is_free(path)
            if not is_free and self._occupied.is_new(path) and self._adopt_if_equal(records, path):
                return self._root / path
            if is_free or self._occupied.may_set_aside(path):
                self._require_space(called(newest.name), marks.file_bytes_of(newest), is_wanted)
                return self._write_new_file(records, path)
        return NoUpdate.NO_FREE_PATH

    def _adopt_if_equal(self, records: Sequence[Record], path: str) -> bool:
        """Make a database without a note our replica, if it has exactly a snapshot's data. Return whether it has.

        An earlier release may have written the file, and a reader may have switched it to WAL mode since.
        """
        from node.live import plain_file, transactions

        if path in self._notes.by_path or self._blobstore.place_at(path) is not None:
            return False
        with (
            suppress(OSError, ChangedByUserError),
            _content_of(self._blobstore, records) as content,
            transactions.begin(self._resolve(path), is_shared=self._is_shared) as database,
        ):
            if (database.page_bytes, database.signature.size) != (content.description.page_bytes, content.size):
                return False
            checksum = plain_file.stable_checksum(database, self._stop)
            if not plain_file.find_changes(content, database, self._stop):
                self._notes.save(_note_for(records[-1], path, checksum).finished(database.signature))
                return True
        return False

    def _write_new_file(self, records: Sequence[Record], path: str, replaced: Note | None = None) -> Path | NoUpdate:
        """Assemble a whole snapshot in a temp file, sync it, and rename it to a path.

        It overwrites only our own earlier replica, and not a file that a user has put at the path meanwhile.
        """
        newest = records[-1]
        new = self._first_files.pop(called(newest.name), None) or self._new_temp_file()
        with closing(new):
            with _content_of(self._blobstore, records) as content:
                checksum = new.finish(content, [record.digest for record in records])
            mode = marks.mode_of(newest) & ~umask_of(newest)
            set_mode(new.fd, mode | 0o600)  # the agent must be able to update the file
            note = _note_for(newest, path, checksum).finished(_finish_file(new.path, new.fd, newest))
            destination = self._resolve(path, create_folders=True)
            if replaced is not None:
                self._verify(replaced)
                if self._occupied.is_open(path):  # its connection would use the new file's journal
                    return NoUpdate.IN_USE
                self._remove_sidecars(self.notes[note.stream])
            self._notes.save(replace(note, may_be_absent=True))  # first, so that a scan never ingests the file
            if replaced is None and not self._vacate(note):
                return NoUpdate.NO_FREE_PATH
            os.rename(new.path, destination)
        fsync_folder(destination.parent)
        self._notes.save(note)
        self._note_applied(records)
        self._occupied.forget(path)
        return destination

    def _vacate(self, note: Note) -> bool:
        """Return whether a new replica's path is free, after setting a changed file aside. If not, forget the note."""
        try:
            if not self._is_free(note.path) and self._occupied.may_set_aside(note.path):
                self._blobstore.set_aside(note.path)
        finally:
            is_free = self._is_free(note.path)
            if not is_free:
                self._forget(note.stream)
        return is_free

    def take_over(self, version: Record, place: Place) -> None:
        """Make the ordinary replica of a database's whole version the file that later snapshots update.

        The file stays at its path, also for a program that has it open. The version gets a private copy instead.
        """
        with self._lock_of(version.name), storage_errors(f"take over {place.path}"):
            if version.name in self.notes:
                return
            path = self._resolve(place.path)
            revalidator = self._blobstore.revalidator
            self._require_space(version.name, place.size, is_wanted=True)
            status = os.lstat(path)
            with closing(self._new_temp_file()) as copy:
                shutil.copyfile(path, copy.path)
                private = self._blobstore.keep_copy(copy.path, place.digest)
            path.chmod(status.st_mode | 0o600)
            signature = Signature(status.st_size, status.st_mtime_ns, inode=status.st_ino)
            self._notes.save(_note_for(version, place.path, None).finished(signature))
            revalidator.links.release(place.path)
            revalidator.places.drop(place.path)
            revalidator.on_recognised(place, private)

    def _require_space(self, stream: str, size: int, is_wanted: bool) -> None:
        """Raise NoSpaceError unless a replica may grow by this size, if need be without the stream's temp file.

        A file that the node wants may use the disk up to its cap. A mere holder leaves a margin for copies.
        """
        space = self._blobstore.space
        has_space = space.make_room_for_file if is_wanted else space.can_spare
        if has_space(size):
            return
        self._delete_first_file(stream)
        if not has_space(size):
            raise NoSpaceError("the disk is too close to its cap for the plain file; free space or raise the cap")

    def _new_temp_file(self) -> NewFile:
        """Create an empty temp file in which a replica can be assembled."""
        from node.live.new_file import NewFile

        return NewFile(self._blobstore.temp_file(), self._stop)

    def _is_free(self, path: str) -> bool:
        """Whether nothing is at a path or at its SQLite sidecars. A stale WAL or journal would corrupt a database."""
        return not any(os.path.lexists(self._root / f"{path}{suffix}") for suffix in ("", *SIDECARS))

    # --- first files ---

    def extend_first_file(self, stream: str, segments: Sequence[Digest], size: int, paths: Sequence[str]) -> bool:
        """Write local segments into the temp file from which `update` will create a replica of at least this size.

        Returns False, and deletes the temp file, if the stream has a replica or cannot get one now. `update` then
        starts afresh and reports the cause. A holder thus builds a large file while its segments arrive, instead of
        after the last one.
        """
        with self._lock_of(stream):
            can_continue = False
            try:
                with suppress(OSError, StoreError):
                    can_continue = self._add_segments(stream, segments, size, paths)
            finally:
                if not can_continue:
                    self._delete_first_file(stream)
            return can_continue

    def _add_segments(self, stream: str, segments: Sequence[Digest], size: int, paths: Sequence[str]) -> bool:
        """Write segments into a stream's first file, unless that file is pointless. Return whether to keep the file.

        The disk must have `size` to spare at every call, so that the file never takes the space of parts to come.
        """
        if stream in self.notes or not any(map(self._is_free, paths)):
            return False
        if not self._blobstore.space.can_spare(size):
            return False
        for digest in segments:
            self._add_segment(stream, digest)
        first_file = self._first_files.get(stream)
        return first_file is None or len(first_file.written) <= FIRST_FILE_SEGMENTS_MAX

    def _add_segment(self, stream: str, digest: Digest) -> None:
        """Write a segment into a stream's first file, unless the file has it already or this node does not.

        The first file is the temp file that becomes the replica. Filling it while segments arrive makes that ready
        sooner.
        """
        first_file = self._first_files.get(stream)
        if first_file is not None and digest in first_file.written:
            return
        blob = self._blobstore.open_blob(digest)
        if blob is None:
            return
        with closing(blob):
            segment = Segment(blob)  # first, so that a directory's pack is rejected before a temp file imports numpy
            if first_file is None:
                first_file = self._new_temp_file()
                self._first_files[stream] = first_file
            first_file.add(digest, segment)

    def discard_first_file(self, stream: str) -> None:
        """Delete the temp file of `extend_first_file`, once no other thread is working on the stream."""
        with self._lock_of(stream):
            self._delete_first_file(stream)

    def _delete_first_file(self, stream: str) -> None:
        """Delete a stream's unfinished first file, if it has one. The caller holds the stream's lock."""
        first_file = self._first_files.pop(stream, None)
        if first_file is not None:
            with suppress(OSError):  # the next start deletes it
                first_file.close()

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
        """Verify a replica first, so that the trash gets a sound database and no journal stays behind."""
        self._verify(note)
        note = self.notes[note.stream]
        if note.wal_bytes:
            raise InUseError
        path = self._resolve(note.path)
        self._notes.save(replace(note, may_be_absent=True))
        is_in_trash = to_trash and self._move_to_trash(note, path)
        if not is_in_trash:
            path.unlink()
        self._remove_sidecars(note)
        fsync_folder(path.parent)
        self._forget(note.stream)

    def _remove_sidecars(self, note: Note) -> None:
        """Delete the WAL and its index that a replica's readers have left, unless a user has written to the WAL."""
        wal = log_identity(str(self._root / note.path))
        if wal is None or (wal.size_bytes, wal.mtime_ns) == (note.wal_bytes, note.wal_mtime_ns):
            for suffix in ("-wal", "-shm"):
                with suppress(OSError, StoreError):
                    self._resolve(note.path + suffix).unlink()

    def _move_to_trash(self, note: Note, path: Path) -> bool:
        """Move a replica to the trash as a whole version, which `spore undelete` can restore.

        Returns False, and leaves the file, if the trash does not accept it or is on another file system.
        """
        with opened(FileLayer(), path, FILE_FLAGS) as fd:
            hashed = hash_file(FileLayer(), fd)
            mode = os.fstat(fd).st_mode & 0o777
        content_mark = SNAPSHOT_MARK if note.content == SQLITE else OPEN_MARK
        meta = ((MODIFIED, note.mtime_ns), content_mark)
        record = Record(note.stream, note.hlc, note.origin, hashed.digest, hashed.blake3, hashed.size, mode, meta=meta)
        with suppress(OtherFileSystemError):
            return self._blobstore.trash.move_in(Dropped(record, TrashReason.DELETED), path)
        return False


def _check_log(note: Note, status: os.stat_result) -> None:
    """Raise ChangedByUserError after an edit of a log. After an interrupted update, only its length can show one."""
    if not note.matches(status) or (note.updating and status.st_size > note.size_max):
        raise ChangedByUserError


def _finish_file(path: Path, fd: int, record: Record) -> Signature:
    """Give an open file its original's modification time, sync it, and return its signature."""
    os.utime(fd, ns=(time.time_ns(), modified_ns(record)))
    signature = Signature.of(path, os.fstat(fd))
    os.fsync(fd)
    return signature


def _is_own_users(process: int) -> bool:
    """Whether a process runs as the agent's user. Another user may be unable to create the files of WAL mode."""
    with suppress(OSError):
        return os.stat(f"/proc/{process}").st_uid == os.geteuid()
    return False
