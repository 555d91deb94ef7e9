"""An aiohttp application that has no port of its own and receives its connections from the listener."""

from typing import Any

from aiohttp import web

from node.peers.sessions.listener import ProtocolFactory


class AppServer:
    """Runs an aiohttp app on sockets accepted elsewhere. `protocol` creates each handler; `settings` go to aiohttp."""

    def __init__(self, app: web.Application, **settings: Any) -> None:
        self._runner = web.AppRunner(app, access_log=None, **settings)

    async def start(self) -> None:
        await self._runner.setup()

    @property
    def protocol(self) -> ProtocolFactory:
        assert self._runner.server is not None, "start first"
        return self._runner.server

    async def stop(self) -> None:
        await self._runner.cleanup()
