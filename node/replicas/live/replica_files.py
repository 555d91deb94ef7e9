"""Creates and updates the assembled replicas below one root. Everything here blocks.

A replica is derived from a stream's parts or from a database's whole version, so it is not in the manifest and does not
count as a copy.
"""

import os
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from node.base.host.atomic_files import fsync_folder
from node.replicas.live import marks
from node.replicas.live.noted_files import Applied, NotedFiles, NoUpdate, check_log
from node.replicas.live.replica_notes import ChangedByUserError, InUseError, Note, Signature
from node.replicas.live.stored_pages import content_of, open_stored
from node.sqlite import journal
from node.sqlite.header import FORMAT_VERSIONS
from protocol.clock import modified_ns
from protocol.composites import position_of
from protocol.names import called
from protocol.retention.versions.lineage import kept_label
from protocol.values import Place, Record
from storage import presence
from storage.blobstore.access import umask_of
from storage.blobstore.blobs import write_blob
from storage.blobstore.file_io import TEMP_FILE_FLAGS, hash_file
from storage.blobstore.lock_scope import LockScope, lock_scope
from storage.blobstore.renames import move_into_place
from storage.blobstore.safe_paths import place_of, signature_of
from storage.errors import NoSpaceError, storage_errors
from storage.files import FileLayer, opened
from storage.portable.attributes import set_mode
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import SIDECARS, DatabaseFiles
from storage.segments.format import CHECKSUM_MASK, LOG, SQLITE

if TYPE_CHECKING:  # this imports numpy, which a node without replicas does not need
    from node.replicas.live.plain_file import Content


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


