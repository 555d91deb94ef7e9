"""Creates, replaces and removes the directories that are assembled from snapshots below one root. It blocks.

Such a replica is not in the manifest and does not count as a copy. A note (`replica_notes`) says which directory is
ours. A directory with a file that its note does not list belongs to a user, and is left alone. A new snapshot is built
from hard links to the unchanged files, and then exchanged with the old one.
"""

import errno
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from blake3 import blake3

from node.base.host.atomic_files import replace_file
from node.replicas.directories import marks
from node.replicas.directories.replica_notes import IN_PLACE, NO_EARLIER, Note, Notes, hash_of, split_hashes
from protocol.chunks import CHUNK_BYTES
from protocol.errors import Code, SporeError
from protocol.names import called, folder_name
from protocol.values import Record, sorted_meta
from storage.archive.layout import Layout, Listing
from storage.archive.tree import WRITABLE, Tree, make_skeleton, read_tree, sync_tree
from storage.blobstore.access import umask_of
from storage.blobstore.blobs import blocks_of
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.disk_space import BLOCK_BYTES
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.ingest import Accepted
from storage.blobstore.private import try_link_entry
from storage.blobstore.safe_paths import path_below, refuse_own, rename_new_folder
from storage.blobstore.trash import Dropped, OtherFileSystemError, TrashReason
from storage.errors import FileChangingError, InvalidPathError, NoSpaceError, storage_errors
from storage.portable.attributes import set_mode, set_mtime
from storage.portable.descriptors import open_descriptor
from storage.portable.headers import Entry as Member
from storage.portable.no_follow import FILE_FLAGS

if TYPE_CHECKING:
    from node.replicas.directories.archive import SnapshotArchive

_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


class StoppedError(SporeError):
    code = Code.AGENT_STOPPING


class _Replica(NamedTuple):
    """A directory that was found to have nothing but files of its snapshot, so that it may be replaced or deleted."""

    note: Note
    tree: Tree  # its state at that check


class _Archive(NamedTuple):
    """Describes a replica as an archive with the same content, which is the form that the trash keeps."""

    record: Record
    listing: Listing


