"""Commands over the local socket: each is answered, and contents arrive as they were sent."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.api.connection import CONTENT_BYTES_MAX, REQUESTS_MAX
from node.api.server import AdminServer
from node.ipc.address import INLINE_BYTES_MAX
from node.ipc.errors import ApiError
from node.ipc.requests import COMMANDS
from tests.support.api_world import LARGE, Talk, World, put, run, until
from tests.support.fake_api import FakeApi

# --- puts ---


def test_a_put_hands_over_its_bytes_and_its_terms(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        terms = {"mode": 0o600, "wait_copies": 2, "domains": 1, "timeout_seconds": 5}
        answer = await talk.ask(b"bytes", **put("best.pth", 5, **terms))
        assert answer["id"] == "best.pth"
        assert answer["answer"]["name"] == "model/best.pth"
        assert answer["answer"]["copies"] == 3
        (request,) = world.api.puts
        assert (request.mode, request.wait_copies, request.domains, request.timeout_seconds) == (0o600, 2, 1, 5.0)
        assert world.api.held == {"model/best.pth": b"bytes"}

    run(tmp_path, story)


@pytest.mark.parametrize("size", [0, 1, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, LARGE])
def test_contents_of_every_size_arrive_as_they_were_sent(tmp_path: Path, size: int) -> None:
    content = os.urandom(size)

    async def story(world: World) -> None:
        talk = await world.talk()
        assert (await talk.ask(content, **put("a", size)))["answer"]["size"] == size
        assert world.api.held["model/a"] == content
        assert (await talk.ask(id=2, do="peers"))["id"] == 2

    run(tmp_path, story)


def test_pipelined_puts_are_each_answered_with_their_own_id(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        for number in range(500):
            content = f"content {number}".encode()
            talk.send(content, **put(f"{number}", len(content)))
        answers = [await talk.answer() for _ in range(500)]
        assert {a["id"]: a["answer"]["name"] for a in answers} == {f"{n}": f"model/{n}" for n in range(500)}
        assert world.api.held["model/77"] == b"content 77"

    run(tmp_path, story)


def test_no_more_requests_are_taken_than_may_be_in_flight(tmp_path: Path) -> None:
    count = REQUESTS_MAX + 500

    async def story(world: World) -> None:
        world.api.gate.clear()
        talk = await world.talk()
        for number in range(count):
            talk.send(b"x", **put(f"{number}", 1))
        await until(lambda: world.api.in_flight == REQUESTS_MAX)
        world.api.gate.set()
        answers = [await talk.answer() for _ in range(count)]
        assert len({answer["id"] for answer in answers}) == count
        assert world.api.in_flight_max == REQUESTS_MAX

    run(tmp_path, story)


def test_no_more_content_is_read_than_may_be_in_memory(tmp_path: Path) -> None:
    fitting = CONTENT_BYTES_MAX // INLINE_BYTES_MAX

    async def story(world: World) -> None:
        world.api.gate.clear()
        talk = await world.talk()
        for number in range(fitting + 50):
            talk.send(bytes(INLINE_BYTES_MAX), **put(f"{number}", INLINE_BYTES_MAX))
        await until(lambda: world.api.in_flight == fitting)
        world.api.gate.set()
        for _ in range(fitting + 50):
            assert "answer" in await talk.answer()
        assert world.api.in_flight_max == fitting

    run(tmp_path, story)


def test_a_slow_reader_of_a_large_put_stops_the_client(tmp_path: Path) -> None:
    content = os.urandom(1 << 20) * 32

    async def story(world: World) -> None:
        world.api.gate.clear()
        world.api.reads = 1
        talk = await world.talk()
        talk.send(**put("large", len(content)))
        talk.writer.write(content)
        sending = asyncio.create_task(talk.writer.drain())
        await until(lambda: world.api.in_flight == 1)
        for _ in range(200):  # turns of the loop, in which an unbounded server would take everything
            await asyncio.sleep(0.001)
        assert not sending.done()
        world.api.gate.set()
        assert (await talk.answer())["answer"]["size"] == len(content)
        assert world.api.held["model/large"] == content
        await sending

    run(tmp_path, story)


@pytest.mark.parametrize("size", [10, LARGE])
def test_a_refused_put_is_skipped_and_the_connection_goes_on(tmp_path: Path, size: int) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        refused = await talk.ask(os.urandom(size), **(put("a", size) | {"kind": "nothing"}))
        assert refused["error"].startswith("there is no kind 'nothing'")
        assert refused["exit"] == 2
        assert (await talk.ask(b"y", **put("b", 1)))["answer"]["size"] == 1

    run(tmp_path, story)


def test_a_client_that_leaves_in_the_middle_of_a_large_put_leaves_nothing(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        talk.send(bytes(LARGE // 2), **put("half", LARGE))
        await talk.writer.drain()
        await until(lambda: len(world.api.puts) == 1)
        await talk.close()
        other = await world.talk()
        assert (await other.ask(b"y", **put("b", 1)))["answer"]["size"] == 1
        assert world.api.held == {"model/b": b"y"}

    run(tmp_path, story)


def test_a_blocked_reader_in_a_thread_is_woken_when_the_client_leaves(tmp_path: Path) -> None:
    class Threaded(FakeApi):
        """Takes a large put as the agent does: a thread asks the loop for every block."""

        outcome = ""

        async def _gather(self, request: Any, content: AsyncIterator[bytes]) -> bytes:
            loop = asyncio.get_running_loop()

            def read() -> bytes:
                try:
                    while True:
                        asyncio.run_coroutine_threadsafe(anext(content), loop).result()  # type: ignore[arg-type]
                except ApiError as error:
                    self.outcome = error.message
                    raise

            return await loop.run_in_executor(None, read)

    async def story() -> None:
        api = Threaded()
        server = AdminServer(tmp_path / "agent.sock", api)
        await server.start()
        world = World(tmp_path / "agent.sock", api)
        talk = await world.talk()
        talk.send(bytes(LARGE // 2), **put("half", LARGE))
        await until(lambda: len(api.puts) == 1)
        await talk.close()
        await until(lambda: bool(api.outcome))
        assert "the client left" in api.outcome
        await server.stop()

    asyncio.run(story())


# --- everything else ---


def test_every_command_is_answered(tmp_path: Path) -> None:
    asked: dict[str, dict[str, Any]] = {
        "where": {"name": "model/a"},
        "versions": {"name": "model/a"},
        "here": {"name": "model/a"},
        "status": {"cluster": True},
        "peers": {},
        "risk": {},
        "unprotected": {},
        "missing": {"records": [["model/a", 1, "node-a", "00", []]]},
        "wait": {"name": "model/a", "copies": 1, "timeout_seconds": 1.5},
        "flush": {"deadline_seconds": 3},
        "safe": {"deadline_seconds": 3},
        "token": {"ttl_seconds": 60, "uses": 2, "ephemeral": True},
        "revoke": {"node": "node-b"},
        "renew": {},
        "remove": {"node": "node-b"},
        "drain": {},
        "progress": {"name": "model/a"},
        "plan": {"name": "model/a"},
        "broadcast": {"name": "model/a"},
        "delivery": {"name": "model/a"},
        "pin": {"name": "model/a", "node": "node-b"},
        "age": {},
        "recommend": {},
        "outside": {"name": "model/a"},
        "targets": {},
        "browse": {"after": "model/a"},
        "page": {},
        "expire": {"glob": "none/*", "older_seconds": 60},
        "limit": {"node": "node-b", "rate": "50"},
        "rm_listed": {"artifacts": []},
        "rm": {"name": "model/a"},
    }

    async def story(world: World) -> None:
        talk = await world.talk()
        await talk.ask(b"x", **put("a", 1))
        for number, (command, arguments) in enumerate(asked.items()):
            answer = await talk.ask(id=number, do=command, **arguments)
            assert answer["id"] == number
            assert "answer" in answer, answer
        assert [command for command, _ in world.api.calls[1:] if command != "peers"] == [
            command for command in asked if command != "peers"
        ]
        elsewhere = {"put", "get", "ls", "contents", "events", "verify", "lend", "sync", "tunnel", "find", "counts"}
        assert set(asked) | elsewhere | {"take", "latest", "transfer", "matching", "trash", "undelete"} == set(COMMANDS)

    run(tmp_path, story)


def test_rows_come_one_a_line_and_the_last_line_has_no_more(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        for number in range(450):
            await talk.ask(b"x", **put(f"{number:03}", 1))
        talk.send(id=7, do="ls", glob="model/*")
        rows = []
        while (line := await talk.answer()).get("more"):
            assert line["id"] == 7
            rows.append(line["answer"]["name"])
        assert line == {"id": 7}
        assert rows == [f"model/{number:03}" for number in range(450)]

    run(tmp_path, story)


async def received(talk: Talk, name: str) -> tuple[dict[str, Any], bytes, dict[str, Any]]:
    """The facts, the bytes and the last line of a `get`."""
    facts = (await talk.ask(id=1, do="get", name=name))["answer"]
    content = b""
    while "bytes" in (line := await talk.answer()):
        assert line["more"]
        content += await talk.reader.readexactly(line["bytes"])
    return facts, content, line


def test_a_get_tells_the_facts_and_then_the_bytes(tmp_path: Path) -> None:
    content = os.urandom(LARGE)

    async def story(world: World) -> None:
        talk = await world.talk()
        await talk.ask(content, **put("a", LARGE, mode=0o755))
        facts, got, last = await received(talk, "model/a")
        assert (facts["size"], facts["mode"]) == (LARGE, 0o755)
        assert got == content
        assert last == {"id": 1}

    run(tmp_path, story)


def test_a_get_that_breaks_ends_in_an_error_and_the_connection_goes_on(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        await talk.ask(bytes(LARGE), **put("a", LARGE))
        world.api.get_breaks_after = 1_000_000
        _, got, last = await received(talk, "model/a")
        assert len(got) < LARGE
        assert "changed while it was read" in last["error"]
        assert (await talk.ask(id=2, do="get", name="model/none"))["error"].startswith(
            "there is no artifact model/none"
        )

    run(tmp_path, story)


def test_requests_on_one_connection_do_not_wait_for_each_other(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        await talk.ask(b"x", **put("a", 1))
        world.api.gate.clear()
        talk.send(id="slow", do="wait", name="model/a", copies=1)
        assert (await talk.ask(id="quick", do="risk"))["id"] == "quick"
        world.api.gate.set()
        assert (await talk.answer())["id"] == "slow"

    run(tmp_path, story)


def test_a_client_that_leaves_cancels_what_it_waited_for(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        await talk.ask(b"x", **put("a", 1))
        world.api.gate.clear()
        talk.send(id=1, do="wait", name="model/a", copies=1)
        talk.send(id=2, do="flush", deadline_seconds=60)
        await until(lambda: world.api.in_flight == 2)
        await talk.close()
        await until(lambda: world.api.in_flight == 0)
        assert sorted(world.api.cancelled) == ["flush", "model/a"]

    run(tmp_path, story)


def test_a_client_that_leaves_while_nothing_is_read_from_it_is_noticed(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        world.api.gate.clear()
        talk = await world.talk()
        for number in range(REQUESTS_MAX + 10):
            talk.send(b"x", **put(f"{number}", 1))
        await until(lambda: world.api.in_flight == REQUESTS_MAX)
        await talk.close()
        await until(lambda: world.api.in_flight == 0)

    run(tmp_path, story)


def test_a_client_that_only_stops_sending_still_gets_its_answers(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        talk = await world.talk()
        await talk.ask(b"x", **put("a", 1))
        world.api.gate.clear()
        talk.send(id=1, do="wait", name="model/a", copies=1)
        talk.writer.write(b'{"id":2,"do":"risk"}')  # without its line's end, as `printf` leaves it
        talk.writer.write_eof()
        await until(lambda: world.api.in_flight == 1)
        assert (await talk.answer())["id"] == 2
        world.api.gate.set()
        assert (await talk.answer())["id"] == 1
        assert await talk.answer() is None

    run(tmp_path, story)