class ReplicaFiles(NotedFiles):
    """The replicas below one root. Thread-safe.

    `records` are always a snapshot's parts followed by its index, or one whole version.
    """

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
            if note.order > newest.order:
                return self._verify(note)
            is_current = note.order >= newest.order and not note.updating
            # Release 0.6.0 keeps a shared root's replicas below `peers/`, and a finished file gets no further update.
            may_rebuild = not is_current or (self._blobstore.store.shared and note.order == newest.order)
            may_return = may_rebuild and note.path != paths[0] and self._is_free(paths[0])
            if (note.path not in paths or may_return) and not self._occupied.is_open(note.path):
                self._require_space(marks.file_bytes_of(newest), is_wanted)
                self._remove(note, to_trash=False)
                return self._create(records, paths, is_wanted)
            if note.order == newest.order:
                self._records[stream] = records
            if is_current:
                return self._verify(note)
            if note.content == SQLITE == marks.content_of(newest) and self._lacks_locks(note):
                return self._replace_database(note, records, is_wanted)
            return self._update_in_place(note, records, is_wanted)

        return self._with_note(stream, work)

    def _lacks_locks(self, note: Note) -> bool:
        """Whether SQLite's locks cannot exclude a replica's readers from an update in place."""
        return lock_scope(self._blobstore.store) is not LockScope.ALL_HOSTS or self._has_dead_lock(note)

    def _replace_database(self, note: Note, records: Sequence[Record], is_wanted: bool) -> Path | NoUpdate:
        """Rename a new file over a replica. A reader that has the old file open finishes its queries on that."""
        if not self.replacements.is_due(note.stream):
            return NoUpdate.TOO_SOON
        self._prepare_replacement(note)
        size = marks.file_bytes_of(records[-1])
        self._require_space(size, is_wanted)  # a refusal must begin no pause, which would hide its reason
        self.replacements.postpone(note.stream, size)
        return self._write_new_file(records, note.path, is_wanted, replaced=self.notes[note.stream], is_read=True)

    def _is_half_updated(self, note: Note) -> bool:
        """Whether an agent died in an update, and its lock keeps SQLite from rolling that back."""
        if note.updating and self._has_dead_lock(note):
            files = DatabaseFiles(f"{self._resolve(note.path)}", flags=FILE_FLAGS)
            return journal.may_be_active(files.opened("-journal", ignores_locks=True))
        return False

    def _prepare_replacement(self, note: Note) -> None:
        """Raise if a user has changed a database, or could still commit to it after a rename.

        SQLite refuses to begin a rollback journal for a file that was replaced, but does not check that in WAL mode.
        """
        if not self._is_half_updated(note):
            self._verify(note)
            with suppress(FileNotFoundError):  # a transaction on another host shows only in its journal
                if os.lstat(self._root / f"{note.path}-journal").st_size:
                    raise InUseError
        has_wal = presence.may_exist(self._root / f"{note.path}-wal")
        if self._occupied.is_reserved(note.path) or (has_wal and self._occupied.is_locked_here(note.path)):
            raise InUseError

    def _update_in_place(self, note: Note, records: Sequence[Record], is_wanted: bool) -> Path | NoUpdate:
        """Write a snapshot's changes into the existing replica.

        The note says "updating" before the first write, so that the file is still known as ours after a crash.
        """
        newest = records[-1]
        if marks.content_of(newest) != note.content:
            self._remove(note, to_trash=False)
            return self._create(records, [note.path], is_wanted)
        self._require_space(max(0, marks.file_bytes_of(newest) - note.size), is_wanted)
        applied = self._applied_segments(note, newest)
        needed = [*(part for part in records[:-1] if part.digest not in applied.digests), newest]
        with content_of(self._blobstore, needed, partial=bool(applied.digests)) as content:
            if note.content != SQLITE:
                is_updated = self._update_log(note, newest, content)
            elif self._has_other_names(note):
                is_updated = False
            else:
                is_updated = self._update_database(note, newest, content, applied)
            if not is_updated:
                return self._write_new_file(records, note.path, is_wanted, replaced=note)
        self._note_applied(records)
        return self._root / note.path

    def _has_other_names(self, note: Note) -> bool:
        """Whether a closed replica has a user's hard link, whose content an update in place would change too."""
        return os.lstat(self._root / note.path).st_nlink > 1 and not self._occupied.is_open(note.path)

    def _applied_segments(self, note: Note, newest: Record) -> Applied:
        """Return the segments that an update may skip. In another epoch, only a database's checksum can verify that."""
        applied = self._applied.get(note.stream)
        if applied is None or note.updating or note.next_file or not marks.is_paged(newest):
            return Applied()
        is_verifiable = note.content == SQLITE or applied.precedes(newest)
        return applied if is_verifiable and applied.checksum == note.checksum else Applied()

    def _note_applied(self, records: Sequence[Record]) -> None:
        index = records[-1]
        stream = called(index.name)
        self._records[stream] = records
        if marks.is_paged(index):
            digests = frozenset(record.digest for record in records)
            epoch = position_of(index.name).epoch
            self._applied[stream] = Applied(epoch, self.notes[stream].checksum, digests, marks.checksum_of(index) or 0)

    def _update_log(self, note: Note, index: Record, content: Content) -> bool:
        """Append to a log. Return False if its original was rewritten or rotated, and so needs a new file."""
        from node.replicas.live import plain_file, transactions

        path = self._resolve(note.path)
        check_log(note, os.lstat(path))
        with open_descriptor(path, FILE_FLAGS) as fd:
            if note.next_file or not plain_file.extends_log(content, fd, note.size, self._stop):
                return False
        with open_descriptor(path, transactions.READ_WRITE) as fd:
            status = os.fstat(fd)
            check_log(note, status)
            self._notes.save(replace(note, updating=True, inode=status.st_ino, size_max=content.size))
            _restrict_access(index, fd)
            plain_file.append_to_log(content, fd, note.size, self._stop)
            self._notes.save(_note_for(index, note.path, None).finished(_finish_file(path, fd, index)))
        return True

    def _update_database(self, note: Note, newest: Record, content: Content, applied: Applied) -> bool:
        """Apply a snapshot as one transaction. Return False if it has another page size, and so needs a new file."""
        from node.replicas.live import plain_file

        if self._occupied.awaits_copier(note.path):
            raise InUseError
        with self._open_database(note) as (database, checksum):
            if content.description.page_bytes != database.page_bytes:
                return False
            _restrict_access(newest, *database.data_fds)
            changes = plain_file.find_changes(content, database, self._stop)
            next_checksum = (checksum + changes.checksum_change) & CHECKSUM_MASK
            header_term = applied.snapshot_checksum - checksum
            may_differ = not applied.precedes(newest)
            if may_differ and not plain_file.reaches_snapshot(changes, content, next_checksum, header_term):
                del self._applied[note.stream]
                raise InUseError  # the next attempt compares all pages
            if changes:
                self._require_space(len(changes.others) * database.page_bytes, is_wanted=True)  # its log
                database.lock()
                self.replacements.note_unlocked(note.stream)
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
            if is_free or (self._occupied.may_set_aside(path) and not self._may_be_later_state(path, newest)):
                return self._write_new_file(records, path, is_wanted)
        return NoUpdate.NO_FREE_PATH

    def _may_be_later_state(self, path: str, record: Record) -> bool:
        """Whether a file without a note is newer than a record, and may be a replica from an earlier store."""
        with suppress(OSError):
            store_ns = (self._blobstore.store.own / "store").stat().st_mtime_ns
            return modified_ns(record) < os.lstat(self._root / path).st_mtime_ns < store_ns
        return False

    def _adopt_if_equal(self, records: Sequence[Record], path: str) -> bool:
        """Make a database without a note our replica, if it has exactly a snapshot's data. Return whether it has.

        An earlier release may have written the file, and a reader may have switched it to WAL mode since.
        """
        from node.replicas.live import plain_file, transactions

        if path in self._notes.by_path or self._blobstore.place_at(path) is not None:
            return False
        with (
            suppress(OSError, ChangedByUserError),
            content_of(self._blobstore, records) as content,
            transactions.begin(self._resolve(path), is_shared=self._is_shared) as database,
        ):
            if (database.page_bytes, database.signature.size) != (content.description.page_bytes, content.size):
                return False
            checksum = plain_file.stable_checksum(database, self._stop)
            if not plain_file.find_changes(content, database, self._stop):
                self._notes.save(_note_for(records[-1], path, checksum).finished(database.signature))
                return True
        return False

    def _write_new_file(
        self,
        records: Sequence[Record],
        path: str,
        is_wanted: bool,
        *,
        replaced: Note | None = None,
        is_read: bool = False,
    ) -> Path | NoUpdate:
        """Assemble a whole snapshot in a temp file, sync it, and rename it to a path.

        It overwrites only our own earlier replica, and not a file that a user has put at the path meanwhile. With
        `is_read`, programs may be reading that replica, which is a database.
        """
        newest = records[-1]
        self._require_space(marks.file_bytes_of(newest), is_wanted)
        with self._temp_file() as (temp_path, fd):
            self._assemble(records, fd)
            checksum = self._checksum_of(temp_path, fd) if marks.content_of(newest) == SQLITE else None
            if is_read and self._occupied.is_in_wal_mode(path):  # its readers would switch each new file again
                os.pwrite(fd, b"\2\2", FORMAT_VERSIONS.start)
            set_mode(fd, _replica_mode(newest))
            note = _note_for(newest, path, checksum).finished(_finish_file(temp_path, fd, newest))
            destination = self._resolve(path, create_folders=True)
            if replaced is None:
                self._notes.save(replace(note, may_be_absent=True))  # first, so that a scan never ingests the file
                if not self._vacate(note):
                    return NoUpdate.NO_FREE_PATH
            else:
                self._announce_successor(note, destination, is_read)
            try:
                move_into_place(FileLayer(), temp_path, destination, replaces=replaced is not None)
            except FileExistsError:
                self._forget(note.stream)
                return NoUpdate.NO_FREE_PATH
        fsync_folder(destination.parent)
        self._notes.save(note)
        self._note_applied(records)
        self._occupied.forget(path)
        self.replacements.note_unlocked(note.stream)
        return destination

    def _assemble(self, records: Sequence[Record], fd: int) -> None:
        from node.replicas.live import plain_file

        with content_of(self._blobstore, records) as content:
            plain_file.write_runs(content.runs(), fd, self._stop)
            os.ftruncate(fd, content.size)

    def _announce_successor(self, successor: Note, path: Path, is_read: bool) -> None:
        """Check a replica just before the rename, and note that either it or its successor is ours."""
        stream = successor.stream
        if is_read:
            self._prepare_replacement(self.notes[stream])
            for suffix in ("", "-wal", "-shm"):  # a connection on another host must not write to the new file's WAL
                self.replacements.keep(Path(f"{path}{suffix}"))
        else:
            self._verify(self.notes[stream])
            if successor.content == SQLITE and self._occupied.is_open(successor.path):
                raise InUseError  # its connection would use the new file's journal
        self._remove_sidecars(self.notes[stream])
        note = self.notes[stream]
        if successor.content != SQLITE:
            note = note.finished(Signature.of(path, os.lstat(path)))
        is_torn = self._is_half_updated(note)
        next_file = [successor.size, successor.mtime_ns]
        self._notes.save(replace(note, next_file=next_file, next_checksum=successor.checksum, may_be_absent=is_torn))
        if is_torn:  # no reader may find the old file without its journal, or the new file with it
            path.unlink()
            Path(f"{path}-journal").unlink()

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

    def write_original(self, records: Sequence[Record], path: str) -> None:
        """Write a live file as a user's own, without a note, if its path is free. Raises StoreError."""
        newest = records[-1]
        if not self._is_free(path):
            return
        self._require_space(marks.file_bytes_of(newest), is_wanted=True)
        with storage_errors(f"write {path}"), self._temp_file() as (temp_path, fd):
            if marks.is_paged(newest):
                self._assemble(records, fd)
            else:
                with closing(open_stored(self._blobstore, newest.digest)) as blob:
                    write_blob(blob, fd)
            set_mode(fd, marks.mode_of(newest))
            _finish_file(temp_path, fd, newest)
            destination = self._resolve(path, create_folders=True)
            move_into_place(FileLayer(), temp_path, destination, replaces=False)
            fsync_folder(destination.parent)

    def take_over(self, version: Record, place: Place, *, is_needed: bool) -> Place | None:
        """Make the ordinary replica of a whole version the file that later snapshots update.

        The file stays at its path, also for a program that has it open. Returns the private copy that the version gets
        instead. Returns None for a user's own file that is open, and for a current file if space is short.
        """
        with storage_errors(f"take over {place.path}"), self._locked(version.name):
            if version.name in self.notes or not (is_needed or self._blobstore.space.can_spare(place.size)):
                return None
            if not place.published and self._occupied.is_open(place.path):
                return None
            path = self._resolve(place.path)
            self._require_space(place.size, is_wanted=True)
            status = os.lstat(path)
            with self._temp_file() as (temp_path, fd):
                shutil.copyfile(path, temp_path)
                checksum = self._checksum_of(temp_path, fd)
                private = self._blobstore.keep_copy(temp_path, place.digest)
            path.chmod(status.st_mode | 0o600)
            signature = Signature(status.st_size, status.st_mtime_ns, inode=status.st_ino)
            note = replace(_note_for(version, place.path, checksum), content=LOG if checksum is None else SQLITE)
            self._notes.save(note.finished(signature))
            self._note_applied([version])
            self._blobstore.revalidator.links.release(place.path)
            self._blobstore.revalidator.places.drop(place.path)
            return private

    def hand_over(self, version: Record) -> None:
        """Register an assembled log as an ordinary replica, so that a later whole version extends or replaces it."""

        def work(note: Note | None) -> NoUpdate:
            if note is not None and note.order < version.order:
                with open_descriptor(self._resolve(note.path), FILE_FLAGS) as fd:
                    status = os.fstat(fd)
                    check_log(note, status)
                    digest = hash_file(FileLayer(), fd).digest
                self._blobstore.revalidator.places.remember(place_of(note.path, digest, signature_of(status), True))
            return NoUpdate.NOT_KEPT

        self._with_note(version.name, work)

    def release(self, stream: str) -> None:
        """Delete the note of a file that has become an ordinary replica. Raises StoreError."""
        with storage_errors(f"release the replica of {stream}"), self._locked(stream):
            self._forget(stream)

    def _require_space(self, size: int, is_wanted: bool) -> None:
        """Raise NoSpaceError unless a replica may grow by this size.

        A file that the node wants may use the disk up to its cap. A mere holder leaves a margin for copies.
        """
        space = self._blobstore.space
        has_space = space.make_room_for_file if is_wanted else space.can_spare
        if not has_space(size):
            raise NoSpaceError("the disk is too close to its cap for the plain file")

    @contextmanager
    def _temp_file(self) -> Iterator[tuple[Path, int]]:
        """Create an empty file, and yield its path and descriptor. It is deleted on exit, unless it was renamed."""
        path = self._blobstore.temp_file()
        with opened(FileLayer(), path, TEMP_FILE_FLAGS | os.O_NOFOLLOW) as fd:
            try:
                yield path, fd
            finally:
                path.unlink(missing_ok=True)

    def _checksum_of(self, path: Path, fd: int) -> int | None:
        """Return the checksum of the database in a temp file, or None if the file is no database."""
        from node.replicas.live import plain_file, transactions

        with suppress(ChangedByUserError):
            return plain_file.checksum_of(transactions.JournalTransaction(path, fd), self._stop)
        return None

    def _is_free(self, path: str) -> bool:
        """Whether nothing is at a path or at its SQLite sidecars. A stale WAL or journal would corrupt a database."""
        return not any(presence.may_exist(self._root / f"{path}{suffix}") for suffix in ("", *SIDECARS))


def _replica_mode(record: Record) -> int:
    return marks.mode_of(record) & ~umask_of(record) | 0o600  # the agent must be able to update the file


def _restrict_access(record: Record, *descriptors: int) -> None:
    """Remove the permissions that the original lacks. It may have become private since the replica was created."""
    for fd in descriptors:
        set_mode(fd, os.fstat(fd).st_mode & _replica_mode(record))


def _finish_file(path: Path, fd: int, record: Record) -> Signature:
    """Give an open file its original's modification time, sync it, and return its signature."""
    os.utime(fd, ns=(time.time_ns(), modified_ns(record)))
    signature = Signature.of(path, os.fstat(fd))
    os.fsync(fd)
    return signature
