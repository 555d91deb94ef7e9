"""The way to the agent: where its socket is, one connection to it, and calls that outlast its restart.

docs/local-socket.md describes what is said here.
"""

from __future__ import annotations

import fcntl
import json
import math
import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, TypeVar, Union

from spore.errors import Interrupted, NoAgent, NotAllowed, Refused, SporeError, TimedOut, converted, error_of
from spore.local_socket import SOCKET_NAME, address_of
from spore.portable.errors import FileError
from spore.values import JsonObject

SYSTEM_FOLDER = Path("/var/lib/spore")  # where site.yml and spore-spot.sh put a node
TICK_SECONDS = 0.25  # a call that waits looks up so often: at its time, and at whoever may have given up
ANSWER_SECONDS = 300.0  # of silence after a plain question; a million artifacts are gone through in less
LATE_SECONDS = 30.0  # an agent ends a wait by itself; one that is so much later hangs
BETWEEN_SECONDS = 3.0  # from the end of an agent until a service manager has started the next
RESTART_SECONDS = 120.0  # for one that starts, or ended during a call: a last flush and a long log take their time
REPEATS_MAX = 5  # a request that ends the agent each time is not made for ever
AT_ONCE = 32  # requests in flight: their lines never fill the socket while answers wait
READ_BYTES = 256 << 10  # as much as the kernel keeps for a socket

Location = Union[str, "os.PathLike[str]"]
Result = TypeVar("Result")

abandoned: ContextVar[Callable[[], bool]] = ContextVar("abandoned", default=lambda: False)


class Abandoned(BaseException):
    """Ends a call whose task was cancelled."""


class Limit:
    """The time that a call has; None is for ever."""

    def __init__(self, seconds: float | None) -> None:
        if seconds is not None and not seconds > 0:
            raise Refused(f"{seconds!r} seconds are no time to wait; give more than 0, or None for no limit")
        self.until = math.inf if seconds is None else time.monotonic() + seconds

    def left(self) -> float:
        """As the agent is told: 0 means for ever."""
        return 0.0 if self.until == math.inf else max(0.001, self.until - time.monotonic())


def node_folder(directory: Location | None) -> Path:
    """The folder that was named, else $SPORE_DIR, else the user's node, else the machine's."""
    named = directory or os.environ.get("SPORE_DIR")
    if named:
        return Path(named).expanduser()
    own = Path.home() / ".spore"
    return SYSTEM_FOLDER if not os.path.exists(own / "identity") and os.path.exists(SYSTEM_FOLDER) else own


def call(directory: Location | None, work: Callable[[Connection], Result], limit: Limit | None = None) -> Result:
    """Do work that can be repeated; it begins anew when the agent restarts meanwhile. Without a limit it is a plain
    question, which is answered soon."""
    folder, repeats = node_folder(directory), 0
    while True:
        try:
            with closing(_patiently(folder, limit, again=repeats > 0)) as connection:
                return work(connection)
        except FileError as error:
            raise converted(error) from None
        except Interrupted:
            repeats += 1
            if repeats > REPEATS_MAX:
                raise
            pause(repeats * repeats * TICK_SECONDS)


def ask(directory: Location | None, command: str, **arguments: Any) -> Any:
    """The answer to a plain question."""
    return call(directory, lambda agent: agent.ask(command, **arguments))


def pause(seconds: float) -> None:
    until = time.monotonic() + seconds
    while (left := until - time.monotonic()) > 0:
        heed()
        time.sleep(min(left, TICK_SECONDS))


def heed() -> None:
    """End a call whose task was cancelled."""
    if abandoned.get()():
        raise Abandoned


def _patiently(folder: Path, limit: Limit | None, again: bool) -> Connection:
    began = time.monotonic()
    while True:
        try:
            return Connection(folder, limit)
        except NoAgent as error:
            coming = again or is_starting(folder)
            seconds = RESTART_SECONDS if coming else BETWEEN_SECONDS if os.path.exists(folder / "identity") else 0
            if time.monotonic() >= min(began + seconds, limit.until if limit else math.inf):
                message = f"the agent stopped during this call; {error}" if again else str(error)
                raise NoAgent(message, code=error.code) from None
        pause(TICK_SECONDS)


