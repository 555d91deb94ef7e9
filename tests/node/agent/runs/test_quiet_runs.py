"""Tests that a run which only prints and logs causes little work, and that anything else is still noticed at once."""

import asyncio
import math
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.agent.api.handlers import runs as run_handlers
from node.agent.lifecycle.shutdown import FinalFlush
from node.agent.runs.leases import RunLeases
from node.agent.runs.monitor import RunMonitor, _Followed
from node.base.host.batching import BATCH_SECONDS, until_batch
from node.capture.watch.schedule import Schedule
from node.context.polling import poll_time
from node.streams import retiring
from node.streams.history import RetiredCounts
from protocol.composites import Position, index_name
from protocol.streams.summary import Summary
from protocol.values import NO_DIGEST, Batch, Record, Rows
from tests.support.components.net import run

SAVED = Summary(line="a", save=1, change=1, checkpoint="last.pt")


def snapshot(stream: str, summary: Summary, number: int = 0) -> Record:
    name = index_name(stream, Position("0" * 16, number))
    return Record(name, 1, "a", NO_DIGEST, NO_DIGEST, 0, meta=summary.meta())


def control(name: str) -> Record:
    return Record(name, 1, "a", NO_DIGEST, NO_DIGEST, 0)


def test_runs_that_start_at_different_times_commit_together() -> None:
    for now in (0.0, 0.25, 1.25):
        assert now + until_batch(now) == BATCH_SECONDS


def test_snapshots_of_logs_are_pruned_together_and_a_save_at_once() -> None:
    schedule = Schedule()
    for now in (0.0, 10.0, 20.0):
        schedule.note_commit(now, is_paced=False, has_only_logs=True)
    assert 22 < schedule.prune_at < 30
    schedule.note_commit(21.0, is_paced=False)
    assert schedule.prune_at < 22


@pytest.mark.parametrize(
    ("record", "stays_quiet"),
    [
        (snapshot("watch/run", SAVED, 1), True),
        (snapshot("watch/run/spore-output-0", Summary()), True),
        (snapshot("watch/other", replace(SAVED, save=2)), True),
        (snapshot("watch/run", replace(SAVED, save=2), 1), False),
        (control(f"spore/held/watch/run/{'0' * 16}/00000000-rule"), False),
    ],
)
def test_a_save_or_a_protection_ends_the_quiet_period(record: Record, stays_quiet: bool) -> None:
    monitor = RunMonitor(MagicMock(), MagicMock(), MagicMock(), MagicMock())
    followed = monitor._followed["run"] = _Followed(MagicMock(), 0)
    monitor.on_committed([Batch(Rows((snapshot("watch/run", SAVED),)))])
    followed.quiet_until = math.inf
    monitor.on_committed([Batch(Rows((record,)))])
    assert (followed.quiet_until == math.inf) == stays_quiet


def test_a_claim_wakes_the_writers() -> None:
    leases = MagicMock()
    monitor = RunMonitor(MagicMock(), leases, MagicMock(), MagicMock())
    monitor.on_committed([Batch(Rows((control("spore/run-claims/watch/run"),)))])
    leases.announce_news.assert_called_once()


def test_a_watched_database_logs_counts_of_its_retired_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retiring, "ask_all", lambda *_: asyncio.sleep(0))
    context: Any = MagicMock()
    context.loop.time.return_value = 0.0
    counts = RetiredCounts(context, "watch/db")
    for number in range(1, 11):
        before = [snapshot("watch/db", Summary(change=number), number)]
        context.core.streams.snapshots.side_effect = [before, [], []]
        asyncio.run(retiring.retire(context, "watch/db", [MagicMock()], retiring.NO_RULE, (), counts))
        counts.log(is_last=number == 10)
    logged = [call.args[0].message for call in context.report.call_args_list if call.args[0].level == "info"]
    assert len(logged) == 2
    assert "retired: 9 " in logged[1]


def test_periodic_tasks_wake_together_and_never_late() -> None:
    assert {poll_time(100.25, 5.0), poll_time(103.75, 2.0), poll_time(104.0, 1.0), poll_time(104.625, 0.5)} == {105.0}


@pytest.mark.parametrize("news", ["save", "takeover", "shutdown"])
def test_news_ends_the_long_wait_of_a_quiet_writer(news: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_handlers, "HOLD_SECONDS", 1e-9)
    monkeypatch.setattr(run_handlers, "QUIET_HOLD_SECONDS", 3600.0)
    monkeypatch.setattr(RunLeases, "renew", AsyncMock(return_value=""))
    monkeypatch.setattr(RunLeases, "is_claimed", lambda *_: False)
    handler = MagicMock()
    handler._notice.return_value = {"at": None}
    agent = handler.agent
    agent.runs = RunLeases(agent)
    monitor = agent.run_monitor = RunMonitor(agent, agent.runs, MagicMock(), MagicMock())
    monitor._followed["run"] = _Followed(MagicMock(), 0, quiet_until=math.inf)

    async def body() -> None:
        hold = asyncio.create_task(run_handlers.RunsHandler.run_hold(handler, "run", "0" * 8, False, 0.0))
        await asyncio.sleep(0)
        assert not hold.done()
        if news == "save":
            monitor.on_committed([Batch(Rows((snapshot("watch/run", SAVED),)))])
        elif news == "takeover":
            lease = agent.core.ctx.current.return_value = control("spore/runs/watch/run")
            monitor.on_committed([Batch(Rows((lease,)))])
        else:
            agent.post.side_effect = InterruptedError  # skips the flush
            with pytest.raises(InterruptedError):
                await FinalFlush(agent, MagicMock()).leave(1.0, machine_goes=False)
        await hold

    run(body)
