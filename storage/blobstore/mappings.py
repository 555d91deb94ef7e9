"""Deals with writes through shared mappings, which need not change a file's times.

On a disk, the kernel updates the times at the first write to each clean page, and a mapping counts as a writer. The
times of a file that had no writer when it was read therefore reveal every later write. There are two exceptions:

* On overlayfs, a mapping stops counting as a writer when its descriptor is closed. `is_mapped` finds it in `/proc`,
  unless the process is another user's or in another container. `protect_pages` makes its next write change the times.
* A file system in memory does not update the times at all. `hides_writes` detects it, and callers compare the content.

`is_open_for_writing` searches `/proc` in the same way, for file systems without leases.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import stat
import struct
import tempfile
import threading
import time
from collections.abc import Callable, Set
from contextlib import suppress
from pathlib import Path

from storage.files import FileLayer, file_system_of, opened
from storage.processes import descriptors, processes

OVERLAY = 0x794C7630  # from linux/magic.h
IN_MEMORY = frozenset({0x01021994, 0x858458F6, 0x958458F6})  # tmpfs, ramfs and hugetlbfs
ON_DISK = frozenset({0xEF53, 0x58465342, 0x9123683E, 0xF2F52010})  # ext4, XFS, Btrfs and F2FS
FS_IOC_FIEMAP = 0xC020660B
FIEMAP_FLAG_SYNC = 1  # from linux/fiemap.h
CLOCK_REALTIME_COARSE = 5  # linux/time.h; no later write gets an earlier file time than this clock shows
TICK_NS = 20_000_000  # file times lag the clock by up to this much
COARSE_TICK_NS = 2 * 10**9  # likewise where they are whole seconds: FAT counts in twos
DESCRIPTORS_CACHE_NS = 500_000_000  # less than a file without a known writer must stay unchanged
SCAN_PAUSE_FACTOR = 10  # on a host with many descriptors, reading them takes at most a tenth of the time

_WRITABLE = re.compile(rb" rw.s \w+ (\w+):(\w+) (\d+) +(.*)")  # the end of a line of /proc/PID/maps

_Key = tuple[int, int] | str  # a file's device and inode, or its path


def tick_of(time_ns: int) -> int:
    """Return for how many nanoseconds after a file's time another write may get that same time."""
    return TICK_NS if time_ns % 10**9 else COARSE_TICK_NS


def hides_writes(fd: int) -> bool:
    """Return whether a regular file can be changed through a new mapping without a change of its times."""
    file_system = file_system_of(fd)
    if file_system != OVERLAY:
        return file_system in IN_MEMORY
    try:
        _fiemap(fd, 0)
    except OSError as error:
        return error.errno == errno.EOPNOTSUPP  # the layer below has no blocks
    return False


def folder_hides_writes(folder: str) -> bool:
    """Return `hides_writes` for new files in one of the agent's directories; False if it cannot be examined."""
    with suppress(OSError), opened(FileLayer(), Path(folder), os.O_RDONLY | os.O_DIRECTORY) as fd:
        if file_system_of(fd) != OVERLAY:
            return hides_writes(fd)
        with tempfile.TemporaryFile(dir=folder) as file:
            return hides_writes(file.fileno())
    return False


def protect_pages(fd: int) -> None:
    """Write back a file's dirty pages, so that the next write through an undetectable mapping changes its times."""
    file_system = file_system_of(fd)
    with suppress(OSError):  # the caller's read reports a failing disk
        if file_system == OVERLAY:
            _write_back_below(fd)
        elif file_system in ON_DISK:
            FileLayer().sync_file_range(fd, 0, 0)


def _write_back_below(fd: int) -> None:
    """Write back the pages of a file on overlayfs, where sync_file_range(2) does not reach the layer below.

    FIEMAP does (`fiemap_prep` in fs/ioctl.c). Unlike fdatasync(2), it needs no journal commit, and a `volatile` mount
    does not skip it.
    """
    status = os.fstat(fd)
    age_ns = time.time_ns() - status.st_ctime_ns
    if status.st_size and 0 <= age_ns < TICK_NS:
        time.sleep((TICK_NS - age_ns) / 1e9)  # a write in the same clock tick would leave the times as they are
    _fiemap(fd, FIEMAP_FLAG_SYNC)


def _fiemap(fd: int, flags: int) -> None:
    fcntl.ioctl(fd, FS_IOC_FIEMAP, struct.pack("QQIIII", 0, 1, flags, 0, 0, 0))


def is_mapped(fd: int) -> bool:
    """Return whether a process that this user may inspect has a shared, writable mapping of a file."""
    status = os.fstat(fd)
    keys: list[_Key] = [(status.st_dev, status.st_ino)]
    with suppress(OSError):  # before Linux 6.8, /proc shows the device of the layer below, so the path must match
        keys.append(os.readlink(f"/proc/self/fd/{fd}"))
    return bool(status.st_size) and _mappings.include(keys, status.st_ctime_ns)


def is_open_for_writing(fd: int) -> bool:
    """Return whether a process that this user may inspect has a file open for writing. It may miss a very new one."""
    cache_ns = max(DESCRIPTORS_CACHE_NS, SCAN_PAUSE_FACTOR * _descriptors.scan_ns)
    with suppress(OSError):  # the file's ctime cannot date the cache, because it comes from the server's clock
        return _descriptors.include([os.readlink(f"/proc/self/fd/{fd}")], time.time_ns() - cache_ns)
    return False


def paths_open_for_writing() -> set[str]:
    """Return the files that the other processes which this user may inspect have open for writing."""
    return {path for process in processes() for path in _written_by(process)}


class _ProcessFiles:
    """Caches the result of `files_of` for all processes, because reading it takes milliseconds. Thread-safe."""

    def __init__(self, files_of: Callable[[str], Set[_Key]]) -> None:
        self.scan_ns = 0  # the CPU time of the last scan
        self._files_of = files_of
        self._lock = threading.Lock()
        self._processes: dict[_Key, str] = {}
        self._read_ns = 0

    def include(self, keys: list[_Key], changed_ns: int) -> bool:
        """A mapping that is newer than the cache matters only once it is written, which changes the file's ctime."""
        with self._lock:
            known = [self._processes[key] for key in keys if key in self._processes]
            if known and not self._files_of(known[0]).isdisjoint(keys):
                return True
            is_current = changed_ns + TICK_NS < self._read_ns <= time.time_ns()
            if known or not is_current:
                self._read()
            return any(key in self._processes for key in keys)

    def _read(self) -> None:
        began_ns = time.thread_time_ns()
        self._read_ns = time.time_ns()
        self._processes = {}
        for process in processes(with_own=True):
            self._processes |= dict.fromkeys(self._files_of(process), process)
        self.scan_ns = time.thread_time_ns() - began_ns


def _mapped_by(process: str) -> set[_Key]:
    keys: set[_Key] = set()
    with suppress(OSError), open(f"{process}/maps", "rb") as maps:
        for major, minor, inode, path in _WRITABLE.findall(maps.read()):
            keys.add((os.makedev(int(major, 16), int(minor, 16)), int(inode)))
            keys.add(os.fsdecode(path))
    return keys


def _written_by(process: str) -> set[str]:
    """Return the paths of a process's writable descriptors. A stat of their files could hang on another mount."""
    paths = set()
    for link in descriptors(process):
        with suppress(OSError):
            if link.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                paths.add(os.readlink(link))
    return paths


_mappings = _ProcessFiles(_mapped_by)
_descriptors = _ProcessFiles(_written_by)
