"""Reads back an output that is a regular file. The command keeps the file, because a pipe cannot seek or sync."""

import fcntl
import os
from collections import deque
from contextlib import suppress

from node.run.command.output.relay import KEPT_BYTES_MAX

MARK_BYTES = 64  # compared at two places, to notice a file that was truncated and has grown again
OWN_MESSAGES_MAX = 256  # between two reads; older ones are recorded with the command's output
_own_messages: deque[bytes] = deque(maxlen=OWN_MESSAGES_MAX)


def leave_out(message: str) -> None:
    """Call this before writing a message to standard error, so that it does not count as the command's output."""
    _own_messages.append(message.encode(errors="backslashreplace"))


def identity_of(fd: int) -> str:
    """Identify an open file by its device and inode, so that processes can tell whether they write to the same one."""
    status = os.fstat(fd)
    return f"{status.st_dev}:{status.st_ino}"


class Follower:
    """Follows a file from the place of the descriptor's next write. Raises OSError if the file cannot be read."""

    def __init__(self, fd: int, is_stderr: bool) -> None:
        self.is_stderr = is_stderr
        self._written = fd
        if is_stderr:
            _own_messages.clear()
        size = os.fstat(fd).st_size
        is_appending = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND
        self._position = size if is_appending else os.lseek(fd, 0, os.SEEK_CUR)
        self._old_size = size if size > self._position else -1  # the command overwrites older content
        # This opens the file again, with an offset of its own, even if it was renamed or deleted (proc_pid_fd(5)).
        self._fd = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_NONBLOCK)
        try:
            self._head = os.pread(self._fd, MARK_BYTES, 0)
            self._tail = self._read_tail()
        except OSError:
            self.close()
            raise

    def read(self) -> tuple[int, bytes]:
        """Return the number of bytes that were skipped unread, and the newest bytes after them. Raises OSError.

        Only the newest bytes are read, so that a command that floods its output costs bounded memory.
        """
        end = self._end_of_output()
        self._follow_truncation(end)
        start = max(self._position, end - KEPT_BYTES_MAX)
        end = max(start, end)
        overlap_bytes = min(start, MARK_BYTES)  # so that the sample of the tail comes from the same read as the content
        head = os.pread(self._fd, MARK_BYTES, 0)
        sampled = os.pread(self._fd, overlap_bytes + end - start, start - overlap_bytes)
        content = sampled[overlap_bytes:]
        if len(sampled) < overlap_bytes + end - start:
            return 0, b""  # the file has just been truncated, which the next call notices by the old samples
        skipped_bytes = start - self._position
        self._position = end
        # The next call compares these two samples with the file, to notice a truncation or a rewrite.
        self._head = head
        self._tail = sampled[-MARK_BYTES:]
        if self.is_stderr:
            content = _without_own_messages(content)
        return skipped_bytes, content

    def _end_of_output(self) -> int:
        """Return where the command's output ends. While it overwrites older content, that is its offset."""
        size = os.fstat(self._fd).st_size
        if size == self._old_size:
            return min(size, os.lseek(self._written, 0, os.SEEK_CUR))
        return size

    def _follow_truncation(self, end: int) -> None:
        """Move the read position if the file was truncated or rewritten since the last read, as logrotate does.

        The old position would otherwise be past the file's end or inside unrelated text, and the new output would be
        missed.
        """
        if self._read_tail() != self._tail:
            is_same_start = os.pread(self._fd, len(self._head), 0) == self._head
            self._position = min(self._position, end) if is_same_start else 0
        if os.pread(self._fd, 1, self._position) == b"\0":
            with suppress(OSError):  # after a truncation, a writer that does not append leaves a hole
                self._position = os.lseek(self._fd, self._position, os.SEEK_DATA)

    def _read_tail(self) -> bytes:
        """Return the last few bytes before the read position. If they change, the file was rewritten."""
        start = max(0, self._position - MARK_BYTES)
        return os.pread(self._fd, self._position - start, start)

    def close(self) -> None:
        """Close the descriptor for reading. The command's own stays open."""
        with suppress(OSError):
            os.close(self._fd)


def _without_own_messages(content: bytes) -> bytes:
    """Remove the messages of `spore run` from text that was read back from its standard error.

    This process writes to the same file as the command, and `spore logs` should show only the command's output.
    """
    for _ in range(len(_own_messages)):  # other threads may add messages meanwhile
        message = _own_messages.popleft()
        before, found, after = content.partition(message)
        content = before + after
        if not found:  # it has not been written yet
            _own_messages.append(message)
    return content
