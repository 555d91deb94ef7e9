"""Opens the page's port when somebody asks for an address, and again at a start while addresses are valid.

Until then nothing listens and nothing else of the page is imported.
"""

from __future__ import annotations

import asyncio
import socket
import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from node.ipc.errors import ApiError
from node.ipc.interface import AgentApi, JsonObject
from protocol.effects import Report

if TYPE_CHECKING:
    from node.dashboard.server import PageServer
    from node.dashboard.tokens import Tokens

LOOPBACK = "127.0.0.1"
TOKENS_FILE = "page.json"
PORTS = range(61_000, 65_000)  # above those that Linux gives to outgoing connections, so ours is free after a restart
PORTS_TRIED = 20  # then any that the kernel has


class DashboardLauncher:
    """One for an agent: `resume`, any number of `ask`, then `stop`."""

    def __init__(self, api: AgentApi, directory: Path, node: str, report: Callable[[Report], None]) -> None:
        self._api, self._path, self._report = api, directory / TOKENS_FILE, report
        # A node keeps its port, and other nodes have others: several tunnels end on one laptop.
        self._usual_port = PORTS[zlib.crc32(node.encode()) % len(PORTS)]
        self._server: PageServer | None = None
        self._changing = asyncio.Lock()

    async def resume(self) -> None:
        """For the tabs of an earlier life. Whatever goes wrong here keeps no agent from starting."""
        with suppress(OSError):
            if not self._path.exists():
                return
            async with self._changing:
                tokens = self._tokens()
                if tokens.grants and (sock := _bound([tokens.port])):
                    await self._serve(tokens, sock)
                    return
                if tokens.grants:  # whoever has their port now may have served them a page of his own
                    why = f"the page's port {tokens.port} is taken, so its addresses are void; `spore ui` gives another"
                    self._report(Report("warning", "page_closed", why))
                self._path.unlink()

    async def ask(self, close: bool, user: int) -> JsonObject:
        """As `AgentApi.page`."""
        async with self._changing:
            return await (self._close(user) if close else self._open(user))

    async def stop(self) -> None:
        server, self._server = self._server, None
        if server is not None:
            await server.stop()

    async def _open(self, user: int) -> JsonObject:
        server = self._server or await self._begin()
        server.feed.begin()  # the answers are there by the time that a browser is
        tokens = server.tokens
        token, grant = tokens.make(user, time.time())
        with suppress(OSError):  # a full disk is a reason to look at the page; the address then ends with this life
            await asyncio.to_thread(tokens.save)
        url = f"http://{LOOPBACK}:{tokens.port}/#token={token}"
        return {"url": url, "port": tokens.port, "expires_at": grant.expires_at}

    async def _begin(self) -> PageServer:
        sock = _bound([*range(self._usual_port, self._usual_port + PORTS_TRIED), 0])
        if sock is None:
            raise ApiError(f"no port on {LOOPBACK} can be had for the page; see whether loopback is up")
        tokens = self._tokens()
        tokens.port, tokens.grants = sock.getsockname()[1], []
        return await self._serve(tokens, sock)

    async def _close(self, user: int) -> JsonObject:
        if self._server is None:
            return {"closed": 0}
        tokens = self._server.tokens
        closed = tokens.withdraw(user)
        if not tokens.grants:
            await self.stop()
        try:
            await asyncio.to_thread(tokens.save)
        except OSError as error:
            raise ApiError(
                f"{self._path} cannot be written ({error.strerror}); remove it before the agent starts again"
            ) from error
        return {"closed": closed}

    def _tokens(self) -> Tokens:
        from node.dashboard.tokens import Tokens

        return Tokens(self._path, time.time())

    async def _serve(self, tokens: Tokens, sock: socket.socket) -> PageServer:
        from node.dashboard.server import PageServer

        self._server = PageServer(self._api, tokens)
        await self._server.start(sock)
        return self._server


def _bound(ports: Iterable[int]) -> socket.socket | None:
    """A socket that listens on the first of these that is free."""
    for port in ports:
        with suppress(OSError):
            return socket.create_server((LOOPBACK, port))
    return None
