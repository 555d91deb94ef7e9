"""Writes downloads to a directory. Keys are untrusted: no path escapes the directory, and no symlink is followed.

A file is renamed into place once it is complete, verified and synced. Unfinished and replaced files are in
the state directory, outside the tree. A file that belongs on another mount is staged beside its final name.
"""

import os
import secrets
import stat
import time
import zlib
from contextlib import suppress
from functools import partial

from node.copying.bucket_jobs.jobs import TransferError
from node.copying.bucket_jobs.upload_dir import PARTIAL, belongs_to_database_in_use
from node.copying.mirror.endpoint.access import WRITE, Access, is_ours
from node.copying.mirror.endpoint.attributes import copy_defaults, defaults_of
from node.copying.mirror.endpoint.disk import pieces
from node.copying.mirror.endpoint.drive_cache import flush_drive
from node.copying.mirror.endpoint.folder import Folder, descend, open_folder
from node.copying.mirror.endpoint.moves import REPLACED, is_same_mount, keep, move, remove, short_hash, time_label
from node.copying.mirror.endpoint.spellings import Spellings
from node.copying.mirror.endpoint.sqlite_files import SQLITE_LOGS, database_of
from node.copying.mirror.endpoint.state import lock, make_state, migrate_into, remove_unused
from node.objectstore.values import Info
from protocol.errors import Code
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS, FOLDER_FLAGS

NAME_BYTES_MAX = 255
DOWNLOADS = "downloads"  # in the state directory
UNFINISHED_SECONDS_MAX = 7 * 86_400  # a download is unlikely to be resumed after this long


def problem_of(name: str) -> str:
    """Return why a key cannot be a path under the directory, or "" if it can."""
    words = name.split("/")
    if {"", ".", ".."} & set(words) or "\0" in name:
        return "its name is not a path inside a directory"
    if any(is_ours(word) or word.startswith(PARTIAL) for word in words):
        return "its name is reserved for spore"
    if any(len(os.fsencode(word)) > NAME_BYTES_MAX for word in words):
        return "its name is too long for a file"
    return ""


def stamp_ns(info: Info) -> int:
    """Return the mtime for a download: the object's, with microseconds derived from its ETag.

    A file with matching size and mtime was therefore downloaded from this object and not modified since.
    """
    return info.modified * 10**9 + (1 + zlib.crc32(info.etag.encode()) % 999_999) * 1000


class DownloadState:
    """The state directory of a destination, which is a directory or a single file. Raises OSError."""

    def __init__(self, destination: str, root: str, access: Access) -> None:
        self.make = partial(make_state, destination, access)
        self.path = self.make()
        with suppress(OSError):  # it may be another user's mirror
            migrate_into(self.path, destination, access)
        self.label = REPLACED + time_label()
        self.staging = f"{self.path}/{DOWNLOADS}"
        self._is_on_volume = is_same_mount(self.path, root)
        self.spellings = Spellings(self.path if self._is_on_volume else root)
        with open_folder(None, self.staging, make=True) as staging:
            copy_defaults(root, staging.descriptor)
            for name in os.listdir(staging.descriptor):
                status = staging.status(name)
                if status and time.time() - status.st_ctime > UNFINISHED_SECONDS_MAX:
                    remove(staging.descriptor, name)

    def close(self) -> None:
        """Delete the state unless it holds files. That of a mount point stays, to keep state roots out of the copy."""
        if self._is_on_volume:
            with suppress(OSError):
                os.rmdir(self.staging)
                remove_unused(self.path)


