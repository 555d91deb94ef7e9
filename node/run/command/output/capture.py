"""Puts the relay between a command and this process's standard output and error, and collects the relay's copy.

Only the outputs are replaced. The command keeps its input and its controlling terminal, so the terminal itself still
handles Ctrl-C, Ctrl-Z and job control. An output that is a regular file is not replaced, but followed.
"""

import fcntl
import marshal
import os
import select
import signal
import socket
import stat
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass

from node.base.host.signals import masked
from node.run.command.output import relay
from node.run.command.output.follower import Follower, identity_of

STDOUT = 1
STDERR = 2
_Answer = tuple[bool, list[bool], int, list[tuple[int, bytes]]]  # see `relay.serve`


@dataclass(slots=True)
class _Channel:
    """A pipe or a pseudo-terminal. A descriptor is -1 once it is closed."""

    destination: int
    source: int
    sink: int  # the end that the command writes to
    path: str = ""  # of a pseudo-terminal


@dataclass(frozen=True, slots=True)
class Report:
    """The output since the last report. The `skipped_bytes` before the chunks were not kept."""

    is_drained: bool
    skipped_bytes: int
    chunks: list[tuple[int, bytes]]  # with the number of their channel, which is negative for a file


class _InlineRelay:
    """Does the work of a relay that cannot be restarted. It needs no new process, thread or descriptor."""

    def __init__(self, channels: list[_Channel]) -> None:
        self._kept = relay.Kept()
        self._sources = [channel.source for channel in channels]
        self._channels = [
            relay.Channel(number, each.source, each.destination, each.path, os.getpgrp(), self._kept)
            for number, each in enumerate(channels)
        ]

    def forward(self, ended: threading.Event, seconds: float) -> None:
        """Forward output for some time, or until the command has ended or a channel has closed.

        The collector's thread does this instead of sleeping when no relay process can be started. Otherwise the command
        would block on a full pipe.
        """
        until = time.monotonic() + seconds
        poll = select.poll()
        channels = []
        for source, channel in zip(self._sources, self._channels, strict=True):
            if not channel.closed:
                poll.register(source, select.POLLIN)
                channels.append(channel)
        while not (ended.is_set() or any(channel.closed for channel in channels)) and time.monotonic() < until:
            poll.poll(relay.POLL_MS)
            for channel in channels:
                channel.step(0)

    def answer(self, drain: bool) -> _Answer:
        """Answer a request as the relay process would. With `drain`, first forward all that the command has written."""
        for channel in self._channels:
            channel.draining |= drain
            while drain and not channel.drained:
                channel.step(0)
        return drain, [channel.closed for channel in self._channels], *self._kept.take()


