"""The local socket refuses unfinished lines and absurd sizes, and sends no results from a halted core."""

import asyncio
from pathlib import Path

import pytest

from node.agent.api import connection
from node.base.ipc.errors import CommandError
from tests.support.clusters.agents import running
from tests.support.components.api_world import World, run


def test_an_overlong_line_is_refused_before_its_end_arrives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "LINE_SECONDS", 600)

    async def body(world: World) -> None:
        talk = await world.talk()
        talk.writer.write(b"x" * (1 << 20))
        assert (await talk.answer())["error"].startswith("a request has at most 65536 bytes in its line")
        talk.writer.write(b"\n")
        assert (await talk.ask(id="next", do="peers"))["id"] == "next"

    run(tmp_path, body)


def test_a_line_without_an_end_is_refused_but_an_idle_client_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "LINE_SECONDS", 0.02)

    async def body(world: World) -> None:
        idle, talk = await world.talk(), await world.talk()
        talk.writer.write(b'{"id": 1, "do": "peers"}')
        why = "a request has at most 65536 bytes and ends with a newline; none arrived"
        assert await talk.answer() == {"id": None, "error": why, "code": "invalid_request", "exit": 2}
        assert await talk.answer() is None
        await asyncio.sleep(0.1)
        assert "answer" in await idle.ask(id=1, do="peers")

    run(tmp_path, body)


@pytest.mark.parametrize("command", ["peers", "ls"])
def test_no_answer_is_sent_from_a_halted_core(tmp_path: Path, command: str) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        assert await talk.ask(id=1, do=command) == {
            "id": 1,
            "error": "it has halted",
            "code": "internal_error",
            "exit": 1,
        }

    run(tmp_path, body, halted=lambda: "it has halted")


@pytest.mark.main
@pytest.mark.processes
def test_a_put_larger_than_the_disk_is_refused_before_its_bytes_arrive() -> None:
    with running({"a": {}}) as fleet:
        for size, why in ((1 << 49, "more than the whole disk"), (1 << 60, "'size' must be between")):
            with pytest.raises(CommandError, match=why):
                fleet.ask("a", "put", kind="model", name="huge", size=size)
