"""Syncs a user's files after spore has read them, and before it records what it has read.

Few programs sync their files. After a power cut, the writer would come back with older or empty ones, and replicate
those over the confirmed copies. A file's sync does not cover its name (fsync(2)), so its directories are synced too.
No file is locked meanwhile, and so the program does not wait.

Errors are ignored: data on a failing disk needs its copies all the more.
"""

import os
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Container
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from node.sqlite.snapshot import open_beside_copies
from storage.blobstore.mappings import tick_of
from storage.files import FileLayer, opened
from storage.portable.file_systems import is_on_nfs
from storage.portable.no_follow import open_folder
from storage.portable.sqlite_files import SQLITE_LOGS

SYNC_EACH_MAX = 32  # more files share one syncfs(2), which also waits for the disk's unrelated writes
THREADS = 8  # so that a slow sync of a large file does not delay those of the databases
FLUSH_CHECK_SECONDS = 0.02
FOLDERS_MAX = 10_000  # of those that are known to be synced; forgetting one costs only a sync


class SourceSync:
    """Syncs the files that a node has read. Thread-safe."""

    def __init__(self, files: FileLayer, is_final_flush: Callable[[], bool]) -> None:
        self._files = files
        self._is_final_flush = is_final_flush
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="source-sync")
        self._synced_ctimes_ns: dict[tuple[int, int], int] = {}  # of directories, by device and inode

    def close(self) -> None:
        self._threads.shutdown(wait=False)

    def sync(self, top: Path | str, paths: Collection[str], is_hurried: Callable[[], bool] = bool) -> None:
        """Make the state of these paths below `top` durable, with their SQLite logs. A path may have been deleted.

        This blocks until the sync ends, the agent's final flush begins, or the caller `is_hurried`. The sync
        then continues beside the upload.
        """
        if not paths:
            return
        try:
            syncing = self._threads.submit(self._sync, Path(top), list(paths))
        except RuntimeError:
            return  # the agent has stopped
        while not (self._is_final_flush() or is_hurried()):
            with suppress(TimeoutError):
                return syncing.result(FLUSH_CHECK_SECONDS)

    def sync_resolved(self, root: Path, paths: Collection[str], regular: Container[str] = ()) -> None:
        """Like `sync`, for paths that may be symlinks. A target outside the root is synced with its own directory.

        The paths in `regular` were just opened without following a symlink.
        """
        real_root = root.resolve()
        inside = set(paths)
        for path in (path for path in paths if path not in regular):
            target = (real_root / path).resolve()
            if target.is_relative_to(real_root):
                inside.add(str(target.relative_to(real_root)))
            else:
                self.sync(target.parent, [target.name])
        self.sync(real_root, inside)

    def _sync(self, top: Path, paths: Collection[str]) -> None:
        names_by_folder = defaultdict(list)
        for path in paths:
            folder, _, name = path.rpartition("/")
            names_by_folder[folder].append(name)
        with suppress(OSError), opened(self._files, top, os.O_RDONLY | os.O_DIRECTORY) as top_fd:
            if len(paths) > SYNC_EACH_MAX and self._sync_file_systems(top_fd, names_by_folder):
                return
            # The content comes first. A durable name without it would replace a confirmed file with an empty one.
            for folder, names in names_by_folder.items():
                self._sync_files(top_fd, folder, names)
            self._sync_folder(top_fd)
            for folder in filter(None, names_by_folder):
                with suppress(OSError):
                    os.close(open_folder(top_fd, folder.split("/"), check=self._sync_folder))

    def _sync_file_systems(self, top_fd: int, folders: Collection[str]) -> bool:
        """Sync the file systems of these directories. Return False if each file still needs a sync of its own."""
        devices = set()
        for folder in ("", *folders):
            try:
                fd = _open_below(top_fd, folder)
            except OSError:
                continue  # it was deleted
            try:
                device = os.fstat(fd).st_dev
                if device not in devices and not self._files.syncfs(fd):
                    return False
                devices.add(device)
            except OSError:
                return False
            finally:
                os.close(fd)
        return True

    def _sync_files(self, top_fd: int, folder: str, names: list[str]) -> None:
        with suppress(OSError):
            folder_fd = _open_below(top_fd, folder)
            try:
                logs = ("-wal",) if is_on_nfs(folder_fd) else SQLITE_LOGS  # `open_journal` says why
                for name in names:
                    # The database comes last, because a checkpoint may move the log's commits there meanwhile.
                    for suffix in (*logs, ""):
                        self._sync_file(folder_fd, name + suffix)
            finally:
                os.close(folder_fd)

    def _sync_file(self, folder_fd: int, name: str) -> None:
        with suppress(OSError), open_beside_copies(name, dir_fd=folder_fd) as (fd, status):
            if stat.S_ISREG(status.st_mode):
                self._files.fsync(fd)

    def _sync_folder(self, fd: int) -> None:
        """Sync a directory, unless it is unchanged since the last time. On ext4, each sync would commit the journal."""
        status = os.fstat(fd)
        identity = (status.st_dev, status.st_ino)
        if self._synced_ctimes_ns.get(identity) == status.st_ctime_ns:
            return
        shows_next_change = time.time_ns() - status.st_ctime_ns > tick_of(status.st_ctime_ns)
        with suppress(OSError):  # some file systems cannot sync a directory
            self._files.fsync(fd)
        if len(self._synced_ctimes_ns) >= FOLDERS_MAX:
            self._synced_ctimes_ns.clear()
        if shows_next_change:
            self._synced_ctimes_ns[identity] = status.st_ctime_ns


def _open_below(top_fd: int, folder: str) -> int:
    return open_folder(top_fd, folder.split("/") if folder else ())