class Capture:
    """Raises OSError if the relay cannot be started. Its process id, which is its session's, is added to `sessions`.

    `files` identifies the outputs that are regular files. Those in `others_files` are left to another process.
    """

    def __init__(self, sessions: set[int], say: Callable[[str], None], others_files: Collection[str] = ()) -> None:
        self._sessions = sessions
        self._say = say
        self._channels: list[_Channel] = []
        self._control: socket.socket | None = None
        self._relayed: list[_Channel] = []
        self._inline_relay: _InlineRelay | None = None
        self._followers: dict[int, Follower] = {}
        self._has_warned = False
        self.files: list[str] = []
        try:
            inherited = list(filter(_is_inherited, (STDOUT, STDERR)))
            regular = [fd for fd in inherited if stat.S_ISREG(os.fstat(fd).st_mode)]
            self.outputs = self._open_channels([fd for fd in inherited if fd not in regular])
            if self._channels:
                self._start_relay()
                self._ask_relay(relay.TAKE)  # it has read the terminal's modes before the command can change them
            self._follow_files(regular, others_files)
        except (OSError, EOFError, termios.error) as error:
            self.close_sinks()
            self.close()
            raise OSError(*error.args) from error

    def _open_channels(self, fds: list[int]) -> tuple[int | None, int | None]:
        """Open a pipe or pseudo-terminal for each output, and return the command's new standard output and error.

        Outputs that go to one place share a channel, which keeps their order.
        """
        sinks: dict[int, int] = {}
        for fd in fds:
            shares_stdout = bool(sinks) and os.path.sameopenfile(STDOUT, fd)
            if not shares_stdout:
                self._channels.append(_terminal_for(fd) if os.isatty(fd) else _pipe_for(fd))
            sinks[fd] = self._channels[-1].sink
        return sinks.get(STDOUT), sinks.get(STDERR)

    def _follow_files(self, fds: list[int], others_files: Collection[str]) -> None:
        """Begin to read back the outputs that are regular files, except those that another rank's process records.

        The command keeps such a file instead of a pipe, because it may seek or sync. Ranks may share one file, whose
        lines must be stored only once.
        """
        by_file = {identity_of(fd): fd for fd in fds}  # a file that has both outputs counts as standard error
        self.files = list(by_file)
        for file, fd in by_file.items():
            if file in others_files:
                continue
            try:
                self._followers[fd] = Follower(fd, is_stderr=fd == STDERR)
            except OSError as error:
                self._warn_unreadable(error)

    def _warn_unreadable(self, error: OSError) -> None:
        """Warn, only once, that an output file cannot be read back. The command still writes to it."""
        if not self._has_warned:
            self._say(f"warning: the command's output is not kept, because its file cannot be read: {error.strerror}")
        self._has_warned = True

    def _start_relay(self) -> None:
        """Start a relay process for the open channels, in a session of its own. Raises OSError.

        It inherits a mask that blocks all signals, because a scheduler may signal every process of a job.
        """
        self._relayed = [channel for channel in self._channels if channel.source >= 0]
        ours, theirs = socket.socketpair()
        passed = [theirs.detach()]
        try:
            words = [sys.executable, "-I", "-S", relay.__file__, str(passed[0]), str(os.getpgrp())]
            for channel in self._relayed:
                source = _above_stdio(channel.source)
                passed.append(source)
                destination = _above_stdio(channel.destination)
                passed.append(destination)
                words.append(f"{source}:{destination}:{channel.path}")
            null = subprocess.DEVNULL
            with masked(signal.valid_signals()):
                process = subprocess.Popen(
                    words, stdin=null, stdout=null, stderr=null, pass_fds=passed, cwd="/", start_new_session=True
                )
        except OSError:
            ours.close()
            raise
        finally:
            for fd in passed:
                os.close(fd)
        process.returncode = 0  # it may outlive this process; the supervisor reaps it otherwise
        self._sessions.add(process.pid)
        self._control = ours

    def wait(self, ended: threading.Event, seconds: float) -> bool:
        """Wait for the next `take`, and return whether the command has ended."""
        if self._inline_relay is None:
            return ended.wait(seconds)
        self._inline_relay.forward(ended, seconds)
        return ended.is_set()

    def take(self, drain: bool) -> Report:
        """Collect the new output. With `drain`, the command has ended.

        The recorder calls this regularly, and sends the result to the agent for `spore logs`. It joins the relay's copy
        with the text that was read back from regular files.
        """
        is_drained, closed, skipped_bytes, chunks = self._take_relayed(drain)
        for channel, is_closed in zip(self._relayed, closed, strict=True):
            if is_closed:
                _close_source(channel)  # the destination may be gone, and then the command's writes must fail
        for fd, follower in list(self._followers.items()):
            try:
                unread_bytes, content = follower.read()
            except OSError as error:
                self._followers.pop(fd).close()
                self._warn_unreadable(error)
                continue
            skipped_bytes += unread_bytes
            pieces = [(-fd, content[at : at + relay.READ_BYTES]) for at in range(0, len(content), relay.READ_BYTES)]
            chunks = chunks + pieces if follower.is_stderr else pieces + chunks  # a flood must not bury the traceback
        return Report(is_drained, skipped_bytes, chunks)

    def _take_relayed(self, drain: bool) -> _Answer:
        """Collect the relay's copy of the output. A killed relay is replaced by another one, or else by this thread.

        Without a reader of its pipes, the command would block as soon as they are full.
        """
        if not self._channels:
            return drain, [], 0, []
        if self._inline_relay is None:
            request = relay.DRAIN if drain else relay.TAKE
            with suppress(OSError, EOFError):
                return self._ask_relay(request)
            self._disconnect()
            with suppress(OSError, EOFError):
                self._start_relay()
                return self._ask_relay(request)
            self._disconnect()
            self._inline_relay = _InlineRelay(self._relayed)
        return self._inline_relay.answer(drain)

    def _ask_relay(self, request: bytes) -> _Answer:
        """Send a request to the relay process, and return its answer. Raises OSError or EOFError if it is gone."""
        assert self._control is not None
        self._control.send(request, socket.MSG_NOSIGNAL)
        with self._control.makefile("rb") as incoming:
            length = int.from_bytes(incoming.read(relay.LENGTH_BYTES), "big")
            return marshal.loads(incoming.read(length))  # type: ignore[no-any-return]  # noqa: S302 - our own child

    def _disconnect(self) -> None:
        """Close the control connection. A relay that still runs goes on forwarding."""
        if self._control is not None:
            self._control.close()
        self._control = None

    def close_sinks(self) -> None:
        """Call this once the command has ended, so that the relay sees the end of its output."""
        for channel in self._channels:
            if channel.sink >= 0:
                os.close(channel.sink)
            channel.sink = -1

    def close(self) -> None:
        """Stop collecting. A relay goes on forwarding for any process that the command has left running."""
        # This thread forwards no more, so try once more to leave that to a relay process.
        if self._inline_relay is not None and any(channel.source >= 0 for channel in self._channels):
            with suppress(OSError):
                self._start_relay()
        self._disconnect()
        for follower in self._followers.values():
            follower.close()
        for channel in self._channels:
            _close_source(channel)


