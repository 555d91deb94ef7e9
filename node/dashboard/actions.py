"""What a tab asks for or orders: one request of the local socket, performed by a connection like any other.

So arguments, rights, names and errors are the socket's own, and a tab that leaves takes its request with it.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator

from node.api.connection import Connection
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.interface import AgentApi
from node.ipc.requests import BadRequestError, read_request

# What the page has a button for. An address that got into wrong hands reads no content and deletes nothing.
OFFERED = frozenset({"browse", "where", "versions", "sync", "pin", "drain"})
BLOCK_BYTES = 64 << 10


def checked(body: bytes) -> bytes:
    """The line of a request that the page offers. Raises ApiError."""
    line = body.replace(b"\n", b" ")  # one request, whatever it holds
    try:
        command = read_request(line).command
    except BadRequestError as error:
        raise ApiError(str(error), EXIT_USAGE) from error
    if command not in OFFERED:
        raise ApiError(f"the page does not offer {command}; use the command line", EXIT_USAGE)
    return line + b"\n"


async def answers(api: AgentApi, user: int, line: bytes) -> AsyncGenerator[bytes, None]:
    """The lines that the socket would give this user, in blocks."""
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
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)
