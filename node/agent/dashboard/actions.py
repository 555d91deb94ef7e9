"""Runs a browser's request through an ordinary connection of the local socket.

Arguments, permissions and errors are therefore those of the socket, and closing the tab cancels the request.
"""

import asyncio
import socket
from collections.abc import AsyncGenerator

from node.agent.api.connection import Connection
from node.agent.api.service import ROUTES
from node.base.host.tasks import cancel_and_wait
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.interface import AgentApi
from node.base.ipc.requests import read_request

# Only the requests that the dashboard needs, so that a leaked URL cannot read files or delete data. The exception is
# an owner's URL on an issuer: `invite` admits one machine, which the log and `spore token list` show.
OFFERED = frozenset({"browse", "where", "versions", "sync", "pin", "drain", "invite"})
BLOCK_BYTES = 64 << 10


def checked(body: bytes) -> bytes:
    """Return the body as one request line. Raises ApiError if it is invalid or the dashboard does not allow it."""
    line = body.replace(b"\n", b" ")  # prevents smuggling a second request
    command = read_request(line, ROUTES).command
    if command not in OFFERED:
        raise ApiError(f"the dashboard does not offer {command}; use the command line", EXIT_USAGE)
    return line + b"\n"


async def answers(api: AgentApi, user: int, line: bytes) -> AsyncGenerator[bytes]:
    """Yield the socket's response for this user, in blocks."""
    ours, theirs = socket.socketpair()
    loop = asyncio.get_running_loop()
    with ours:
        ours.setblocking(False)
        serving = loop.create_task(Connection(*await asyncio.open_unix_connection(sock=theirs), api, user=user).serve())
        try:
            await loop.sock_sendall(ours, line)
            ours.shutdown(socket.SHUT_WR)
            while block := await loop.sock_recv(ours, BLOCK_BYTES):
                yield block
        finally:
            await cancel_and_wait(serving)
