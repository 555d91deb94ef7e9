"""Reads the large files of a put from descriptors that the client passes, instead of receiving their bytes.

At each announced offset the client sends one marker byte with a descriptor (SCM_RIGHTS, unix(7)) and waits. The agent
takes as much of the file as it can, and says how much. The client sends the rest through the socket. So every problem
with a descriptor has the same remedy, and only the client reports errors of its files. It sends a file's last bytes
only after it has found the file unchanged, so the agent never accepts a mix of two versions.
"""

import os
import socket
import stat
from array import array
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from node.agent.api.content import Content
from node.base.files.stability import is_database
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.sqlite.snapshot import close_between_copies
from storage.blobstore.spooling import Clone
from storage.portable.file_systems import SYNCED_AS_A_WHOLE, file_system_of
from storage.portable.sources import PASSED_FILES_MAX, Span

# With overlayfs, ZFS and bcachefs. A network or FUSE file system may hang, which must block the client and not the
# agent. Files in /proc and /sys would be read with the agent's privileges.
LOCAL_FILE_SYSTEMS = SYNCED_AS_A_WHOLE | {0x794C7630, 0x2FC12FC1, 0xCA451A4E}
PROGRESS_BYTES = 32 << 20  # between reports to the client: a few per second from a slow disk

Report = Callable[[int, bool], object]  # the bytes taken from the current file, and whether the client may continue


def spans_of(files: list[Any], size: int) -> list[Span]:
    """Validate the argument `files` of a put. Raises ApiError."""
    spans, end = [], 0
    for each in files[:PASSED_FILES_MAX]:
        match each:
            case [int(offset), int(count)] if end <= offset < offset + count < size:
                spans.append((offset, count))
                end = offset + count
    if len(spans) < len(files):
        raise ApiError(
            f"put: 'files' must be at most {PASSED_FILES_MAX} pairs of an offset and a length, in order, that end "
            "before the last byte",
            EXIT_USAGE,
        )
    return spans


class PassedContent(Content):
    """The bytes of a put, of which `spans` may come from descriptors. `report` runs in the reading thread."""

    def __init__(
        self, size: int, sock: socket.socket, on_end: Callable[[], object], spans: list[Span], report: Report
    ) -> None:
        super().__init__(b"", size, sock, on_end)
        self._size, self._spans, self._report = size, deque(spans), report
        self._fd = -1
        self._offered = self._taken = 0  # bytes of the current file

    def clone_next(self, clone: Clone) -> int:
        with self._reading:
            while self._sock is not None and self._is_at_marker() and not self.is_cut:
                self._receive_descriptor(self._sock)
            if self._fd < 0 or self._taken or self.is_cut or not clone(self._fd, self._offered):
                return 0
            self._take(self._offered)
            return self._offered

    def _is_at_marker(self) -> bool:
        return bool(self._spans) and self._spans[0][0] == self._size - self.left

    def _receive(self, sock: socket.socket, view: memoryview) -> int:
        if self._fd >= 0:
            try:
                count = os.preadv(self._fd, [view[: self._offered - self._taken]], self._taken)
            except OSError:
                count = 0
            self._take(count)
            return count
        if self._is_at_marker():
            self._receive_descriptor(sock)
            return 0
        return super()._receive(sock, view[: self._spans[0][0] - self._size + self.left] if self._spans else view)

    def _receive_descriptor(self, sock: socket.socket) -> None:
        """Read the marker. It has no descriptor if a proxy forwards the socket, or if this process has too many."""
        fds = array("i")
        try:
            marker, controls, _, _ = sock.recvmsg(1, socket.CMSG_LEN(fds.itemsize), socket.MSG_CMSG_CLOEXEC)
        except BlockingIOError:
            self._wait(sock)
            return
        except OSError:
            marker, controls = b"", []
        if not marker:
            self._count(0)
            return
        for level, kind, packed in controls:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                fds.frombytes(packed)  # the buffer has space for one; the kernel discards further ones
        self._offered, self._taken = self._spans.popleft()[1], 0
        if fds and _kept(fds[0]):
            self._fd = fds[0]
        else:
            self._take(0)

    def _take(self, count: int) -> None:
        """Count bytes of the current file. After a count of 0, the client sends the rest."""
        before = self._taken
        self._taken += count
        self.left -= count
        if ended := not count or self._taken == self._offered:
            self._close_file()
        if ended or before // PROGRESS_BYTES < self._taken // PROGRESS_BYTES:
            with suppress(RuntimeError):  # the event loop has closed
                self._report(self._taken, ended)

    def _close(self) -> None:
        self._close_file()
        super()._close()

    def _close_file(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            with suppress(OSError):
                os.close(fd)


def _kept(fd: int) -> bool:
    """Return whether the agent may read a descriptor, and close it otherwise."""
    status = None
    with suppress(OSError):
        if file_system_of(fd) in LOCAL_FILE_SYSTEMS:
            status = os.fstat(fd)
            if stat.S_ISREG(status.st_mode) and not is_database(fd):
                return True
    with suppress(OSError):
        close_between_copies(fd, status) if status else os.close(fd)
    return False
