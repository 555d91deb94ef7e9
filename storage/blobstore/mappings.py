"""Deals with writes through shared mappings, which need not change a file's times.

On a disk, the kernel updates the times at the first write to each clean page, and a mapping counts as a writer. The
times of a file that had no writer when it was read therefore reveal every later write. There are two exceptions:

* On overlayfs, a mapping stops counting as a writer when its descriptor is closed. `is_mapped` finds it in `/proc`,
  unless the process is another user's or in another container. `protect_pages` makes its next write change the times.
* A file system in memory does not update the times at all. `hides_writes` detects it, and callers compare the content.
"""

import errno
import fcntl
import os
import re
import struct
import tempfile
import time
from collections.abc import Hashable
from contextlib import suppress

from storage.files import FileLayer
from storage.portable import writers
from storage.portable.descriptors import open_descriptor
from storage.portable.file_systems import IN_MEMORY, ON_DISK, OVERLAY, file_system_of
from storage.portable.writers import ProcessFiles

FS_IOC_FIEMAP = 0xC020660B
FIEMAP_FLAG_SYNC = 1  # from linux/fiemap.h
CLOCK_REALTIME_COARSE = 5  # linux/time.h; no later write gets an earlier file time than this clock shows
TICK_NS = writers.TICK_NS  # file times lag the clock by up to this much
COARSE_TICK_NS = 2 * 10**9  # likewise where they are whole seconds: FAT counts in twos

_WRITABLE = re.compile(rb" rw.s \w+ (\w+):(\w+) (\d+) +(.*)")  # the end of a line of /proc/PID/maps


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
    with suppress(OSError), open_descriptor(folder, os.O_RDONLY | os.O_DIRECTORY) as fd:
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
    keys: list[Hashable] = [(status.st_dev, status.st_ino)]
    with suppress(OSError):  # before Linux 6.8, /proc shows the device of the layer below, so the path must match
        keys.append(os.readlink(f"/proc/self/fd/{fd}"))
    return bool(status.st_size) and _mappings.include(keys, status.st_ctime_ns)


def _mapped_by(process: str) -> set[Hashable]:
    keys: set[Hashable] = set()
    with suppress(OSError), open(f"{process}/maps", "rb") as maps:
        for major, minor, inode, path in _WRITABLE.findall(maps.read()):
            keys.add((os.makedev(int(major, 16), int(minor, 16)), int(inode)))
            keys.add(os.fsdecode(path))
    return keys


_mappings = ProcessFiles(_mapped_by)
