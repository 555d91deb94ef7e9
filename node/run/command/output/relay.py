"""A program that forwards a command's output to its destinations, and keeps the newest bytes for `spore run`.

    relay.py CONTROL_FD PROCESS_GROUP SOURCE_FD:DESTINATION_FD:TERMINAL_PATH...

It runs in a session of its own until the last writer has closed its source, so the command depends neither on
`spore run` nor on the agent. It uses only the standard library, so that it starts in a few milliseconds.
"""

import fcntl
import marshal
import os
import select
import signal
import stat
import sys
import termios
import threading
import time
from collections import deque

# The requests. Each is answered with a length and then a report.
TAKE = b"t"
DRAIN = b"d"
LENGTH_BYTES = 4
KEPT_BYTES_MAX = 1 << 20  # between two requests; older bytes are forwarded too, but not kept
PIPE_BYTES = 1 << 20  # the most that a user may ask for by default (pipe(7))
READ_BYTES = 64 << 10  # the command cannot write while a read holds the lock of the pipe
BUFFERED_BYTES_MAX = 2 * PIPE_BYTES  # more than any source holds
POLL_MS = 50  # between checks of the terminal's size and modes
PIPE_POLL_MS = 200  # a drain waits this long only if a daemon keeps the pipe open
PAUSE_SECONDS = 0.002  # after a short read; a reader that waits on the pipe would make each write wake it
RARE_SECONDS = 0.02  # after a longer wait for output, that pause would only add a wake-up
TERMINAL_PAUSE_SECONDS = 0.0003  # a pseudo-terminal buffers only a few pages, which a command fills in a millisecond
SHORT_PIPE_BYTES = 32 << 10  # half of a read
SHORT_TERMINAL_BYTES = 1 << 10  # a quarter of a terminal's buffer
# Indexes into the result of termios.tcgetattr.
OUTPUT_FLAGS = 1
LOCAL_FLAGS = 3


class Kept:
    """The newest bytes of all channels, in the order of their arrival."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._chunks: deque[tuple[int, bytes]] = deque()
        self._size_bytes = self._skipped_bytes = 0

    def add(self, channel: int, chunk: bytes) -> None:
        """Keep a chunk. Beyond the limit the oldest chunks are dropped and counted, so that the command never waits."""
        with self._lock:
            self._chunks.append((channel, chunk))
            self._size_bytes += len(chunk)
            while self._size_bytes > KEPT_BYTES_MAX:
                oldest_bytes = len(self._chunks.popleft()[1])
                self._size_bytes -= oldest_bytes
                self._skipped_bytes += oldest_bytes

    def take(self) -> tuple[int, list[tuple[int, bytes]]]:
        """Return and forget the number of dropped bytes, and the kept chunks with their channels."""
        with self._lock:
            taken = self._skipped_bytes, list(self._chunks)
            self._chunks.clear()
            self._size_bytes = self._skipped_bytes = 0
        return taken


class Terminal:
    """Makes the pseudo-terminal of the command's output behave like the real one, which is still its input."""

    def __init__(self, master: int, real: int, path: str, group: int) -> None:
        self._master = master
        self._real = real
        self._path = path
        self._group = group
        self._modes = termios.tcgetattr(master)
        self._has_key_reader = False

    def synchronize(self) -> None:
        """Keep both terminals' size and modes equal, and pass keys to a program that reads them from its output.

        The command writes to the pseudo-terminal while the user sees the real one, so progress bars, curses and pagers
        would otherwise break.
        """
        try:
            self._copy_size()
            self._copy_modes()
            if self._has_key_reader and select.select([self._real], [], [], 0)[0]:
                os.write(self._master, os.read(self._real, SHORT_TERMINAL_BYTES))
        except OSError, termios.error:  # the terminal has hung up, which the next write reports
            pass

    def _copy_size(self) -> None:
        """If the real terminal was resized, resize the pseudo-terminal, and tell the command to redraw."""
        size = fcntl.ioctl(self._real, termios.TIOCGWINSZ, bytes(8))
        if size != fcntl.ioctl(self._master, termios.TIOCGWINSZ, bytes(8)):
            fcntl.ioctl(self._master, termios.TIOCSWINSZ, size)
            os.killpg(self._group, signal.SIGWINCH)  # the terminal's own signal came before the new size

    def _copy_modes(self) -> None:
        """Apply to the real terminal the modes that the command has set on its output, as curses does.

        A pager may also open the pseudo-terminal by name to read keys, which must then be passed to it.
        """
        modes = termios.tcgetattr(self._master)
        if modes == self._modes:
            return
        self._modes = list(modes)
        modes[OUTPUT_FLAGS] |= termios.tcgetattr(self._real)[OUTPUT_FLAGS] & termios.OPOST
        termios.tcsetattr(self._real, termios.TCSANOW, modes)
        self._has_key_reader = not modes[LOCAL_FLAGS] & termios.ICANON and has_reader(self._path)