def _is_inherited(fd: int) -> bool:
    """Whether a standard descriptor came from the parent. If it was closed, one of our files may have its number."""
    with suppress(OSError):
        return os.get_inheritable(fd)
    return False


def _above_stdio(fd: int) -> int:
    """Duplicate a descriptor to a number above 2, because the relay's own standard descriptors are replaced."""
    return fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, STDERR + 1)


def _close_source(channel: _Channel) -> None:
    """Close this process's reading end of a channel, unless it is closed already."""
    if channel.source >= 0:
        os.close(channel.source)
    channel.source = -1


def _pipe_for(destination: int) -> _Channel:
    """Open a pipe in front of an output, as large as allowed, so that the command rarely waits for the relay."""
    source, sink = os.pipe()
    with suppress(OSError):  # the user has reached the limit for all pipes
        fcntl.fcntl(source, fcntl.F_SETPIPE_SZ, relay.PIPE_BYTES)
    return _Channel(destination, source, sink)


def _terminal_for(destination: int) -> _Channel:
    """Open a pseudo-terminal in front of an output that is a terminal. It passes bytes unchanged.

    The command then still writes to a terminal, and keeps its colors and progress bars. A pager may open this terminal
    by name to read keys, and the relay passes keys on only if it finds such a reader. The command's end is therefore
    write-only: otherwise the command would always count as one, and lose its input to the relay.
    """
    modes = termios.tcgetattr(destination)
    modes[relay.OUTPUT_FLAGS] &= ~termios.OPOST
    master, slave = os.openpty()
    try:
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        fcntl.ioctl(master, termios.TIOCSWINSZ, fcntl.ioctl(destination, termios.TIOCGWINSZ, bytes(8)))
        path = os.ttyname(slave)
        return _Channel(destination, master, os.open(path, os.O_WRONLY | os.O_NOCTTY), path)
    except BaseException:
        os.close(master)
        raise
    finally:
        os.close(slave)
