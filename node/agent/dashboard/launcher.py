"""Opens the dashboard's port when a user asks for a URL, and at startup if earlier URLs are still valid.

Until then nothing listens, and no other dashboard module is imported.
"""

import asyncio
import socket
import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from node.base.ipc.errors import ApiError
from node.base.ipc.interface import AgentApi
from protocol.effects import Report
from protocol.errors import Code, code_of
from storage import presence

if TYPE_CHECKING:
    from node.agent.dashboard.server import DashboardServer
    from node.agent.dashboard.tokens import Tokens
    from node.base.ipc.json_types.nodes import DashboardClosed, DashboardUrl

LOOPBACK = "127.0.0.1"
TOKENS_FILE = "page.json"
PORTS = range(61_000, 65_000)  # above Linux's ephemeral ports, so that the port is still free after a restart
PORTS_TRIED = 20  # before letting the kernel choose a port


class DashboardLauncher:
    """Starts and stops the dashboard's web server on demand. Call `resume` first and `stop` last."""

    def __init__(self, api: AgentApi, directory: Path, node: str, report: Callable[[Report], None]) -> None:
        self._api, self._path, self._report = api, directory / TOKENS_FILE, report
        # The port is stable per node and differs between nodes, so that one laptop can tunnel to several.
        self._usual_port = PORTS[zlib.crc32(node.encode()) % len(PORTS)]
        self._server: DashboardServer | None = None
        self._changing = asyncio.Lock()

    async def resume(self) -> None:
        """After a restart, reopen the dashboard's port if its URLs are still valid. A failure never blocks startup."""
        with suppress(OSError):
            if not presence.exists(self._path):
                return
            async with self._changing:
                tokens = self._tokens()
                if tokens.grants and (sock := _bound([tokens.port])):
                    await self._serve(tokens, sock)
                    return
                if tokens.grants:  # the process that now has the port may have served these tabs a malicious page
                    why = f"the dashboard's port {tokens.port} is taken, so its URLs are revoked; run `spore ui` again"
                    self._report(Report("warning", "page_closed", why))
                self._path.unlink()

    async def ask(self, close: bool, user: int) -> DashboardUrl | DashboardClosed:
        """Issue a dashboard URL for this user, or with `close`, revoke the user's URLs."""
        async with self._changing:
            return await (self._close(user) if close else self._open(user))

    async def stop(self) -> None:
        server, self._server = self._server, None
        if server is not None:
            await server.stop()

    async def _open(self, user: int) -> DashboardUrl:
        server = self._server or await self._begin()
        server.feed.begin()  # prefetch, so that the data is ready when the browser connects
        tokens = server.tokens
        token, grant = tokens.make(user, time.time())
        with suppress(OSError):  # the dashboard must work on a full disk; the URL then expires with this process
            await asyncio.to_thread(tokens.save)
        url = f"http://{LOOPBACK}:{tokens.port}/#token={token}"
        return {"url": url, "port": tokens.port, "expires_at": grant.expires_at}

    async def _begin(self) -> DashboardServer:
        sock = _bound([*range(self._usual_port, self._usual_port + PORTS_TRIED), 0])
        if sock is None:
            raise ApiError(f"the dashboard cannot listen on {LOOPBACK}; check that loopback is up", code=Code.IO_ERROR)
        tokens = self._tokens()
        tokens.port, tokens.grants = sock.getsockname()[1], []
        return await self._serve(tokens, sock)

    async def _close(self, user: int) -> DashboardClosed:
        if self._server is None:
            return {"closed": 0}
        tokens = self._server.tokens
        closed = tokens.revoke(user)
        await self._server.notify_revoked()
        if not tokens.grants:
            await self.stop()
        try:
            await asyncio.to_thread(tokens.save)
        except OSError as error:
            raise ApiError(
                f"{self._path} cannot be written ({error.strerror}); remove it before the agent restarts",
                code=code_of(error),
            ) from error
        return {"closed": closed}

    def _tokens(self) -> Tokens:
        from node.agent.dashboard.tokens import Tokens

        return Tokens(self._path, time.time())

    async def _serve(self, tokens: Tokens, sock: socket.socket) -> DashboardServer:
        from node.agent.dashboard.server import DashboardServer

        self._server = DashboardServer(self._api, tokens, self._path.parent)
        await self._server.start(sock)
        return self._server


def _bound(ports: Iterable[int]) -> socket.socket | None:
    """Return a socket that listens on the first free port, or None."""
    for port in ports:
        with suppress(OSError):
            return socket.create_server((LOOPBACK, port))
    return None
