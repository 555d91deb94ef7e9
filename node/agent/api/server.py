"""Listens on the local socket `DIR/agent.sock`. docs/reference/socket-api.md describes the protocol.

The agent's user and group may connect. The kernel identifies the client, and only the agent's user and root may send
destructive requests.
"""

import asyncio
import json
import os
import socket
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from node.agent.api.connection import READ_BUFFER_BYTES, Connection, close_writer, error_line
from node.base.host.tasks import cancel_and_wait
from node.base.ipc.address import address_of, peer_user
from node.base.ipc.errors import ApiError
from node.base.ipc.interface import SocketApi
from protocol.errors import Code, SporeError

CONNECTIONS_MAX = 64  # for people, scripts and one per training process; each may buffer 16 MiB
SOCKET_MODE = 0o660  # only the agent's user and group may connect
ACCEPT_AGAIN_SECONDS = 1.0  # when no file descriptor is free; an immediate retry would spin
ROOT = 0
NOBODY = -1  # the kernel did not identify the client


class SocketBindError(SporeError, OSError):
    """The socket cannot be created. The message gives the cause and the remedy."""

    code = Code.STARTUP_FAILED


class ApiServer:
    """Serves a `SocketApi` on a UNIX socket between `start` and `stop`."""

    def __init__(
        self,
        path: Path,
        api: SocketApi,
        *,
        owner: int | None = None,
        user_of: Callable[[socket.socket], int] = peer_user,
        halted: Callable[[], str] = str,
    ) -> None:
        """`halted` returns why the agent has stopped after a fault, or "". While it is not "", every request fails."""
        self._halted = halted
        self._path, self._api, self._user_of = path, api, user_of
        self._owner = os.geteuid() if owner is None else owner
        self._listening: socket.socket | None = None
        self._serving: dict[asyncio.Task[None], socket.socket] = {}
        self._identity: tuple[int, int] | None = None  # device and inode, so that `stop` removes only this socket

    async def start(self) -> None:
        """Start listening. Raises SocketBindError if another agent listens at the path, or the path is not a socket."""
        _clear(self._path)
        self._listening = _bind(self._path)
        found = self._path.stat()
        self._identity = (found.st_dev, found.st_ino)
        self._accept_from(self._listening)

    async def stop(self) -> None:
        """Cancel all requests, close all connections, and remove the socket. Safe to call twice."""
        if self._listening is None:
            return
        listening, self._listening = self._listening, None
        asyncio.get_running_loop().remove_reader(listening)
        listening.close()
        serving = dict(self._serving)
        await cancel_and_wait(*serving)
        await asyncio.sleep(0)  # aborted connections release their sockets in this loop iteration
        for sock in serving.values():
            sock.close()  # needed for a task that was cancelled before it started
        with suppress(FileNotFoundError):
            found = self._path.lstat()
            if (found.st_dev, found.st_ino) == self._identity:
                self._path.unlink()

    # `asyncio.Server` is not used: it leaks the connections that it accepts in the iteration in which it closes.

    def _accept_from(self, listening: socket.socket) -> None:
        if listening is self._listening:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            sock, _ = listening.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return
        except OSError:  # no descriptor is free; the connection waits in the kernel's backlog
            loop.remove_reader(listening)
            loop.call_later(ACCEPT_AGAIN_SECONDS, self._accept_from, listening)
            return
        sock.setblocking(False)
        task = loop.create_task(self._serve(sock, full=len(self._serving) >= CONNECTIONS_MAX))
        self._serving[task] = sock
        task.add_done_callback(lambda ended: self._serving.pop(ended, None))

    async def _serve(self, sock: socket.socket, *, full: bool) -> None:
        reader, writer = await asyncio.open_unix_connection(sock=sock, limit=READ_BUFFER_BYTES)
        if full:
            await _reject(writer)
        else:
            await Connection(reader, writer, self._api, user=self._user(sock), halted=self._halted).serve()

    def _user(self, sock: socket.socket) -> int:
        """Return the client's user id, or `ROOT` for the agent's own user."""
        try:
            user = self._user_of(sock)
        except OSError:
            return NOBODY
        return ROOT if user == self._owner else user


async def _reject(writer: asyncio.StreamWriter) -> None:
    message = f"the agent serves {CONNECTIONS_MAX} clients already; close one of them and try again"
    line = json.dumps(error_line(None, ApiError(message, code=Code.AGENT_BUSY)))
    with suppress(ConnectionError):
        writer.write(line.encode() + b"\n")
        await writer.drain()
    await close_writer(writer)


def _clear(path: Path) -> None:
    """Remove the stale socket of a killed agent. Raises SocketBindError if the path is in use."""
    try:
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise SocketBindError(f"{path} is not a socket; move it away and start the agent again")
    except FileNotFoundError:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe, address_of(path) as address:
        probe.setblocking(False)  # a live agent either accepts at once or has a full backlog
        try:
            probe.connect(address)
        except ConnectionRefusedError, FileNotFoundError:
            path.unlink(missing_ok=True)
            return
        except BlockingIOError:
            pass
    raise SocketBindError(f"another agent answers at {path}; stop it first")


def _bind(path: Path) -> socket.socket:
    """Create the listening socket so that other users never have access to it, whatever the umask."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if sys.platform == "linux":  # macOS refuses this; only `--store` listens there, in a private directory
            os.fchmod(sock.fileno(), SOCKET_MODE)  # Linux gives the file the mode of the socket, less the umask
        with address_of(path) as address:
            sock.bind(address)
        path.chmod(SOCKET_MODE)
        sock.listen(CONNECTIONS_MAX)
        sock.setblocking(False)
    except OSError as error:
        sock.close()
        raise SocketBindError(
            f"the socket {path} cannot be created ({error.strerror or error}); check the directory"
        ) from error
    return sock