class ReplicaTrees:
    """Calls for one stream must not overlap, except those of `recognised`. Methods raise SporeError."""

    def __init__(self, blobstore: BlobStore, stop: Callable[[], bool]) -> None:
        self._blobstore = blobstore
        self._trees = blobstore.trees
        self._files = blobstore.trees.files
        self._root = blobstore.store.root
        self._stop = stop
        self._notes = Notes(blobstore)
        self._lock = threading.RLock()  # held while a note is compared with its directory, or the two differ

    @property
    def notes(self) -> dict[str, Note]:
        """The note of each stream that has a replica here."""
        return self._notes.by_stream

    def load(self) -> None:
        """Read the notes. Call this before the first scan, which must not take a replica for a user's directory."""
        self._notes.load()

    def reload(self, stream: str) -> None:
        """Read one note again, because another node of a shared root may have written it."""
        with self._lock:
            self._notes.reload(stream)

    def has(self, index: Record) -> bool:
        """Whether a snapshot or a later one was assembled. A user may have changed or deleted the replica since."""
        note = self.notes.get(called(index.name))
        return note is not None and (note.hlc, note.origin) >= index.order

    def is_whole(self, stream: str) -> bool:
        """Whether a stream's replica is on disk with all files of its snapshot, and with no others."""
        with storage_errors(f"read the replica of {stream}"):
            replica = self._verify_or_forget(stream)
            return replica is not None and replica.note.is_whole

    def recognised(self, path: str) -> bool:
        """Whether a directory whose stats differ from its note is still a replica, which a scan must not ingest."""
        with self._lock, suppress(OSError):
            note = self._notes.at(path)
            return note is not None and self._verify(note) is not None
        return False

    # --- telling replicas from users' directories ---

    def _verify_or_forget(self, stream: str) -> _Replica | None:
        """Return a stream's replica if it is still ours. Otherwise drop its note, so that it is never touched again."""
        with self._lock:
            note = self.notes.get(stream)
            replica = None if note is None else self._verify(note)
            if replica is None:
                self._notes.forget(stream)
            return replica

    def _verify(self, note: Note) -> _Replica | None:
        """Return the replica that a note describes, or None if it is gone or has something that may be a user's.

        If the stats differ from the note, as on a copied disk, the content decides, and the note is brought up to date.
        A directory from which files were only deleted is still a replica, but not a whole one.
        """
        with suppress(FileNotFoundError, NotADirectoryError, InvalidPathError):
            folder = self._checked_path(note.path)
            tree = read_tree(folder)
            if tree.left_out or self._is_taken(note.path):
                return None
            if tree.mark == note.mark:
                return _Replica(note, tree)
            hashes = self._notes.hashes(note.stream)
            known = split_hashes(hashes)
            count = self._count_if_all_known(folder, tree, known)
            if count is not None:
                note = replace(note, mark=tree.mark, earlier_mark=IN_PLACE, is_whole=count == len(known))
                self._notes.save(note, hashes)
                return _Replica(note, tree)
        return None

    def _count_if_all_known(self, folder: Path, tree: Tree, known: set[bytes]) -> int | None:
        """Count a directory's files and symlinks. Return None if one is unreadable, or its hash is not `known`.

        The newest is hashed first, because a user's file is most likely that one, which ends the check early.
        """
        members = tree.listing.entries
        newest_first = sorted(range(len(members)), key=tree.mtimes_ns.__getitem__, reverse=True)
        count = 0
        for at in newest_first:
            self._check_stop()
            member = members[at]
            if member.type == "folder":
                continue
            try:
                text = member.target or _blake3_of(folder / member.path)
            except FileNotFoundError:
                continue  # the directory is being deleted
            except PermissionError:
                return None
            if hash_of(member, text) not in known:
                return None
            count += 1
        return count

    def _is_taken(self, path: str) -> bool:
        """Whether an archive or a user's directory is recorded at a path, which a replica must then leave alone."""
        return self._trees.places.at(path) is not self._trees.places.derived.get(path)

    def _is_free(self, path: str) -> bool:
        """Whether a new replica may take a path: nothing is there, and it is inside no other directory artifact."""
        places = self._trees.places
        plain_path = path.rstrip("/")
        if places.at(plain_path) or places.is_in_folder(plain_path.split("/")):
            return False
        with suppress(InvalidPathError, PermissionError):
            exists = os.path.lexists(self._checked_path(path, create_parents=True))
            return not exists or places.hooks.vacate(path)
        return False

    def _checked_path(self, path: str, create_parents: bool = False) -> Path:
        """Return a replica's absolute path. Raises InvalidPathError if it is in `.spore`, or is behind a symlink."""
        refuse_own(path)
        return path_below(self._files, self._root, path.rstrip("/"), create_parents)

    def _check_stop(self) -> None:
        if self._stop():
            raise StoppedError("the agent is stopping")

    # --- assembling ---

    def update(self, index: Record, open_archive: Callable[[], SnapshotArchive], paths: Sequence[str]) -> None:
        """Replace a stream's replica by a snapshot, or create it at the first free one of `paths`, if there is one."""
        stream = called(index.name)
        with storage_errors(f"assemble {stream}"):
            if stream in self.notes and self.notes[stream].path not in paths:  # a setting has changed
                self.remove(stream, to_trash=False)
            old = self._verify_or_forget(stream)
            path = old.note.path if old else next(filter(self._is_free, paths), None)
            if path is not None:
                self._assemble(index, open_archive(), path, old)

    def _assemble(self, index: Record, archive: SnapshotArchive, path: str, old: _Replica | None) -> None:
        """Build and sync a replica in a temp directory, and move it to its path, unless that was taken meanwhile.

        Afterwards the temp directory has the old replica or the unused new one, and is deleted.
        """
        temp_folder = self._trees.temp_file()
        listing = archive.layout.listing
        hashes = {}
        for member, content in zip(listing.entries, archive.contents, strict=True):
            if member.type != "folder":
                hashes[member] = hash_of(member, content.entry.text)
        try:
            unchanged = self._unchanged_files(old, hashes) if old else set()
            self._fill(temp_folder, archive, unchanged, self._root / path)
            set_mode(temp_folder, (listing.mode | WRITABLE) & ~umask_of(index))
            sync_tree(self._files, temp_folder, listing)
            meta = dict(marks.archive_meta(index))
            mark = read_tree(temp_folder).mark
            note = Note(called(index.name), path, index.name, index.origin, index.hlc, meta, listing.mode, mark)
            with self._trees.naming, self._lock:
                if not self._is_taken(path):
                    self._publish(temp_folder, note, b"".join(hashes.values()), old.note if old else None)
        finally:
            self._trees.discard(temp_folder)

    def _unchanged_files(self, old: _Replica, new_hashes: dict[Member, bytes]) -> set[str]:
        """Return the files of a replica that have the same content and mode in a new snapshot, and so can be linked."""
        if not old.note.hlc:  # the note's hashes are those of another snapshot
            return set()
        old_hashes = split_hashes(self._notes.hashes(old.note.stream))
        files = (member for member in old.tree.listing.entries if member.type == "file")
        return {member.path for member in files if new_hashes.get(member) in old_hashes}

    def _fill(self, folder: Path, archive: SnapshotArchive, unchanged: set[str], old_folder: Path) -> None:
        """Create a directory with a snapshot's content. The `unchanged` files are hard links into `old_folder`.

        Raises NoSpaceError first if the disk cannot spare the space, because the plain directory is only a convenience.
        """
        members = archive.layout.listing.entries
        new_bytes = sum(member.size + BLOCK_BYTES for member in members if member.path not in unchanged)
        if not self._blobstore.space.can_spare(new_bytes):
            raise NoSpaceError("the disk is too full for its plain directory; `spore get` still assembles it")
        buffer = memoryview(bytearray(CHUNK_BYTES))
        for at, member, path in make_skeleton(self._files, folder, archive.layout.listing):
            self._check_stop()
            is_linked = member.path in unchanged and try_link_entry(f"{old_folder}/{member.path}", path)
            if not is_linked:
                _write_file(archive, at, path, buffer)

    def _publish(self, temp_folder: Path, note: Note, hashes: bytes, old: Note | None) -> None:
        """Move a directory to its path. The note comes first, so that a scan never ingests it, even after a crash.

        If the move fails, the earlier note is put back.
        """
        target = self._checked_path(note.path, create_parents=True)
        old_hashes = self._notes.hashes(note.stream) if old else b""
        self._notes.save(replace(note, earlier_mark=old.mark if old else NO_EARLIER), hashes)
        try:
            if old is None:
                rename_new_folder(self._files, temp_folder, target)
            else:
                self._exchange(temp_folder, target, old.mark)
        except OSError:
            if old is None:
                self._notes.forget(note.stream)
            else:
                self._notes.save(old, old_hashes)
            raise
        self._files.fsync_dir(target.parent)
        self._notes.save(note, hashes)

    def _exchange(self, temp_folder: Path, target: Path, old_mark: int) -> None:
        """Swap the new directory with the old one. Raises OSError, with both back in place, if a user changed the old.

        The check follows the swap, because until then a user can still add a file at the old directory's path.
        """
        self._trees.swap(temp_folder, target)
        try:
            _require_unchanged(temp_folder, old_mark)
        except OSError:
            self._trees.swap(temp_folder, target)
            raise

    def copy_to_store(self, stream: str) -> Accepted:
        """Store a replica as an archive, unless a user has changed it."""
        with storage_errors(f"read the replica of {stream}"):
            replica = self._verify_or_forget(stream)
            if replica is None:
                raise FileChangingError(f"a program has changed the replica of {stream}; try again")
            return self._blobstore.accept_archive(self._blocks_of(replica))

    def _blocks_of(self, replica: _Replica) -> Iterator[bytes]:
        path = replica.note.path
        layout = Layout(replace(replica.tree.listing, mode=replica.note.mode))
        place = self._trees.places.derived[path]
        blob = FolderBlob(place, self._checked_path(path), replica.tree, layout, lambda place, why: None)
        yield from map(bytes, blocks_of(blob))

    # --- removing ---

    def remove(self, stream: str, *, to_trash: bool) -> None:
        """Delete a stream's replica, unless a user has changed it or an archive has taken its path.

        With `to_trash`, a whole replica moves to the trash if that can take it. The note is deleted only after the
        directory has left its path durably, so that no scan ingests it.
        """
        with storage_errors(f"remove the replica of {stream}"):
            replica = self._verify_or_forget(stream)
            if replica is None:
                return
            path = self._checked_path(replica.note.path)
            temp_folder = self._trees.temp_file()
            archive = self._as_archive(replica, path) if to_trash and replica.note.is_whole else None
            with self._trees.naming:
                if not self._is_taken(replica.note.path):
                    is_in_trash = archive is not None and self._move_to_trash(archive, path)
                    if not is_in_trash:
                        self._detach(path, temp_folder, replica.tree.mark)
            self._files.fsync_dir(path.parent)
            with self._lock:
                self._notes.forget(stream)
            self._trees.discard(temp_folder)

    def _detach(self, path: Path, temp_folder: Path, mark: int) -> None:
        """Move a replica out of the root. Raises OSError, with the directory in place, if a user has changed it."""
        self._files.rename(path, temp_folder)
        try:
            _require_unchanged(temp_folder, mark)
        except OSError:
            self._files.rename(temp_folder, path)
            raise

    def _as_archive(self, replica: _Replica, path: Path) -> _Archive:
        """Hash a replica, and return the record and the listing of an archive with its content."""
        note = replica.note
        listing = replace(replica.tree.listing, mode=note.mode)
        hashed = self._trees.hash(path, replica.tree, Layout(listing))
        name = folder_name(note.stream)
        meta = sorted_meta(note.meta)
        record = Record(name, note.hlc, note.origin, hashed.digest, hashed.blake3, hashed.size, note.mode, meta=meta)
        return _Archive(record, listing)

    def _move_to_trash(self, archive: _Archive, path: Path) -> bool:
        """Move a replica to the trash, from where `spore undelete` can restore it. Return whether the trash took it."""
        listing_file = self._trees.temp_file()
        try:
            replace_file(listing_file, archive.listing.encode(), 0o600)
            return self._blobstore.trash.move_in(Dropped(archive.record, TrashReason.DELETED), path, listing_file)
        except OtherFileSystemError:
            return False
        finally:
            listing_file.unlink(missing_ok=True)


