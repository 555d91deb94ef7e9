"""Serves an issuer's installation scripts and bundles over plain HTTP, to machines that have no spore yet.

`GET /v1/install/KEY/NAME` returns a file of `bundles/`. KEY is the SHA-256 of a valid token, and cannot be used to
join. A download consumes none of the token's uses.
"""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, BinaryIO

from aiohttp import web

from node.agent.enrollment.installer import BUNDLE_NAME, BUNDLES, SCRIPT_NAME
from node.peers.pki.tokens import TokenStoreDamagedError
from node.peers.sessions.dialer import REASON_HEADER
from node.peers.sessions.web import PIECE_BYTES, STALL_SECONDS, hung_up

if TYPE_CHECKING:
    from collections.abc import Callable

    from node.context.context import AgentContext

DOWNLOADS_MAX = 8  # of bundles, each with a thread that waits for the rate limiter; further ones wait for their turn
PEER = "new-machine"  # for the rate limiter


class Downloads:
    """Handles the requests of the line that `spore invite` prints."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._checking = asyncio.Lock()  # so that a flood of requests occupies only one thread
        self._turns = asyncio.Semaphore(DOWNLOADS_MAX)
        self._threads = ThreadPoolExecutor(DOWNLOADS_MAX, thread_name_prefix="install")

    def stop(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def serve(self, request: web.Request) -> web.StreamResponse:
        name, address = request.match_info["name"], request.remote or "unknown"
        async with self._checking:
            state = await asyncio.to_thread(self._state_of, request.match_info["key"])
        if state != "valid":
            why = f"its token is {state.replace('_', ' ')}"
            self._context.refusals.refused(f"join-{state}", address, f"a download of spore was refused: {why}")
            return _refusal(403, f"the issuer refused SPORE_TOKEN: {why}; invite again with the same options")
        path = self._context.directory / BUNDLES / name
        with suppress(OSError):
            if SCRIPT_NAME.fullmatch(name):
                return web.Response(body=await asyncio.to_thread(path.read_bytes))
            if BUNDLE_NAME.fullmatch(name):
                async with self._turns:
                    with await asyncio.to_thread(path.open, "rb") as file:
                        return await self._send(request, file)
        return _refusal(404, "the issuer no longer has the files of this line; invite again with the same options")

    def _state_of(self, key: str) -> str:
        try:
            entry = self._context.token_store.with_download_key(key)
        except TokenStoreDamagedError, OSError:
            entry = None
        return entry.state(time.time(), self._context.exposures) if entry else "unknown"

    async def _send(self, request: web.Request, file: BinaryIO) -> web.StreamResponse:
        """Send a file within the node's upload limit."""
        response = web.StreamResponse()
        response.content_length = left = os.fstat(file.fileno()).st_size
        response.force_close()
        allow, loop = self._context.throttle.pace(PEER, id(request)), asyncio.get_running_loop()
        try:
            await response.prepare(request)
            while left:
                piece = await loop.run_in_executor(self._threads, _read, file, min(left, PIECE_BYTES), allow)
                async with asyncio.timeout(STALL_SECONDS):
                    await response.write(piece)
                left -= len(piece)
        except OSError, EOFError:  # includes ConnectionError and TimeoutError
            hung_up(request)
        return response


def _refusal(status: int, why: str) -> web.Response:
    """Build a refusal that the line prints. busybox's wget shows only the reason phrase, which a proxy may replace."""
    message = f"spore: {why}"
    return web.Response(status=status, reason=message, headers={REASON_HEADER: message}, text=f"{message}\n")


def _read(file: BinaryIO, wanted_bytes: int, allow: Callable[[int], int]) -> bytes:
    if piece := file.read(allow(wanted_bytes)):
        return piece
    raise EOFError
