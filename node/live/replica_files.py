"""Creates, updates and removes the assembled replicas below one root. Everything here blocks, except `owns`.

A replica is derived from a stream's parts, so it is not in the manifest and does not count as a copy. A note in
`.spore/live` says which file is ours. A file that no longer matches its note belongs to a user, and is left alone.
"""

from __future__ import annotations

import json
import os
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakValueDictionary

from node.host.atomic_files import fsync_folder, replace_file
from node.ingest.sqlite.header import FORMAT_VERSIONS
from node.ingest.sqlite.snapshot import try_exclusive_use
from node.live import marks
from protocol.composites import position_of
from protocol.names import called, path_key
from protocol.values import MODIFIED, OPEN_MARK, SNAPSHOT_MARK, Digest, Place, Record, text_in
from storage.blobstore.access import umask_of
from storage.blobstore.blobs import FileBlob
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.file_io import hash_file
from storage.blobstore.safe_paths import checked_parts, same_file, signature_of, walk
from storage.blobstore.trash import Dropped, OtherFileSystemError, TrashReason
from storage.errors import FileGoneError, NoSpaceError, StoreError, storage_errors
from storage.files import FileLayer, opened
from storage.portable.attributes import set_mode
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import SIDECARS
from storage.segments.format import SQLITE, Segment, SegmentError

if TYPE_CHECKING:
    from node.live.new_file import NewFile
    from storage.segments.assembly import Assembly

_READ_WRITE = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
FIRST_FILE_SEGMENTS_MAX = 1024  # three snapshots' worth; with more, the file changes faster than it arrives


@dataclass(frozen=True, slots=True)
class Note:
    """Says that the file at `path` is the replica of a stream, and which snapshot it has. Stored as JSON."""

    stream: str
    path: str
    content: str
    origin: str
    hlc: int
    inode: int
    size: int = 0
    mtime_ns: int = 0
    updating: bool = True  # the file may have any size and mtime, and an earlier snapshot
    counter: int = 0  # while updating: a database's change counter before the update
    size_max: int = 0  # while updating: the larger of the sizes before and after

    def matches(self, status: os.stat_result) -> bool:
        """Whether a file is as we left it. During an update its size and mtime change, so only its inode can tell."""
        if self.updating:
            return status.st_ino == self.inode
        return (status.st_size, status.st_mtime_ns) == (self.size, self.mtime_ns)


class NoUpdate(Enum):
    """Why a replica was not brought up to a snapshot."""

    NOT_KEPT = auto()  # this node keeps no replica of the file
    NO_FREE_PATH = auto()  # other files occupy every path at which the replica could be created
    IN_USE = auto()  # a search of this process or a user's transaction has the database; a later update may succeed
    CHANGED_BY_USER = auto()  # the file now belongs to a user, so the next update needs another path


class _Applied(NamedTuple):
    """The segments that a replica is known to have, which its next update in the same epoch need not read."""

    epoch: str
    digests: frozenset[Digest]


_NOTHING_APPLIED = _Applied("", frozenset())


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


def _has_changes_beside(database: Path) -> bool:
    """Whether a user's transaction is in a database's WAL or journal. A reader leaves only an empty WAL."""
    sidecars = (f"{database}-wal", f"{database}-journal")
    return any(os.path.exists(sidecar) and os.path.getsize(sidecar) for sidecar in sidecars)


