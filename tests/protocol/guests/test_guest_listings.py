"""An attempt on a guest has the members list its own run, and not the finished ones."""

from dataclasses import replace

import pytest

from protocol import events as e
from protocol import messages as m
from protocol.leases import tenure
from protocol.leases.procedures import catch_up_with_listings
from protocol.streams.save_order import rollback_name
from tests.support.core.cores import Bench, record, sent
from tests.support.core.guests import SCOPE, SlowScope, guest_bench, scanned, visit

NAMES = (
    "spore-part/watch/{}/0123456789abcdef/00000000",
    "spore-index/watch/{}/dir-logs/0123456789abcdef/00000001",
    "spore/retired/watch/{}/0123456789abcdee",
    "spore/held/watch/{}/0123456789abcdef/00000001-rule",
    "spore/deleted/watch/{}/00",
    "spore/runs/watch/{}",
    "spore/runs/watch/{}/seat-1",
    "spore/run-claims/watch/{}",
    rollback_name("watch/{}"),
)


@pytest.mark.parametrize(("run", "is_readable"), [("run7", True), ("secret", False)])
def test_the_listing_of_a_run_has_all_its_readable_records_and_the_votes(run, is_readable):
    names = [name.format(each) for each in ("run6", "run7", "secret") for name in NAMES]
    vote = "spore/folders/beta/voter"
    alpha = Bench().has(*(record(name, number) for number, name in enumerate([vote, *names], 1))).boot()
    visit(alpha, "gpu1", replace(SCOPE, write=("watch/run*",)))
    answer = scanned(alpha, alpha.hears("gpu1", m.ScopeWanted(first=True, runs=(run,))))
    listed = {found.name for _, message in sent(answer, m.RowsMessage) for found in message.rows.records}
    assert listed == {vote, *(name.format(run) for name in NAMES if is_readable)}


@pytest.mark.parametrize("lease", ["run7", "run7/seat-1"])
def test_an_attempt_does_not_list_the_whole_scope_again(lease):
    guest = SlowScope([100] * 6)
    assert guest.execute(catch_up_with_listings(guest.view, guest, 3_000))
    guest.bench.now_ms += 1
    assert guest.execute(catch_up_with_listings(guest.view, guest, 3_000, "run7"))
    guest.bench.now_ms += 1
    since_ms = guest.now_ms()
    assert guest.execute(tenure.acquire(guest.view, guest, lease, "own", True)).term
    assert not guest.conclude()[0]
    assert guest.view.level_with(since_ms, "run7")
    assert guest.view.level_with(since_ms) == guest.view.level_with(since_ms, "run8") == set()


def test_the_next_listing_covers_the_requests_that_had_to_wait():
    def ask(*runs):
        guest.done(e.Received("beta", m.ScopePage(more=False)))
        guest.tick(1)
        requests = [each for run in runs for each in sent(guest.done(e.CatchUp(run=run)), m.ScopeWanted)]
        return [request.runs for _, request in requests]

    guest = guest_bench().connect("beta")
    assert ask("a", "b") == [("a",)]
    assert ask("c", "") == [("b", "c")]
    assert ask(*"abcdefghij") == [()]
    assert ask("a") == [()]
    assert ask("a") == [("a",)]
