"""Holds a watched file on its own file system, when that is not the root's.

The hard link or copy is in `.spore-held/OWNER/`, beside the watched directory or else inside it. The store's entry in
`.spore/versions/` is a symlink to it. Where no hard link is possible, the symlink points to the user's file itself.

Users can write to the directories above `OWNER`, so spore creates and deletes files only through descriptors that it
opened without following symlinks. A volume may outlive the data directory, as in a restarted container. Each node
therefore touches its directory regularly, and deletes those that nobody has touched for a day, or sooner if space is
short. Their owner may only be stopped, and they may have the only copy of a save. A run's saves also go once a later
attempt has saved in the same directory, because they would take its room under a hidden quota.
"""

import os
import re
import secrets
import shutil
import stat
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from protocol.names import HELD_FOLDER, is_folder_path, is_held
from storage.blobstore.file_io import TEMP_FILE_FLAGS
from storage.blobstore.own_links import removing_link
from storage.blobstore.safe_paths import StatSignature, signature_of
from storage.blobstore.store import Store
from storage.checkouts import hide_in_checkout, remove_hidden
from storage.errors import FileGoneError, storage_errors
from storage.files import FileLayer
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS, FOLDER_FLAGS

ABSENT_SECONDS = 600.0  # twenty times the interval at which an agent calls `tidy`
REPLACED_SECONDS = 90.0  # three such intervals
ABANDONED_SECONDS = 86_400.0
AMPLE_FACTOR = 2  # an absent node's files stay while this many times their size is free
_OWNER = re.compile(r".+-[0-9a-f]{12}")
_FILE = re.compile(r"[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class WatchedVolume:
    """Describes the file system of a watched file."""

    parents: tuple[Path, ...]  # the directories that may get a `.spore-held`, the preferred one first
    keep_free_bytes: int  # no copy is made that leaves less
    last_parents: tuple[Path, ...] = ()  # a program lists these, so they are used only if the root has no room
    run_tag: str = ""  # for a run's save: up to 16 hex digits that identify the run and its directory


@dataclass(frozen=True, slots=True)
class HeldFile:
    """A new name in this node's directory on a volume. The file does not exist yet."""

    path: Path
    folder_fd: int

    def link(self, original: Path, stamp: StatSignature) -> bool:
        """Hard-link a file. Returns False if that is impossible, or if the file is no longer the one with `stamp`."""
        try:
            os.link(original, self.path.name, dst_dir_fd=self.folder_fd, follow_symlinks=False)
            return signature_of(os.lstat(self.path.name, dir_fd=self.folder_fd)) == stamp
        except OSError:
            return False

    def create(self) -> int:
        """Create an empty file, and return its descriptor. Raises OSError."""
        return os.open(self.path.name, TEMP_FILE_FLAGS, 0o600, dir_fd=self.folder_fd)


class VolumeLinks:
    """Manages this node's files on other file systems. Thread-safe; blocks."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._owner = f"{store.node}-{store.uuid.hex()[:12]}"
        self._lock = threading.Lock()
        self._new: set[Path] = set()  # files that no symlink may point to yet

    def target(self, relpath: str) -> Path | None:
        """Return the file that a location's symlink points to; None for every other location."""
        if not is_held(relpath) or is_folder_path(relpath):
            return None
        try:
            return (self._store.root / relpath).readlink()
        except OSError:
            return None

    def resolved(self, relpath: str) -> Path:
        """Return the path of the file that has a location's content."""
        return self.target(relpath) or self._store.root / relpath

    def is_ours(self, target: Path) -> bool:
        """Whether a symlink's target is spore's hard link or copy, and not the user's own file."""
        return target.parts[-3:-1] == (HELD_FOLDER, self._owner)

    @contextmanager
    def new_file(self, parent: Path, run_tag: str) -> Iterator[HeldFile | None]:
        """Yield a name below `parent`, or None if spore cannot write there. Call `keep`, or the file is deleted."""
        path = parent / HELD_FOLDER / self._owner / f"{run_tag}{secrets.token_hex(16)}"[:32]
        with ExitStack() as stack:
            stack.callback(self._discard_unless_kept, path)
            held = None
            with self._lock, suppress(OSError):
                self._new.add(path)
                held = HeldFile(path, stack.enter_context(_opened(path.parent, make=True)))
            yield held

    def keep(self, held: HeldFile) -> None:
        """Make a new file durable. Call this after its symlink exists. Raises OSError."""
        os.fsync(held.folder_fd)
        with self._lock:
            self._new.discard(held.path)

    def release_predecessors(self, parent: Path, run_tag: str, saved_ns: int) -> None:
        """Delete the saves of a run that other nodes held, if they were gone before its save at `saved_ns`."""
        for folder in _owners_in(parent / HELD_FOLDER):
            with suppress(OSError):
                if folder.name != self._owner and folder.lstat().st_mtime + REPLACED_SECONDS < saved_ns / 1e9:
                    self._delete(folder, [name for name in _names_in(folder) if name.startswith(run_tag)])

    def _discard_unless_kept(self, path: Path) -> None:
        with self._lock:
            is_new = path in self._new
            self._new.discard(path)
        if is_new:
            self._delete(path.parent, [path.name])

    def release(self, relpath: str) -> None:
        """Delete the file that a location's symlink points to, if it is spore's. `tidy` retries after an error."""
        target = self.target(relpath)
        if target is not None and self.is_ours(target):
            self._delete(target.parent, [target.name])

    def _delete(self, folder: Path, names: Iterable[str]) -> None:
        """Delete files, and then their directories if these are empty."""
        with suppress(OSError), _opened(folder) as fd:
            for name in filter(_FILE.fullmatch, names):
                with suppress(FileNotFoundError), removing_link(folder / name):
                    os.unlink(name, dir_fd=fd)
        with self._lock, suppress(OSError):
            if not any(path.parent == folder for path in self._new):
                with suppress(FileNotFoundError), open_descriptor(folder.parent, FOLDER_FLAGS) as fd:
                    os.rmdir(folder.name, dir_fd=fd)
                remove_hidden(folder.parent)

    def tidy(self, parents: Collection[Path], held: Callable[[], Iterable[str]]) -> None:
        """Touch this node's directories, and delete the files that no node needs. `held` lists the locations.

        The files are listed before the locations, so a file that is kept meanwhile is either new or has its symlink.
        """
        found = {folder: _names_in(folder) for parent in parents for folder in _owners_in(parent / HELD_FOLDER)}
        with self._lock:
            needed = set(self._new)
        needed.update(target for target in map(self.target, held()) if target is not None and self.is_ours(target))
        for folder in {path.parent for path in needed}:
            with suppress(OSError), _opened(folder) as fd:
                os.utime(fd)
        needed_names = {path.name for path in needed}  # they are random, and a directory may have several paths
        for folder, names in found.items():
            if folder.name == self._owner or _is_abandoned(folder, names):
                self._delete(folder, {*names} - needed_names)


def open_regular(files: FileLayer, path: Path) -> tuple[int, os.stat_result]:
    """Open the target of a symlink for reading. Raises FileGoneError or StorageFailedError."""
    with storage_errors(f"open {path}"):
        try:
            is_regular = stat.S_ISREG(files.lstat(path).st_mode)
            fd = files.open(path, FILE_FLAGS) if is_regular else -1
        except FileNotFoundError, NotADirectoryError:
            fd = -1
        if fd < 0:
            raise FileGoneError(f"{path} no longer exists")
        try:
            return fd, files.fstat(fd)
        except OSError:
            files.close(fd)
            raise


def _is_abandoned(folder: Path, names: Iterable[str]) -> bool:
    try:
        idle_seconds = time.time() - folder.lstat().st_mtime
        if idle_seconds <= ABSENT_SECONDS:
            return False
        size_bytes = sum((folder / name).lstat().st_size for name in names)
        return idle_seconds > ABANDONED_SECONDS or shutil.disk_usage(folder).free < AMPLE_FACTOR * size_bytes
    except OSError:
        return False


def _owners_in(held_folder: Path) -> list[Path]:
    with suppress(OSError), open_descriptor(held_folder, FOLDER_FLAGS) as fd:
        return [held_folder / name for name in os.listdir(fd) if _OWNER.fullmatch(name)]
    return []


def _names_in(folder: Path) -> list[str]:
    with suppress(OSError), _opened(folder) as fd:
        return os.listdir(fd)
    return []


@contextmanager
def _opened(folder: Path, make: bool = False) -> Iterator[int]:
    """Open a node's directory. With `make`, durably create it and `.spore-held`. Raises OSError."""
    with ExitStack() as stack:
        fd = stack.enter_context(open_descriptor(folder.parents[1], FOLDER_FLAGS))
        for name, mode in ((HELD_FOLDER, 0o755), (folder.name, 0o700)):
            if make:
                with suppress(FileExistsError):
                    os.mkdir(name, mode, dir_fd=fd)
                    os.fsync(fd)
            fd = stack.enter_context(open_descriptor(name, FOLDER_FLAGS, dir_fd=fd))
            if name == HELD_FOLDER:
                hide_in_checkout(folder.parent, fd)
        yield fd
