"""The socket file's permissions and lifetime, the client limit, and the server's shutdown."""

import asyncio
import os
import socket
import stat
from contextlib import suppress
from pathlib import Path

import pytest

from node.agent.api.server import CONNECTIONS_MAX, ApiServer, SocketBindError
from node.base.ipc.address import ADDRESS_BYTES_MAX, address_of
from tests.support.components.api_world import LARGE, World, put, run, until
from tests.support.components.fake_api import FakeApi


def test_the_socket_is_limited_to_user_and_group_and_removed_at_stop(tmp_path: Path) -> None:
    async def body(world: World) -> None:
        assert stat.S_IMODE(world.path.stat().st_mode) == 0o660

    old = os.umask(0)
    try:
        run(tmp_path, body)
    finally:
        os.umask(old)
    assert list(tmp_path.iterdir()) == []


def test_a_second_agent_is_refused_and_the_first_keeps_serving(tmp_path: Path) -> None:
    async def body(world: World) -> None:
        with pytest.raises(SocketBindError, match=r"another agent answers at .*; stop it first"):
            await ApiServer(world.path, FakeApi()).start()
        talk = await world.talk()
        assert (await talk.ask(id=1, do="peers"))["id"] == 1

    run(tmp_path, body)


def test_the_socket_of_a_killed_agent_is_replaced(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as left, address_of(tmp_path / "agent.sock") as address:
        left.bind(address)

    async def body(world: World) -> None:
        talk = await world.talk()
        assert (await talk.ask(id=1, do="peers"))["id"] == 1

    run(tmp_path, body)


def test_a_file_at_the_socket_path_is_not_removed(tmp_path: Path) -> None:
    (tmp_path / "agent.sock").write_text("precious")
    with pytest.raises(SocketBindError, match="is not a socket; move it away"):
        asyncio.run(ApiServer(tmp_path / "agent.sock", FakeApi()).start())
    assert (tmp_path / "agent.sock").read_text() == "precious"


def test_a_missing_directory_raises_a_bind_error(tmp_path: Path) -> None:
    with pytest.raises(SocketBindError, match="cannot be created"):
        asyncio.run(ApiServer(tmp_path / "none" / "agent.sock", FakeApi()).start())


def test_stopping_does_not_remove_the_socket_of_a_successor(tmp_path: Path) -> None:
    async def body() -> None:
        path = tmp_path / "agent.sock"
        first, second = ApiServer(path, FakeApi()), ApiServer(path, FakeApi())
        await first.start()
        path.unlink()
        await second.start()
        await first.stop()
        assert path.exists()
        await second.stop()
        await second.stop()  # a second stop is harmless

    asyncio.run(body())
    assert list(tmp_path.iterdir()) == []


def test_a_path_too_long_for_a_socket_works(tmp_path: Path) -> None:
    folder = tmp_path / ("x" * 120)
    folder.mkdir()
    assert len(os.fsencode(folder)) > ADDRESS_BYTES_MAX

    async def body(world: World) -> None:
        talk = await world.talk()
        assert (await talk.ask(id=1, do="peers"))["id"] == 1

    run(folder, body)


def test_a_client_above_the_limit_gets_an_error(tmp_path: Path) -> None:
    async def body(world: World) -> None:
        talks = [await world.talk() for _ in range(CONNECTIONS_MAX)]
        for talk in talks:
            assert "answer" in await talk.ask(id=1, do="risk")
        late = await world.talk()
        assert (await late.answer())["error"].startswith(f"the agent serves {CONNECTIONS_MAX} clients already")
        assert await late.answer() is None
        await talks[0].close()

        async def served() -> bool:
            talk = await world.talk()
            answer = None
            with suppress(ConnectionError):  # the server may close before the request is sent
                answer = await talk.ask(id=1, do="risk")
            with suppress(ConnectionError):
                await talk.close()
            return answer is not None and "answer" in answer

        async with asyncio.timeout(60):
            while not await served():  # noqa: ASYNC110 - see `until`
                await asyncio.sleep(0.01)

    run(tmp_path, body)


def test_stopping_cancels_requests_in_flight(tmp_path: Path) -> None:
    async def body() -> None:
        api = FakeApi()
        api.gate.clear()
        server = ApiServer(tmp_path / "agent.sock", api)
        await server.start()
        world = World(tmp_path / "agent.sock", api)
        talk = await world.talk()
        talk.send(b"x", **put("a", 1))
        talk.send(bytes(10), **put("large", LARGE))
        await until(lambda: len(api.puts) == 2)
        await server.stop()
        assert api.cancelled == ["a"]
        assert await talk.answer() is None
        await world.close()

    asyncio.run(body())


def test_stopping_does_not_wait_for_a_client_that_reads_nothing(tmp_path: Path) -> None:
    async def body() -> None:
        api = FakeApi()
        server = ApiServer(tmp_path / "agent.sock", api)
        await server.start()
        world = World(tmp_path / "agent.sock", api)
        talk = await world.talk()
        await talk.ask(bytes(LARGE), **put("a", LARGE))
        talk.reader._limit = 1  # type: ignore[attr-defined]  # so that this end stops reading after one block
        talk.send(id=1, do="get", name="model/a")
        await until(lambda: ("get", ("model/a", "")) in api.calls)
        async with asyncio.timeout(60):
            await server.stop()
        await world.close()

    asyncio.run(body())
