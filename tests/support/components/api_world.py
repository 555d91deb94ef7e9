"""Runs the real socket server on a real socket, with `FakeApi` in place of the agent."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from node.agent.api.server import ApiServer
from node.base.ipc.address import address_of
from tests.support.components.fake_api import FakeApi

LARGE = 3_000_000  # a few blocks


class Talk:
    """A client that writes lines and reads lines."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def send(self, content: bytes = b"", **fields: Any) -> None:
        self.writer.write(json.dumps(fields).encode() + b"\n" + content)

    async def answer(self) -> Any:
        line = await asyncio.wait_for(self.reader.readline(), 60)
        return json.loads(line) if line else None

    async def ask(self, content: bytes = b"", **fields: Any) -> Any:
        self.send(content, **fields)
        return await self.answer()

    async def close(self) -> None:
        self.writer.close()
        await self.writer.wait_closed()


class World:
    """A server with a `FakeApi`, and the clients of one test."""

    def __init__(self, path: Path, api: FakeApi) -> None:
        self.path, self.api = path, api
        self._talks: list[Talk] = []

    async def talk(self) -> Talk:
        with address_of(self.path) as address:
            talk = Talk(*await asyncio.open_unix_connection(address, limit=1 << 24))
        self._talks.append(talk)
        return talk

    async def close(self) -> None:
        for talk in self._talks:
            talk.writer.close()
        await asyncio.gather(*(talk.writer.wait_closed() for talk in self._talks), return_exceptions=True)


@asynccontextmanager
async def serving(folder: Path, **options: Any) -> AsyncIterator[World]:
    api = FakeApi()
    server = ApiServer(folder / "agent.sock", api, **options)
    await server.start()
    world = World(folder / "agent.sock", api)
    try:
        yield world
    finally:
        await world.close()
        await server.stop()


def run(folder: Path, body: Callable[[World], Awaitable[None]], **options: Any) -> None:
    async def told() -> None:
        async with serving(folder, **options) as world:
            await body(world)

    asyncio.run(told())


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - the fake has no event for everything a test may wait for
            await asyncio.sleep(0.005)


def put(name: str, size: int, **more: Any) -> dict[str, Any]:
    return {"id": name, "do": "put", "kind": "model", "name": name, "size": size, **more}