def has_reader(path: str) -> bool:
    """Whether a process has a file open for reading. A link in /proc/PID/fd has the descriptor's access mode.

    The relay passes keys to the pseudo-terminal only if a program, such as a pager, reads them there. Otherwise it
    would take the command's input away.
    """
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            links = [f"/proc/{pid}/fd/{fd}" for fd in os.listdir(f"/proc/{pid}/fd")]
            if any(os.readlink(link) == path and os.lstat(link).st_mode & stat.S_IRUSR for link in links):
                return True
        except OSError:  # the process has exited, or belongs to another user
            pass
    return False


class Channel:
    """Forwards one source. It is `drained` once all that was written before `draining` was set has been forwarded."""

    def __init__(self, number: int, source: int, destination: int, path: str, group: int, kept: Kept) -> None:
        self._number = number
        self._kept = kept
        self._source = source
        self._destination = destination
        self._poll = select.poll()
        self._poll.register(source, select.POLLIN)
        self._drained_bytes = 0
        self._terminal = Terminal(self._source, self._destination, path, group) if path else None
        self._short_bytes = SHORT_TERMINAL_BYTES if path else SHORT_PIPE_BYTES
        self._pause_seconds = TERMINAL_PAUSE_SECONDS if path else PAUSE_SECONDS
        self.draining = self.drained = self.closed = False

    def run(self) -> None:
        """Forward until the source or the destination is closed, and then close both. Runs in the channel's thread."""
        while not self.closed:
            self.step(POLL_MS if self._terminal else PIPE_POLL_MS)
        os.close(self._source)
        os.close(self._destination)

    def step(self, timeout_ms: int) -> None:
        """Forward one chunk, if there is one. Do not call this once the channel is `closed`."""
        try:
            self._forward(timeout_ms)
        except OSError, EOFError:  # EIO once a terminal has no writer, or the destination is gone
            self.drained = self.closed = True

    def _forward(self, timeout_ms: int) -> None:
        """Wait for one chunk, keep a copy, and write it to the destination. Raises EOFError at the source's end.

        A drain ends when the source is empty, or after more bytes than it can hold, because a daemon may write on
        forever.
        """
        is_draining = self.draining and not self.drained
        began = time.monotonic()
        is_ready = self._poll.poll(0 if is_draining else timeout_ms)
        is_busy = time.monotonic() - began < RARE_SECONDS
        if self._terminal is not None:
            self._terminal.synchronize()
        if is_draining and (not is_ready or self._drained_bytes > BUFFERED_BYTES_MAX):
            self.drained = True
        if not is_ready:
            return
        chunk = os.read(self._source, READ_BYTES)
        if not chunk:
            raise EOFError
        self._kept.add(self._number, chunk)
        self._write(memoryview(chunk))
        if is_draining:
            self._drained_bytes += len(chunk)
        elif is_busy and len(chunk) < self._short_bytes:
            time.sleep(self._pause_seconds)

    def _write(self, rest: memoryview) -> None:
        """Write a chunk to the destination. It is dropped if a disk is full, so that the command goes on.

        Raises OSError if the reader or terminal is gone, so that the command learns of it as it would without a relay.
        """
        while rest:
            try:
                rest = rest[os.write(self._destination, rest) :]
            except BlockingIOError:  # another program has set O_NONBLOCK
                writable = select.poll()
                writable.register(self._destination, select.POLLOUT)
                writable.poll()
            except OSError as error:
                if isinstance(error, ConnectionError) or self._terminal is not None:
                    raise
                return  # a full disk may have space again later


def serve(control: int, channels: list[Channel], kept: Kept) -> None:
    """Answer the requests of `spore run` until it is gone.

    Each answer hands over the copy of the output that is stored for `spore logs`. Forwarding goes on afterwards, so the
    command does not depend on `spore run`.
    """
    try:
        while request := os.read(control, 1):
            for channel in channels:
                channel.draining |= request == DRAIN
            is_drained = all(channel.drained for channel in channels)
            closed = [channel.closed for channel in channels]
            skipped_bytes, chunks = kept.take()
            report = marshal.dumps((is_drained, closed, skipped_bytes, chunks))
            rest = memoryview(len(report).to_bytes(LENGTH_BYTES, "big") + report)
            while rest:
                rest = rest[os.write(control, rest) :]
    except OSError:
        pass


def main() -> None:
    """Forward each channel that the arguments name in a thread of its own, and answer `spore run` in this one.

    With these threads, a destination that blocks holds up neither the other output nor the answers.
    """
    control, group, *arguments = sys.argv[1:]
    kept = Kept()
    channels = []
    for number, argument in enumerate(arguments):
        source, destination, path = argument.split(":", 2)
        channels.append(Channel(number, int(source), int(destination), path, int(group), kept))
    try:
        for channel in channels:
            threading.Thread(target=channel.run).start()
    except RuntimeError:  # no more threads are allowed; `spore run` takes over once this process is gone
        os._exit(1)
    serve(int(control), channels, kept)


if __name__ == "__main__":
    main()