class DownloadPath:
    """The open parent directory and the name of one download. Close it after use. Raises TransferError and OSError."""

    def __init__(self, root: str, name: str, access: Access, state: DownloadState | None) -> None:
        """Without `state`, as in a dry run, nothing is created."""
        self.path = f"{root}/{name}"
        self._relative, self._state = name, state
        self._access = access
        if access.who and access.right(self.path) < WRITE:
            raise TransferError(f"{self.path} may not be written: see `allowed_paths`", Code.PERMISSION_DENIED)
        above, _, self.name = name.rpartition("/")
        try:
            with open_descriptor(root, FOLDER_FLAGS) as top:
                self.folder = descend(top, above, make=state is not None)
        except NotADirectoryError as error:
            raise TransferError(f"{self.path} cannot be written: {error.filename} is a file or a link") from None

    def close(self) -> None:
        os.close(self.folder)

    def status(self) -> os.stat_result | None:
        return Folder(self.folder).status(self.name)

    def opened(self) -> int:
        """Open the existing file at this path for reading."""
        return os.open(self.name, FILE_FLAGS, dir_fd=self.folder)

    def require_space(self, size: int) -> None:
        if size > self._access.room_bytes(self.folder):
            raise TransferError(
                f"{self.path} does not fit on its disk without using the reserved space", Code.DISK_FULL
            )

    def staged(self, name: str) -> str:
        """Return the path for a temporary entry: in the state directory if possible, or else relative to `folder`."""
        assert self._state is not None
        staging = self._state.staging
        with suppress(FileNotFoundError):  # another download has ended and deleted it
            if is_same_mount(staging, os.path.dirname(self.path)) and defaults_of(staging) == defaults_of(self.folder):
                return f"{staging}/{short_hash(self._relative)}{name}"
        return name

    def temp_file(self) -> tuple[int, str]:
        """Create a temp file and return its descriptor and name. The name is "" with O_TMPFILE, which leaks nothing."""
        if hasattr(os, "O_TMPFILE") and not self.status():  # a replacement needs a name, because it is renamed
            with suppress(OSError):
                return os.open(".", os.O_RDWR | os.O_TMPFILE, 0o666, dir_fd=self.folder), ""
        # A repeated download gets the same name, and so removes the file that a killed one has left.
        name = self.staged(PARTIAL + short_hash(f"{os.uname().nodename}/{self.name}"))
        with suppress(OSError):  # the file system may have no locks
            while os.fstat(descriptor := lock(self.folder, name, 0o666)).st_size or os.fstat(descriptor).st_nlink > 1:
                with open(descriptor, "rb"):
                    os.unlink(name, dir_fd=self.folder)
            return descriptor, name
        with suppress(OSError):
            os.unlink(name, dir_fd=self.folder)
        name = self.staged(_unused())
        return os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666, dir_fd=self.folder), name

    def publish(self, descriptor: int, folder: int, temp_file: str, info: Info, overwrite: bool) -> str:
        """Move a complete file into place. Return the path where the replaced file is kept, or ""."""
        meets_other_log = belongs_to_database_in_use(descriptor, self.path) and not self._logs_are_downloads()
        if meets_other_log or Folder(self.folder).is_database_in_use(self.name):
            message = f"{self.path} is a database in use; its log would damage the download"
            raise TransferError(message, Code.FILE_IN_USE)
        with suppress(OSError):  # some file systems refuse; the next transfer then compares the content
            os.utime(descriptor, ns=(time.time_ns(), stamp_ns(info)))
        os.fsync(descriptor)
        flush_drive(descriptor)
        source = temp_file or f"/proc/self/fd/{descriptor}"
        with suppress(OSError):  # the name exists, or the file system has no hard links
            os.link(source, self.name, src_dir_fd=folder, dst_dir_fd=self.folder)
            if temp_file:
                os.unlink(temp_file, dir_fd=folder)
            return ""
        there = self.status()
        if there is not None and stat.S_ISDIR(there.st_mode):
            raise TransferError(f"{self.path} cannot be written: it is a directory")
        kept = "" if there is None or self._may_discard(descriptor, overwrite) else self._keep_replaced()
        if not temp_file:
            os.link(source, temp_file := _unused(), src_dir_fd=folder, dst_dir_fd=folder)
        move(folder, temp_file, self.folder, self.name)
        return kept

    def _logs_are_downloads(self) -> bool:
        """Return whether the SQLite logs beside the file were downloaded too, judging by their synthetic mtimes."""
        database = database_of(self.name) or self.name
        for ending in SQLITE_LOGS:
            with suppress(OSError):
                log = os.lstat(database + ending, dir_fd=self.folder)
                if log.st_size and (log.st_mtime_ns % 1000 or not log.st_mtime_ns % 10**9):
                    return False
        return True

    def _may_discard(self, new: int, overwrite: bool) -> bool:
        """Return whether the old file needs no backup: `overwrite` is set, or its content equals the download."""
        with suppress(OSError), open(self.opened(), "rb") as old:
            size = os.fstat(new).st_size
            if not overwrite and os.fstat(old.fileno()).st_size == size:
                return all(piece == old.read(len(piece)) for piece in pieces(new, 0, size))
        return overwrite

    def _keep_replaced(self) -> str:
        assert self._state is not None
        kept = f"{self._state.label}/{self._relative}"
        path = self._state.path if os.path.isdir(self._state.path) else self._state.make()
        with open_folder(None, path) as state:
            beside = keep(self.folder, self.name, state.descriptor, kept, linked=True)
        return f"{os.path.dirname(self.path)}/{beside}" if beside else f"{path}/{kept}"


def _unused() -> str:
    return PARTIAL + secrets.token_hex(8)
