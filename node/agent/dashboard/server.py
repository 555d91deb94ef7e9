"""The dashboard's HTTP server. Any local user can load the document; the API requires a bearer credential.

It uses no cookies, because a browser would send them to every port of this machine, and with cross-site requests.
"""

import asyncio
import gzip
import re
import socket
import time
from contextlib import ExitStack, aclosing, suppress
from pathlib import Path

from aiohttp import web
from aiohttp.typedefs import Handler

from node.agent.dashboard import actions, fleet_map, runs
from node.agent.dashboard.document import document
from node.agent.dashboard.feed import Feed, frame
from node.agent.dashboard.paging import page_of
from node.agent.dashboard.tokens import Grant, Tokens
from node.base.ipc.address import LINE_BYTES_MAX
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.interface import AgentApi
from protocol.errors import Code

CONNECTIONS_MAX = 64  # a browser opens six; any local user can connect, and must not exhaust the agent's descriptors
IDLE_SECONDS = 15.0  # before an idle connection is closed
STREAM_SECONDS = 600.0  # an open tab then reconnects; one behind a dead tunnel does not
STOP_SECONDS = 0.05  # short, because streams never finish on their own
SEARCHED = {"runs": ("name", "state", "node", "problem"), "players": ("node", "state", "word", "causes")}

# Any port is allowed, because a tunnel may use a different one. Any other host name indicates DNS rebinding.
OWN_HOST = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d{1,5})?", re.IGNORECASE)
HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class DashboardServer:
    """Serves the dashboard between `start` and `stop`."""

    def __init__(self, api: AgentApi, tokens: Tokens, directory: Path) -> None:
        self.tokens = tokens
        self._api = api
        self.feed = Feed(api, directory)
        self._streams: dict[web.StreamResponse, web.Request] = {}
        html, self._policy = document(tokens.run_nonce)
        self._packed = gzip.compress(html)
        self._listening: asyncio.Server | None = None
        app = web.Application(middlewares=[self._guard], client_max_size=LINE_BYTES_MAX)
        app.on_response_prepare.append(self._with_headers)
        app.router.add_get("/api/stream", self._stream, allow_head=False)
        app.router.add_get("/api/nodes", self._nodes)
        app.router.add_get("/api/{card:runs|players}", self._list)
        app.router.add_get("/api/run", self._run)
        app.router.add_post("/api/check", self._check)
        app.router.add_post("/api/ask", self._ask)
        app.router.add_get("/", self._document)
        self._runner = web.AppRunner(
            app,
            access_log=None,
            handler_cancellation=True,
            keepalive_timeout=IDLE_SECONDS,
            shutdown_timeout=STOP_SECONDS,
            auto_decompress=False,
        )

    async def start(self, sock: socket.socket) -> None:
        await self._runner.setup()
        server = self._runner.server
        assert server is not None, "the runner is set up"
        self._listening = await asyncio.get_running_loop().create_server(lambda: _Gate(server), sock=sock)

    async def stop(self) -> None:
        if self._listening is not None:
            self._listening.close()
        await self._runner.cleanup()
        await self.feed.stop()

    async def notify_revoked(self) -> None:
        """Tell the tabs whose tokens were revoked. Otherwise they could not distinguish that from a broken tunnel."""
        for response, request in [*self._streams.items()]:
            if self._grant(request) is None:
                with suppress(TimeoutError, ConnectionError):
                    await asyncio.wait_for(response.write(frame("closed", {})), STOP_SECONDS)

    # --- access control ---

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        host = request.headers.get("Host", "")
        if not OWN_HOST.fullmatch(host):
            return _error_response(
                403, Code.PERMISSION_DENIED, "the dashboard accepts only the hosts 127.0.0.1 and localhost"
            )
        if request.headers.get("Origin", f"http://{host}") != f"http://{host}":
            return _error_response(403, Code.PERMISSION_DENIED, "the dashboard rejects cross-origin requests")
        if request.path.startswith("/api/") and self._grant(request) is None:
            message = "this URL is not valid; run `spore ui` for a new one"
            refusal = {"error": message, "code": Code.TOKEN_INVALID, "life": self.tokens.run_nonce}
            return web.json_response(refusal, status=401, headers={"WWW-Authenticate": "Bearer"})
        try:
            return await handler(request)
        except ApiError as error:
            return _error_response(400 if error.exit_code == EXIT_USAGE else 503, error.code, error.message)

    def _grant(self, request: web.Request) -> Grant | None:
        return self.tokens.admit(request.headers.get("Authorization", "").removeprefix("Bearer "), time.time())

    def _user(self, request: web.Request) -> int:
        grant = self._grant(request)
        if grant is None:
            raise ApiError("this URL has expired; run `spore ui` for a new one", code=Code.TOKEN_INVALID)
        return grant.user

    # --- handlers ---

    async def _with_headers(self, _: web.Request, response: web.StreamResponse) -> None:
        response.headers.update({**HEADERS, "Content-Security-Policy": self._policy})

    async def _document(self, request: web.Request) -> web.Response:
        body, headers = self._packed, {"Content-Encoding": "gzip"}
        if "gzip" not in request.headers.get("Accept-Encoding", ""):
            body, headers = gzip.decompress(body), {}
        return web.Response(body=body, headers=headers, content_type="text/html", charset="utf-8")

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        """Stream server-sent events while the credential is valid."""
        hello = frame("hello", {"now": time.time(), "owner": self._user(request) == 0})
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        with suppress(TimeoutError, ConnectionError), ExitStack() as stack:
            await response.prepare(request)
            self._streams[response] = request
            stack.callback(self._streams.pop, response)
            async with asyncio.timeout(STREAM_SECONDS), aclosing(self.feed.frames()) as frames:
                await response.write(hello)
                async for each in frames:
                    if self._grant(request) is None:
                        break
                    await response.write(each)
        return response

    async def _nodes(self, request: web.Request) -> web.Response:
        return web.json_response(fleet_map.listed(await self.feed.nodes(), request.query))

    async def _list(self, request: web.Request) -> web.Response:
        card = request.match_info["card"]
        return web.json_response(page_of(self.feed.lists[card], request.query, SEARCHED[card]))

    async def _run(self, request: web.Request) -> web.Response:
        return web.json_response(await runs.page(self._api, request.query.get("name", ""), self._user(request)))

    async def _check(self, _: web.Request) -> web.Response:
        return web.json_response({"safe": await self.feed.check_now()})

    async def _ask(self, request: web.Request) -> web.StreamResponse:
        line, user = actions.checked(await request.read()), self._user(request)
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        with suppress(ConnectionError):
            await response.prepare(request)
            async with aclosing(actions.answers(self._api, user, line)) as blocks:
                async for block in blocks:
                    await response.write(block)
        return response


class _Gate(asyncio.Protocol):
    """Passes a connection to the HTTP server, or closes it if `CONNECTIONS_MAX` is reached."""

    def __init__(self, server: web.Server) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if len(self._server.connections) >= CONNECTIONS_MAX:
            transport.close()
            return
        handler = self._server()
        transport.set_protocol(handler)
        handler.connection_made(transport)


def _error_response(status: int, code: Code, message: str) -> web.Response:
    return web.json_response({"error": message, "code": code}, status=status)
