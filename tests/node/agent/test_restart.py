"""An exception in the core halts it, and the agent restarts from disk."""

import sqlite3
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NoReturn

import pytest

from node.agent.agent import Agent
from node.base.host import restart
from node.base.host.restart import Restarts
from node.cli.demo.local_fleet import LocalFleet
from node.context.context import INTERNAL_ERROR
from node.peers.pki.load_node import load_node
from protocol import effects as f
from protocol import events as e
from protocol.values import Batch, Record, Rows
from storage.manifest.queries import LIST_ROWS_MAX
from tests.support.clusters.agents import ROUTING
from tests.support.components.net import run


@asynccontextmanager
async def agent_in(folder: Path) -> AsyncIterator[Agent]:
    fleet = LocalFleet(folder, {"a": {}}, ROUTING)
    fleet.prepare()
    agent = Agent(fleet.nodes["a"].folder, *load_node(fleet.nodes["a"].folder), {}, lambda report: None)
    try:
        await agent.start()
        yield agent
    finally:
        await agent.stop()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("problem", "why"),
    [
        (KeyError("bug"), INTERNAL_ERROR),
        (sqlite3.OperationalError("I/O"), "the disk of this node cannot be read: I/O; check it, then try again"),
    ],
)
def test_a_failed_event_has_no_effects_and_every_request_fails(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, problem: Exception, why: str
) -> None:
    async def body() -> None:
        async with agent_in(tmp_path) as agent:
            performed: list[f.Effect] = []
            number, pending = agent.request()
            step = agent.core.drain.step

            def fail_half_way() -> NoReturn:
                agent.core.drain.step = step
                agent.core.ctx.emit(f.Answer(number, durable=True))
                raise problem

            agent.core.drain.step, agent.perform = fail_half_way, performed.append
            agent.post(e.Timer("tick"))
            agent.post(e.Timer("tick"))
            assert (performed, pending.result()) == ([], f.Answer(number, why))
            assert (await agent.ask(lambda request: e.Declare(request, "spore/x"))).error == why
            assert (agent.store_trouble(), await agent.probe_store(60)) == (why, why)

    run(body)
    assert "in fail_half_way" in caplog.text


@pytest.mark.costly
def test_an_effect_that_cannot_be_performed_halts_the_core(tmp_path: Path) -> None:
    async def body() -> None:
        async with agent_in(tmp_path) as agent:
            agent.perform = lambda effect: {}["bug"]
            agent.post(e.Timer("tick"))
            assert agent.halted == INTERNAL_ERROR

    run(body)


@pytest.mark.costly
def test_all_revocations_are_loaded(tmp_path: Path) -> None:
    since = {f"node-{number}": number for number in range(LIST_ROWS_MAX + 5)}
    records = tuple(
        Record(f"spore/revoked/{node}", 1 << 16, "a", bytes(32), bytes(32), 0, 0o644, meta=(("since", at),))
        for node, at in since.items()
    )

    async def body() -> None:
        async with agent_in(tmp_path) as agent:
            await agent.manifest.apply([Batch(Rows(records))])
            await agent.load_revocations()
            assert agent.revocations == since

    run(body)


def test_restarts_back_off_until_the_agent_has_been_stable(monkeypatch: pytest.MonkeyPatch) -> None:
    restarts, pauses = Restarts.inherited({}), []
    for _ in range(8):
        following = restarts.following(0.0)
        environment = {restart.VARIABLE: f"{following.count} {following.over_at}"}
        restarts = Restarts.inherited(environment)
        pauses.append(restarts.pause_seconds())
    assert (pauses, environment) == ([0, 2, 4, 8, 16, 32, 60, 60], {})
    later = time.monotonic() + restart.STABLE_SECONDS + 1
    monkeypatch.setattr(time, "monotonic", lambda: later)
    assert restarts.following(0.0).pause_seconds() == 0
