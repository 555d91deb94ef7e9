"""Grows a replica in place if its next version only adds bytes, so that a reader's open descriptor gets them.

An append is not atomic. `.spore/appends/` therefore first gets the whole new version, and a note with the replica's
path and size. While the note exists, no node ingests the replica. After a crash, the agent completes the append. It
never undoes one, because a reader may already have the bytes.
"""

import os
import stat
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from protocol.names import path_key
from protocol.values import APPENDED_MARK, OPEN_MARK, Record
from storage.blobstore.renames import WRITE_FLAGS, move_into_place
from storage.blobstore.safe_paths import ensure_folder, path_below, refuse_own, remove_if_there
from storage.blobstore.store import Store
from storage.errors import InvalidPathError, StoreError
from storage.files import FileLayer, opened, write_synced
from storage.portable.no_follow import FILE_FLAGS

NOTE_SUFFIX = ".note"


@dataclass(frozen=True, slots=True)
class Appends:
    """Appends to the replicas of one root. Methods block and raise OSError. Calls for one path must not overlap."""

    store: Store
    files: FileLayer

    @property
    def _folder(self) -> Path:
        return self.store.own / "appends"

    def _note_of(self, relpath: str) -> str:
        return f"{self.store.own}/appends/{path_key(relpath)}{NOTE_SUFFIX}"

    def extends(self, record: Record, source: Path, relpath: str) -> bool:
        """Whether a version, whose content is in `source`, consists of the file at a path and further bytes.

        A file that its writer replaced by a rename does not count, because its readers expect no partial state.
        """
        if OPEN_MARK not in record.meta and APPENDED_MARK not in record.meta:
            return False
        files = self.files
        with opened(files, source, FILE_FLAGS) as new, opened(files, self.store.root / relpath, FILE_FLAGS) as old:
            size = files.fstat(old).st_size
            return size < record.size and self._is_prefix(old, new, size)

    def append(self, source: Path, relpath: str, size: int) -> os.stat_result | None:
        """Durably give a replica of this size the rest of a synced file. Return its stat, or None if a user wrote."""
        note = Path(self._note_of(relpath))
        ensure_folder(self.files, self._folder)
        with self.store.locked(note.name):
            write_synced(self.files, note, f"{size} {relpath}".encode())
            move_into_place(self.files, source, note.with_suffix(""), replaces=True)
            self.files.fsync_dir(source.parent)
            self.files.fsync_dir(self._folder)
            return self._complete(note)

    def is_under_way(self, relpath: str) -> bool:
        """Whether the file at a path may have a part of an append, by any node of this root."""
        if self.store.shared:
            with suppress(OSError):
                self.files.listdir(self._folder)  # prompts an NFS client to refresh its cache
        return os.path.lexists(self._note_of(relpath))

    def recover(self, relpath: str) -> bool:
        """Complete an interrupted append to a path. Return whether there was one."""
        if not self.is_under_way(relpath):
            return False
        self._recover(Path(self._note_of(relpath)))
        return True

    def recover_all(self) -> None:
        """Complete all interrupted appends. After a failure, the path's next publication tries again."""
        for note in list(self._folder.glob(f"*{NOTE_SUFFIX}")):
            with suppress(OSError, StoreError):
                self._recover(note)

    def _recover(self, note: Path) -> None:
        with self.store.locked(note.name):
            self._complete(note)

    def _complete(self, note: Path) -> os.stat_result | None:
        """Carry out a note and delete it. If it is torn or lacks its content, the append has not begun or has ended."""
        content = note.with_suffix("")
        status = None
        with suppress(FileNotFoundError, ValueError, InvalidPathError):
            size, _, relpath = note.read_bytes().decode().partition(" ")
            refuse_own(relpath)
            target = path_below(self.files, self.store.root, relpath)
            if stat.S_ISREG(self.files.lstat(target).st_mode):
                status = self._grow(content, target, int(size))
        remove_if_there(self.files, content)
        remove_if_there(self.files, note)
        self.files.fsync_dir(self._folder)
        return status

    def _grow(self, content: Path, target: Path, size: int) -> os.stat_result | None:
        """Write the bytes after `size`, unless a user has changed the target. If it cannot be written, replace it."""
        files = self.files
        with opened(files, content, FILE_FLAGS) as new, opened(files, target, FILE_FLAGS) as old:
            if not self._is_prefix(old, new, size):
                return None
            try:
                with opened(files, target, WRITE_FLAGS) as fd:
                    return self._write_rest(new, fd, size) if os.path.sameopenfile(fd, old) else None
            except FileNotFoundError:
                return None
            except OSError:  # the file is read-only, or the disk is full
                files.rename(content, target)
                files.fsync_dir(target.parent)
                return files.fstat(new)

    def _write_rest(self, new: int, fd: int, offset: int) -> os.stat_result | None:
        files = self.files
        wanted = files.fstat(new)
        files.fchmod(fd, stat.S_IMODE(wanted.st_mode))
        while block := files.pread(new, CHUNK_BYTES, offset):
            offset += files.pwrite(fd, block, offset)
        files.futime_ns(fd, wanted.st_mtime_ns)
        status = files.fstat(fd)
        files.fsync(fd)
        return status if status.st_size == wanted.st_size else None

    def _is_prefix(self, old: int, new: int, synced_bytes: int) -> bool:
        """Whether one file is the beginning of another. After `synced_bytes`, a power failure may have left zeros."""
        offset = 0
        while found := self.files.pread(old, CHUNK_BYTES, offset):
            wanted = self.files.pread(new, len(found), offset)
            if found != wanted:
                synced = max(0, synced_bytes - offset)
                if len(found) != len(wanted) or found[:synced] != wanted[:synced]:
                    return False
                if any(byte not in (0, other) for byte, other in zip(found, wanted, strict=True)):
                    return False
            offset += len(found)
        return offset >= synced_bytes
