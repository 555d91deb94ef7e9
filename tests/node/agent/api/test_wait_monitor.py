"""A wait that makes no progress says what it is waiting for."""

import asyncio
import sqlite3
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.agent.api import wait_monitor
from node.agent.api.handlers.progress import ProgressHandler
from node.agent.api.handlers.safety import CONFIRMING, INGESTING
from node.agent.api.wait_monitor import WaitMonitor
from protocol.errors import Reason
from protocol.streams.durability import Demand
from tests.support.components.net import run, until
from tests.support.core.cores import Bench, holding
from tests.support.core.shares import JOB, STEP, second, share_of

FIRST, SECOND = share_of(JOB, number=1), share_of(second(), number=3)
COPIES_OF_FIRST = [holding(node, number) for node in ("gamma", "delta") for number in (1, 2)]
ONE_OF_SECOND = [holding("gamma", number) for number in (3, 4)]
ANOTHER_OF_SECOND = [holding("delta", number) for number in (3, 4)]


@pytest.mark.parametrize(
    ("rows", "step", "expected"),
    [
        ([], INGESTING, INGESTING),
        ([*FIRST, *COPIES_OF_FIRST], CONFIRMING, "is incomplete"),
        (
            [*FIRST, *SECOND, *COPIES_OF_FIRST, *ONE_OF_SECOND],
            CONFIRMING,
            "from beta needs more copies; it is on gamma",
        ),
        ([*FIRST, *SECOND, *COPIES_OF_FIRST, *ONE_OF_SECOND, *ANOTHER_OF_SECOND], CONFIRMING, CONFIRMING),
    ],
    ids=["no version", "a missing share", "the other host's copies", "confirmations"],
)
def test_the_agent_logs_what_a_stalled_wait_lacks(
    monkeypatch: pytest.MonkeyPatch, rows: list, step: Reason, expected: str
) -> None:
    monkeypatch.setattr(wait_monitor, "STALL_SECONDS", 0.01)
    bench = Bench().boot().connect("beta", "gamma", "delta").has(*rows)
    monkeypatch.setattr("node.agent.api.handlers.progress.files_of_step", AsyncMock(return_value={}))
    agent = MagicMock(core=bench.core, manifest=bench.catalog)
    progress = ProgressHandler(agent)

    async def story() -> None:
        work = until(lambda: agent.report.called, "a report")
        await WaitMonitor(agent, MagicMock(), progress, STEP, Demand(copies=2)).run(step, work)
        await asyncio.sleep(0)
        assert len(asyncio.all_tasks()) == 1

    run(story)
    (report,) = agent.report.call_args.args
    assert report.event == "wait_stalled"
    assert expected in report.message


def test_a_manifest_error_in_the_monitor_does_not_end_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_monitor, "STALL_SECONDS", 0.01)
    agent = MagicMock(core=Bench().boot().core)
    agent.manifest.versions.side_effect = sqlite3.OperationalError("disk I/O error")
    monitor = WaitMonitor(agent, MagicMock(), ProgressHandler(agent), STEP, Demand(copies=2))

    async def story() -> None:
        await monitor.run(CONFIRMING, asyncio.sleep(2 * wait_monitor.CHECK_SECONDS_MIN), give_up=True)

    run(story)
    assert CONFIRMING in agent.report.call_args.args[0].message