def _require_unchanged(folder: Path, mark: int) -> None:
    """Raise OSError if a replica that is about to be deleted has changed since it was verified and had this mark."""
    tree = read_tree(folder)
    if tree.mark != mark or tree.left_out:
        raise FileExistsError(errno.EEXIST, "a user has changed the directory")


def _blake3_of(path: Path) -> str:
    """Return the hash of a file's content in hex, without following a symlink."""
    hasher = blake3()
    with open_descriptor(path, FILE_FLAGS) as fd:
        while block := os.read(fd, CHUNK_BYTES):
            hasher.update(block)
    return hasher.hexdigest()


def _write_file(archive: SnapshotArchive, at: int, path: str, buffer: memoryview) -> None:
    """Create a file with the content, mode and mtime of an archive's entry number `at`. The caller syncs it."""
    member = archive.layout.listing.entries[at]
    mtime_ns = archive.contents[at].entry.mtime_ns
    with open_descriptor(path, _NEW_FILE, 0o600) as fd:
        for offset in range(0, member.size, len(buffer)):
            piece = buffer[: member.size - offset]
            archive.read_file(piece, at, offset)
            while piece:
                written = os.write(fd, piece)
                piece = piece[written:]
        set_mode(fd, member.mode)
        set_mtime(fd, mtime_ns)
