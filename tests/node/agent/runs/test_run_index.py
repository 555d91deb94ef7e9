"""Ended runs are described once, until one of their rows or the cluster changes."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from node.agent.api.handlers.runs import RunsHandler
from node.agent.runs import index as run_index
from node.agent.runs.monitor import RunMonitor
from protocol import events as e
from protocol.gossip.removed_nodes import revoked_name
from protocol.runs.health import RECENT_MS, Protection, health_of
from protocol.streams.lease_record import LEASES
from protocol.values import NO_DIGEST
from tests.support.core.cores import commits, digest, record
from tests.support.core.streams import Writing


class Listing(Writing):
    """A node with the finished run run7."""

    def __init__(self):
        super().__init__()
        self.reads = 0
        self.index = run_index.RunIndex(SimpleNamespace(core=self.bench.core), self._read)
        self.save(100, 1)
        self.end("finished")
        self.bench.effects.clear()

    def _read(self, run):
        self.reads += 1
        return health_of(self.view, run)

    def end(self, state):
        self.post(e.Declare(0, LEASES + "run7", (("state", state), ("token", "0123abcd"))))

    def recent(self):
        return [*filter(None, map(self.index.if_recent, self.index.active()))]

    def health(self):
        self.index.on_committed(commits(self.bench.effects))
        self.bench.effects.clear()
        assert self.index.names() == ["run7"]
        health = self.index.describe("run7").health
        assert health == health_of(self.view, "run7")
        return health


@pytest.fixture
def listing(monkeypatch):
    monkeypatch.setattr(run_index, "RENEWED", -1)
    listing = Listing()
    assert listing.health().protection is Protection.PROTECTED
    assert listing.recent() == [listing.health()]
    assert listing.reads == 1
    return listing


def test_a_lost_copy_shows_at_once(listing):
    held = next(each for each in listing.bench.catalog.holdings(digest(1)) if each.node == "gamma")
    listing.bench.told("gamma", held._replace(seq=held.seq + 1, present=False))
    assert listing.health().protection is not Protection.PROTECTED


def test_a_holder_that_stays_down_shows_without_a_commit(listing):
    listing.bench.loses("gamma")
    listing.health()
    listing.bench.tick(3_600_000)
    assert listing.health().protection is not Protection.PROTECTED


def test_an_old_run_is_not_visited_until_it_runs_again(listing):
    listing.bench.tick(RECENT_MS + 1)
    assert listing.recent() == listing.index.active() == []
    listing.end("running")
    assert [listing.health()] == listing.recent()


def test_a_description_that_has_missed_a_commit_is_renewed(listing, monkeypatch):
    listing.end("failed")
    listing.bench.effects.clear()
    monkeypatch.undo()
    assert listing.health().state == "failed"


def test_a_holder_that_was_back_only_during_a_listing_does_not_count_later(listing, monkeypatch):
    def lose_holder():
        listing.bench.loses("gamma")
        listing.bench.tick(3_600_000)

    monkeypatch.setattr(run_index, "TURN_SECONDS", 0.0)
    monkeypatch.setattr(RunsHandler, "_row", lambda *_: {})
    protected = listing.health()
    listing.post(e.Declare(0, LEASES + "first", (("state", "running"),)))
    index = run_index.RunIndex(listing.bench, lambda run: protected if run == "first" else health_of(listing.view, run))
    lose_holder()
    request = RunsHandler(SimpleNamespace(run_monitor=SimpleNamespace(index=index)), dict).runs()
    request.send(None)
    listing.bench.connect("gamma")
    with suppress(StopIteration):
        while True:
            request.send(None)
    assert index.describe("run7").health == protected
    lose_holder()
    index.names()
    assert index.describe("run7").health.protection is not Protection.PROTECTED


@pytest.fixture
def vanished(listing):
    """The run was live on a node that has been gone for a day."""
    lease = listing.view.ctx.current(LEASES + "run7")
    listing.bench.told("gamma", replace(lease, origin="spot", hlc=lease.hlc + 1, meta=(("state", "running"),)))
    listing.bench.tick(2 * RECENT_MS)
    assert listing.health().state == "interrupted"
    return listing


def test_a_vanished_run_is_not_visited_until_its_node_returns(vanished):
    reads = vanished.reads
    assert vanished.recent() == vanished.index.active() == []
    vanished.health()
    assert vanished.reads == reads
    vanished.bench.connect("spot")
    assert [health.state for health in vanished.recent()] == ["running"]


def test_the_revocation_of_a_vanished_node_shows_at_once(vanished):
    stamp = vanished.view.ctx.current(LEASES + "run7").hlc + 1
    vanished.bench.told("gamma", replace(record(revoked_name("spot"), 0, "gamma"), hlc=stamp))
    assert vanished.health().protection is Protection.AT_RISK


def test_other_tasks_run_during_a_listing_and_an_end_meanwhile_is_not_hidden(listing, monkeypatch):
    async def end_during_listing():
        task = asyncio.create_task(monitor.recent_in_turns())
        await asyncio.sleep(0)
        assert not task.done()
        listing.end("failed")
        listing.health()
        await monitor.end("run7", "0123abcd", "failed", 1)
        await task

    monkeypatch.setattr(run_index, "TURN_SECONDS", 0.0)
    monkeypatch.setattr("node.agent.runs.monitor.TIME_SHARE", 10**9)
    monitor = RunMonitor(MagicMock(), MagicMock(), MagicMock(), MagicMock())
    monitor.index = listing.index
    asyncio.run(end_during_listing())
    assert [health.state for health in monitor.recent()] == ["failed"]


def test_replacing_a_lease_does_not_read_the_control_records_of_other_runs(listing, monkeypatch):
    sharers = MagicMock(wraps=listing.view.ctx.catalog.sharers)
    monkeypatch.setattr(listing.view.ctx.catalog, "sharers", sharers)
    for _ in range(5):
        listing.end("failed")
        listing.bench.tick()
    assert len(listing.view.ctx.versions(LEASES + "run7")) < 5
    assert (NO_DIGEST,) not in [call.args for call in sharers.call_args_list]
