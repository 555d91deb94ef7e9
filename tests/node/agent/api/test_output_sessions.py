"""The agent closes the output session of a command that has vanished."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from node.agent.api.handlers import output

ATTEMPT = "0" * 8


def test_an_idle_session_is_closed_and_the_next_one_repeats_no_text(monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = [AsyncMock(facts=SimpleNamespace(attempt=ATTEMPT, user="0")) for _ in range(2)]
    unused = iter(sessions)
    monkeypatch.setattr(output, "OutputSession", lambda *arguments: next(unused))
    monkeypatch.setattr(output, "IDLE_SECONDS", 0)

    async def write_twice() -> None:
        spawned = asyncio.Queue()
        agent = SimpleNamespace(loop=asyncio.get_running_loop(), spawn=spawned.put_nowait, streams=None)
        handler = output.OutputHandler(agent)
        for text in ("one\n", "one\ntwo\n"):
            await handler.run_output("run", user=0, attempt=ATTEMPT, text=text, writer="a")
            expiry = await spawned.get()
            await expiry

    asyncio.run(write_twice())
    assert [(each.append.call_args.args[0], each.close.await_count) for each in sessions] == [
        ("one\n", 1),
        ("two\n", 1),
    ]