class ReplicaFiles:
    """The replicas below one root. Thread-safe: one lock per stream covers its file and its note."""

    def __init__(self, blobstore: BlobStore, stop: Callable[[], bool]) -> None:
        self._blobstore = blobstore
        self._stop = stop
        self._root = blobstore.store.root
        self._notes_folder = blobstore.store.own / "live"
        self._notes_by_path: dict[str, Note] = {}
        # These are by stream.
        self.notes: dict[str, Note] = {}
        self._applied: dict[str, _Applied] = {}
        self._first_files: dict[str, NewFile] = {}  # the temp files of replicas whose segments are still arriving
        self._locks: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()
        self._locks_guard = threading.Lock()

    def _lock_of(self, stream: str) -> threading.Lock:
        """Return the lock under which a stream's replica is created, updated or removed.

        The lock exists for as long as any thread holds it or waits for it, so all threads get the same one.
        """
        with self._locks_guard:
            return self._locks.setdefault(stream, threading.Lock())

    # --- notes ---

    def load(self) -> None:
        """Read the notes at startup. The file of an unreadable note counts as a user's, and so is left alone.

        After an interrupted update, a note matches any content. Such notes are checked at once, so that the first scan
        ingests a file that a user has written to since.
        """
        for file in self._notes_folder.glob("*.json"):
            with suppress(OSError, ValueError, TypeError):
                self._remember(Note(**json.loads(file.read_bytes())))
        interrupted = [stream for stream, note in self.notes.items() if note.updating]
        for stream in interrupted:
            with suppress(OSError, StoreError):
                self._verified_note(stream)

    def owns(self, path: str, status: os.stat_result) -> bool:
        """Whether a stat is of one of our replicas, which the ingestor must not take for a user's new file.

        The ingestor may have taken the stat before our last update. It then has the same inode, and no later ctime.
        """
        note = self._notes_by_path.get(path)
        if note is None:
            return False
        predates_last_update = status.st_ino == note.inode and status.st_ctime_ns <= note.mtime_ns
        return predates_last_update or note.matches(status)

    def _remember(self, note: Note) -> None:
        """Make a note the current one for its stream and its path, in memory."""
        self.notes[note.stream] = note
        self._notes_by_path[note.path] = note

    def _note_file(self, note: Note) -> Path:
        """Return the file in which a note is stored. Its name is derived from the stream's."""
        return self._notes_folder / f"{path_key(note.stream)}.json"

    def _save(self, note: Note) -> None:
        """Make a note current, and store it atomically so that the file is still known as ours after a restart."""
        self._remember(note)
        self._notes_folder.mkdir(exist_ok=True)
        replace_file(self._note_file(note), json.dumps(asdict(note)).encode(), 0o644)

    def _delete_note(self, note: Note) -> None:
        """Delete a note from memory and disk. Any file at its path then belongs to a user."""
        self.notes.pop(note.stream, None)
        self._notes_by_path.pop(note.path, None)
        self._applied.pop(note.stream, None)
        self._note_file(note).unlink(missing_ok=True)

    def _resolve(self, path: str, create_folders: bool = False) -> Path:
        """Return the absolute form of a path below the root. Raise if a symlink on the way could lead outside."""
        *folders, name = checked_parts(path)
        return walk(FileLayer(), self._root, folders, create_folders).path / name

    def _verified_note(self, stream: str) -> Note | None:
        """Return a stream's note if its file is still ours. If a user has changed or deleted it, drop the note.

        A note is the proof that we assembled the file. Without one, the file is never updated or removed.
        """
        note = self.notes.get(stream)
        if note is None:
            return None
        with suppress(FileNotFoundError):
            path = self._resolve(note.path)
            if note.matches(os.lstat(path)) and not (note.updating and self._was_written_by_user(note, path)):
                return note
        self._delete_note(note)
        return None

    @staticmethod
    def _was_written_by_user(note: Note, path: Path) -> bool:
        """Whether a user has written to a file since our update of it was interrupted, when its mtime cannot tell.

        A database shows that in its change counter, and a log by being longer than the update could have made it.
        """
        from node.live import plain_file

        with opened(FileLayer(), path, FILE_FLAGS) as fd:
            if note.content == SQLITE:
                return not plain_file.has_no_commit_since(fd, note.counter)
            return os.fstat(fd).st_size > note.size_max

    @staticmethod
    def _note_of_finished(note: Note, index: Record, fd: int) -> Note:
        """Return the note which says that the open file, with its present size and mtime, has the snapshot `index`.

        A later change of that size or mtime shows that a user has written to the file.
        """
        status = os.fstat(fd)
        return replace(
            note,
            origin=index.origin,
            hlc=index.hlc,
            inode=status.st_ino,
            size=status.st_size,
            mtime_ns=status.st_mtime_ns,
            updating=False,
        )

    # --- creating and updating ---

    def update(self, records: Sequence[Record], paths: Sequence[str]) -> Path | NoUpdate:
        """Bring the replica up to a snapshot, whose index is the last record, or create it at the first free path.

        Returns the file if it has that snapshot or a later one, and otherwise the reason why not. Raises StoreError.
        """
        index = records[-1]
        stream = called(index.name)
        digests = [record.digest for record in records]
        with self._lock_of(stream), storage_errors(f"update the replica of {stream}"):
            note = self._verified_note(stream)
            if note is None:
                result = self._create(index, digests, paths)
            elif not note.updating and (note.hlc, note.origin) >= index.order:
                return self._root / note.path
            else:
                with try_exclusive_use(os.lstat(self._resolve(note.path))) as has_no_query:  # by this process
                    if not has_no_query:
                        return NoUpdate.IN_USE
                    result = self._update_in_place(note, index, digests)
            if isinstance(result, Path):
                self._applied[stream] = _Applied(position_of(index.name).epoch, frozenset(digests))
            return result

    def _update_in_place(self, note: Note, index: Record, digests: list[Digest]) -> Path | NoUpdate:
        """Write a snapshot's changes into the existing replica, unless a user is using it or has written to it.

        The note says "updating" before the first write, so that the file is still known as ours after a crash.
        """
        from node.live import plain_file

        path = self._resolve(note.path)
        # Within one epoch, only the segments that the last update has not applied need to be read.
        applied = self._applied.get(note.stream, _NOTHING_APPLIED)
        is_same_epoch = applied.epoch == position_of(index.name).epoch
        segments = [digest for digest in digests if digest not in applied.digests] if is_same_epoch else digests
        if note.updating:
            plain_file.recover(path)  # roll back the interrupted update
        with (
            assembled(self._blobstore, segments, partial=is_same_epoch) as assembly,
            opened(FileLayer(), path, _READ_WRITE) as fd,
        ):
            if note.content == SQLITE and not plain_file.reserve(fd):
                return NoUpdate.IN_USE
            if not note.matches(os.fstat(fd)):
                return NoUpdate.CHANGED_BY_USER  # since `_verified_note`
            new = assembly.description
            has_other_page_size = new.content == SQLITE and new.page_bytes != plain_file.read_page_bytes(fd)
            if has_other_page_size or new.content != note.content:
                return self._write_new_file(index, digests, note.path, replaces_ours=True)
            growth_bytes = max(0, assembly.size - note.size)
            if not self._blobstore.space.can_spare(growth_bytes):
                raise NoSpaceError(f"the disk is too full to keep {note.path} up to date")

            size_max = max(assembly.size, os.fstat(fd).st_size)
            self._save(replace(note, updating=True, counter=plain_file.read_change_counter(fd), size_max=size_max))
            self._applied.pop(note.stream, None)  # if the update raises, the next one must compare all pages
            if not plain_file.update(assembly, path, fd, self._stop):
                # The file is unchanged, so the earlier note is true again.
                self._applied[note.stream] = applied
                self._save(note)
                return NoUpdate.IN_USE
            self._save(self._note_of_finished(note, index, fd))
        return path

    def _create(self, index: Record, digests: list[Digest], paths: Sequence[str]) -> Path | NoUpdate:
        """Create a stream's replica at the first of these paths that is free."""
        for path in paths:
            if self._is_free(path):
                return self._write_new_file(index, digests, path, replaces_ours=False)
        return NoUpdate.NO_FREE_PATH

    def _write_new_file(
        self, index: Record, digests: list[Digest], path: str, *, replaces_ours: bool
    ) -> Path | NoUpdate:
        """Assemble a whole snapshot in a temp file, sync it, and rename it to a path.

        It overwrites only our own earlier replica, and not a file that a user has put at the path meanwhile.
        """
        stream = called(index.name)
        self._require_space(stream, marks.size_of(index), path)
        new = self._first_files.pop(stream, None) or self._new_temp_file()
        with closing(new):
            with assembled(self._blobstore, digests) as assembly:
                new.finish(assembly, digests)
            mode = marks.mode_of(index) & ~umask_of(index)
            set_mode(new.fd, mode | 0o600)  # the agent must be able to update the file
            os.fsync(new.fd)
            content = text_in(index.meta, marks.CONTENT)
            note = Note(stream, path, content, origin="", hlc=0, inode=os.fstat(new.fd).st_ino)
            self._save(self._note_of_finished(note, index, new.fd))  # first, so that a scan never ingests the file
            destination = self._resolve(path, create_folders=True)
            if not replaces_ours and not self._is_free(path):
                return NoUpdate.NO_FREE_PATH
            os.rename(new.path, destination)
            fsync_folder(destination.parent)
            return destination

    def take_over(self, version: Record, place: Place) -> bool:
        """Replace the unchanged replica of a database's last whole version with a copy that its stream will update.

        Returns False if the file stays as it is. The copy has a rollback journal, which updates in place require.
        """
        stream = version.name
        with self._lock_of(stream), suppress(OSError, StoreError), closing(self._new_temp_file()) as new:
            path = self._resolve(place.path)
            if stream in self.notes or _has_changes_beside(path):
                return False
            self._require_space(stream, place.size, place.path)
            shutil.copyfile(path, new.path)
            os.pwrite(new.fd, b"\1\1", FORMAT_VERSIONS.start)
            set_mode(new.fd, path.stat().st_mode | 0o600)
            os.fsync(new.fd)
            if _has_changes_beside(path) or not same_file(place, signature_of(path.lstat())):
                return False
            note = Note(stream, place.path, SQLITE, origin="", hlc=0, inode=0)
            self._save(self._note_of_finished(note, version, new.fd))
            self._blobstore.revalidator.links.release(place.path)
            os.rename(new.path, path)
            fsync_folder(path.parent)
            self._blobstore.revalidator.withdraw_if_present(place, "its stream has replaced it")
            return True
        return False

    def _require_space(self, stream: str, size: int, path: str) -> None:
        """Raise NoSpaceError unless the disk can spare a whole file, if need be without the stream's temp file."""
        if self._blobstore.space.can_spare(size):
            return
        self._delete_first_file(stream)
        if not self._blobstore.space.can_spare(size):
            raise NoSpaceError(f"the disk is too full for {path}; `spore get` still assembles it")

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

    def remove(self, stream: str, *, to_trash: bool) -> None:
        """Delete a stream's replica or move it to the trash, unless a user has changed it. Raises StoreError.

        An interrupted update is rolled back first, so that the trash gets a sound database and no journal stays behind.
        """
        from node.live import plain_file

        with self._lock_of(stream), storage_errors(f"remove the replica of {stream}"):
            note = self._verified_note(stream)
            if note is not None:
                path = self._resolve(note.path)
                plain_file.recover(path)
                is_in_trash = to_trash and self._move_to_trash(note, path)
                if not is_in_trash:
                    path.unlink()
                fsync_folder(path.parent)
                self._delete_note(note)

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
