"""The only binding to inotify(7).

It calls libc directly and returns plain tuples, because a save causes thousands of events per second. The library
inotify-simple takes a third more CPU time for each event, and asyncinotify six times as much.
"""

import ctypes
import errno
import os
import struct
import weakref
from functools import cache

# From linux/inotify.h. These are integers, because operations on an `IntFlag` cost more than decoding an event.
IN_ACCESS = 0x1
IN_MODIFY = 0x2
IN_ATTRIB = 0x4
IN_CLOSE_WRITE = 0x8
IN_CLOSE_NOWRITE = 0x10
IN_OPEN = 0x20
IN_MOVED_FROM = 0x40
IN_MOVED_TO = 0x80
IN_CREATE = 0x100
IN_DELETE = 0x200
IN_MOVE_SELF = 0x800
IN_Q_OVERFLOW = 0x4000
IN_IGNORED = 0x8000
IN_ONLYDIR = 0x1000000
IN_DONT_FOLLOW = 0x2000000
IN_EXCL_UNLINK = 0x4000000
IN_MASK_CREATE = 0x10000000
IN_MASK_ADD = 0x20000000
IN_ISDIR = 0x40000000
IN_ONESHOT = 0x80000000

FOLDER_ONLY = IN_ONLYDIR | IN_DONT_FOLLOW  # refuse to watch a file or a symlink that has replaced a directory
COOKIE_SHIFT = 32  # above the kernel's bits, the masks of both events of a rename have the same number
READ_BYTES = 16 << 10  # about 400 events; one with the longest name has 272 bytes

Event = tuple[int, int, str]  # watch descriptor (-1 for an overflow), mask, and name ("" for the watched path itself)

_HEADER = struct.Struct("iIII")  # watch descriptor, mask, cookie, length of the name


class Inotify:
    """One inotify instance, for one thread at a time. Raises OSError if inotify cannot be used.

    `fd` is readable while events are queued, and -1 after `close`. The garbage collector also closes the instance.
    """

    def __init__(self) -> None:
        if not hasattr(_libc(), "inotify_init1"):
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        self.fd = _checked(_libc().inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))
        self._close_fd = weakref.finalize(self, os.close, self.fd)
        self._close_fd.atexit = False  # a daemon thread may still read it

    def add_watch(self, path: str, mask: int) -> int:
        """Watch a path, and return the watch descriptor. An inode keeps its descriptor. Raises OSError."""
        return _checked(_libc().inotify_add_watch(self.fd, os.fsencode(path), ctypes.c_uint32(mask)))

    def remove_watch(self, watch: int) -> None:
        """End a watch, unless it has ended with its file."""
        _libc().inotify_rm_watch(self.fd, watch)

    def read(self, enough: int) -> list[Event]:
        """Return the queued events in order, without blocking. If there are `enough` or more, others may be left."""
        events: list[Event] = []
        while len(events) < enough and self.fd >= 0:
            try:
                buffer = os.read(self.fd, READ_BYTES)
            except BlockingIOError:
                break
            events += _decode(buffer)
            if len(buffer) < READ_BYTES // 2:  # the kernel returns all events that fit
                break
        return events

    def close(self) -> None:
        self.fd = -1
        self._close_fd()


def _decode(buffer: bytes) -> list[Event]:
    events = []
    offset = 0
    while offset < len(buffer):
        watch, mask, cookie, name_bytes = _HEADER.unpack_from(buffer, offset)
        name_offset = offset + _HEADER.size
        offset = name_offset + name_bytes
        name = buffer[name_offset:offset].rstrip(b"\0")
        events.append((watch, mask | cookie << COOKIE_SHIFT, os.fsdecode(name)))
    return events


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