def is_starting(folder: Path) -> bool:
    """An agent keeps its note locked until it answers."""
    try:
        with (folder / "starting").open("rb") as note:
            fcntl.flock(note, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


class Connection:
    """One connection. Its methods raise what the agent says, Interrupted when it ends, and TimedOut when it hangs."""

    def __init__(self, folder: Path, limit: Limit | None = None) -> None:
        self.folder, self._limit = folder, limit
        self.idle: Callable[[], None] = lambda: None  # called now and then while an answer is waited for
        self.sock = _connect(folder)
        self._buffer = bytearray()

    def close(self) -> None:
        self.sock.close()

    def ask(self, command: str, **arguments: Any) -> Any:
        """The one answer to a request."""
        self.request(command, arguments)
        return self.receive()["answer"]

    def rows(self, command: str, **arguments: Any) -> Iterator[JsonObject]:
        """The answers to a request that has many."""
        self.request(command, arguments)
        while (line := self.receive()).get("more"):
            yield line["answer"]

    def several(
        self, command: str, requests: Sequence[JsonObject], late: Callable[[], JsonObject] = dict
    ) -> Iterator[tuple[int, JsonObject]]:
        """Many requests side by side: each line that comes, errors too, with the index of its request. `late` gives
        arguments at the moment in which one is sent."""
        sent = ended = 0
        while ended < len(requests):
            while sent < min(len(requests), ended + AT_ONCE):
                self.request(command, {**requests[sent], **late()}, sent)
                sent += 1
            line = self._line()
            ended += not line.get("more")
            yield line["id"], line

    def request(self, command: str, arguments: JsonObject, number: int = 0) -> None:
        """What is None is left out: an older agent may not know it."""
        said = {name: value for name, value in arguments.items() if value is not None}
        self.send(json.dumps({"id": number, "do": command, **said}, default=os.fspath).encode() + b"\n")

    def send(self, content: bytes | memoryview) -> None:
        view, began = memoryview(content), time.monotonic()
        while view:
            heed()
            try:
                view, began = view[self.sock.send(view, getattr(socket, "MSG_NOSIGNAL", 0)) :], time.monotonic()
            except socket.timeout:
                self._wait_on(began)
            except OSError:
                self.receive()  # an agent that closed may have said why
                raise self._ended() from None

    def receive(self) -> JsonObject:
        """The next line, if it is no error."""
        return checked(self._line())

    def block(self, size: int) -> bytearray:
        """So many raw bytes."""
        while len(self._buffer) < size:
            self._read()
        block = self._buffer[:size]
        del self._buffer[:size]
        return block

    def _line(self) -> JsonObject:
        looked = 0
        while (end := self._buffer.find(b"\n", looked)) < 0:
            looked = len(self._buffer)
            self._read()
        line: JsonObject = json.loads(self.block(end + 1))
        return checked(line) if line.get("id") is None else line

    def _read(self) -> None:
        began = time.monotonic()
        while True:
            heed()
            try:
                piece = self.sock.recv(READ_BYTES)
                break
            except socket.timeout:
                self._wait_on(began)
            except OSError:
                raise self._ended() from None
            self.idle()
        if not piece:
            raise self._ended()
        self._buffer += piece

    def _wait_on(self, began: float) -> None:
        until = max(self._limit.until, began) + LATE_SECONDS if self._limit else began + ANSWER_SECONDS
        if time.monotonic() > until:
            raise TimedOut(f"the agent at {self.folder} does not answer; see `spore status`, and its log") from None

    def _ended(self) -> Interrupted:
        return Interrupted(f"the agent at {self.folder} ended before it had answered; its log says why")


def checked(line: JsonObject) -> JsonObject:
    """A line of the agent's. Raises what it stands for if it is an error."""
    if "error" in line:
        raise error_of(line)
    return line


def _connect(folder: Path) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(TICK_SECONDS)
    try:
        with address_of(folder / SOCKET_NAME) as address:
            sock.connect(address)
    except OSError as error:
        sock.close()
        raise _unreachable(folder, error) from None
    return sock


def _unreachable(folder: Path, problem: OSError) -> SporeError:
    if isinstance(problem, PermissionError):
        return NotAllowed(
            f"this user may not use the agent at {folder}; run as the agent's user, or join its group "
            f"(`sudo usermod -aG {_group_of(folder)} $USER`) and log in again"
        )
    if isinstance(problem, BlockingIOError):
        return Interrupted(f"the agent at {folder} accepts no more connections; see its log", code="agent_busy")
    if not isinstance(problem, (FileNotFoundError, NotADirectoryError, ConnectionRefusedError)):
        return SporeError(f"the agent at {folder} cannot be reached ({problem.strerror or problem})", code="io_error")
    if is_starting(folder):
        return NoAgent(
            f"the agent at {folder} is still starting; `spore status` shows its progress", code="agent_starting"
        )
    if os.path.exists(folder / "identity"):
        return NoAgent(f"no agent runs at {folder}; start it with spore.start() or `spore agent {folder}`")
    return NoAgent(
        f"no node lives at {folder}; name the node's folder with directory= or $SPORE_DIR, or make one with "
        "`spore init` or `spore join`"
    )


def _group_of(folder: Path) -> str:
    import grp

    for path in (folder / SOCKET_NAME, folder):
        with suppress(OSError, KeyError):
            return grp.getgrgid(path.stat().st_gid).gr_name
    return "GROUP"
