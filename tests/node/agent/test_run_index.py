"""Ended runs are described once, until one of their rows or the cluster changes."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from node.agent import run_index
from node.api.handlers.runs import RunsHandler
from protocol import events as e
from protocol.runs.health import RECENT_MS, Protection, health_of
from protocol.streams.lease_record import LEASES
from tests.protocol.core.test_streams import Writing
from tests.support.cores import commits, digest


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
    assert listing.index.recent() == [listing.health()]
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
    assert listing.index.recent() == listing.index.active() == []
    listing.end("running")
    assert [listing.health()] == listing.index.recent()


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
