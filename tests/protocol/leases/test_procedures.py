"""What an attempt and a hold wait for before they report success. The test plays the peers."""

from dataclasses import dataclass

import pytest

from node.run.agent.agent_link import ANSWER_SECONDS
from node.run.conclusion.flush import STEP_SECONDS
from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.errors import Code
from protocol.gossip.peers import DIALLING_MS_MAX
from protocol.leases import tenure
from protocol.leases.procedures import await_listings, catch_up, catch_up_with_listings, catch_up_with_peers
from protocol.leases.quorum import Quorum, register_vote
from protocol.retention import confirmation
from protocol.retention.confirmation import HoldOutcome
from protocol.scope import SLOW_LISTING
from protocol.sketch.cells import PREFIX_CELLS
from protocol.streams import holding
from protocol.streams import lease_record as leases
from protocol.values import Batch, Rows
from simulations.engine.manifest import MemoryCatalog
from tests.support.core.cores import NAMES, Bench, record
from tests.support.core.cores import holding as held_by
from tests.support.core.guests import SlowScope, execute
from tests.support.core.run_history import Run


@dataclass
class BenchTimer:
    bench: Bench
    poll_ms: int = 100

    def now_ms(self):
        return self.bench.now_ms

    elapsed_ms = now_ms


def compares_without(bench, peer, prefix):
    theirs = MemoryCatalog(bench.fleet.cluster, "peer")
    for page in bench.catalog.rows_pages(1_000):
        records = tuple(record for record in page.records if not record.name.startswith(prefix))
        theirs.apply([Batch(Rows(records, page.holdings, page.members))])
    bench.done(e.Received(peer, m.CellsMessage(theirs.sketch().cells(0, PREFIX_CELLS))))


@pytest.mark.parametrize(
    ("level", "ahead", "has_caught_up"), [((), (), False), (("gamma",), (), True), (("gamma",), ("delta",), False)]
)
def test_a_sync_needs_one_answer_and_the_rows_of_every_peer_that_answers(level, ahead, has_caught_up):
    run = Run()
    run.bench.now_ms += 1

    def answer():
        run.bench.compares(*level)
        run.bench.compares(*ahead, rows=[record("model/new.pth", 7)])

    procedure = catch_up_with_peers(run.view, run.bench.core.anti_entropy, BenchTimer(run.bench), 30_000)
    assert execute(run, procedure, answer) is has_caught_up


def place_hold(run, index, answer_peers):
    procedure = confirmation.place(run.view, BenchTimer(run.bench), [holding.user_hold(index, "paper")], [index])
    return execute(run, procedure, answer_peers)


def test_a_hold_is_confirmed_once_both_holders_have_it():
    run = Run()
    assert place_hold(run, run.train(1), lambda: run.bench.compares("gamma", "delta")) is HoldOutcome.CONFIRMED


@pytest.mark.costly
def test_a_hold_is_not_confirmed_while_a_holder_answers_without_having_it():
    run = Run()

    def answer():
        run.bench.compares("gamma")
        compares_without(run.bench, "delta", "spore/held/")

    assert place_hold(run, run.train(1), answer) is HoldOutcome.UNCONFIRMED


@pytest.mark.costly
def test_a_hold_is_not_confirmed_if_the_holders_deleted_a_part_before_they_had_it():
    run = Run()
    index = run.train(1)
    part = run.view.whole(index)[0]
    run.bench.catalog.apply([Batch(forget_places=tuple(p.path for p in run.bench.catalog.places(part.digest)))])

    def answer():
        for peer in ("gamma", "delta"):
            run.bench.told(peer, held_by(peer, run.part, seq=index.hlc + 1, present=False))
        run.bench.compares("gamma", "delta")

    assert place_hold(run, index, answer) is HoldOutcome.UNCONFIRMED


def conclude(run, answer_peers):
    run.post(leases.written(run.view.ctx, "run7", "own", "running"))
    return execute(run, tenure.conclude(run.view, BenchTimer(run.bench), "run7", "own", False), answer_peers)


def test_an_attempt_is_safe_once_a_peer_has_shown_that_it_knows_no_successor():
    run = Run()
    assert not conclude(run, lambda: run.bench.compares("gamma"))


def test_an_attempt_is_not_safe_while_its_peers_only_seem_alive():
    assert conclude(Run(), lambda: None).code is Code.PEER_UNREACHABLE


def test_a_hold_dials_a_holder_without_a_session():
    run = Run()
    index = run.train(1)
    run.bench.done(e.SessionDown("delta", "it was idle"))
    run.bench.now_ms += DIALLING_MS_MAX  # the dial that followed the loss has ended
    run.bench.effects.clear()
    place_hold(run, index, lambda: None)
    assert "delta" in [effect.peer for effect in run.bench.effects if isinstance(effect, f.Dial)]


def acquire_from_a_silent_writer(answer_peers, forced=False):
    run = Run()
    run.bench.told("gamma", record(leases.LEASES + "run7", 0, "gamma", meta=leases.Lease("running", "old").meta()))
    procedure = tenure.acquire(run.view, BenchTimer(run.bench), "run7", "own", True, forced)
    return execute(run, procedure, lambda: answer_peers(run.bench)), leases.current_lease(run.view.ctx, "run7")


def test_a_node_with_a_majority_replaces_a_silent_writer():
    outcome, lease = acquire_from_a_silent_writer(lambda bench: bench.compares("gamma", "delta"))
    assert (outcome, lease.is_held_by("alpha")) == (tenure.Granted(lease.stamp), True)


def test_a_node_that_loses_its_majority_while_it_waits_does_not_replace_a_silent_writer():
    outcome, lease = acquire_from_a_silent_writer(lambda bench: None)
    assert (outcome, lease.token) == (tenure.NoMajority(), "old")


def test_force_replaces_a_silent_writer_without_a_term():
    outcome, lease = acquire_from_a_silent_writer(lambda bench: None, forced=True)
    assert (outcome, lease.token, lease.is_held_by("alpha")) == (tenure.Granted(0), "own", False)


@pytest.mark.parametrize("knows_the_run", [True, False])
def test_a_first_term_waits_briefly_for_the_node_that_may_remember_the_run(knows_the_run):
    run = Run()
    run.bench.loses("delta")
    began_ms = run.bench.now_ms
    earlier = record(leases.LEASES + "run7", 0, "delta", began_ms + 40_000, meta=leases.Lease("running", "old").meta())

    def answer():
        run.bench.compares("gamma")
        if knows_the_run and run.bench.now_ms > began_ms + 300:
            run.bench.connect("delta").told("delta", earlier)
            run.bench.compares("delta")

    outcome = execute(run, tenure.take(run.view, BenchTimer(run.bench), "run7", "own", True), answer)
    if knows_the_run:
        assert outcome == tenure.Overtaken()
    else:
        assert outcome.term


@pytest.mark.parametrize("lacking", [leases.LEASES, leases.CLAIMS])
def test_no_term_starts_while_the_peers_answer_without_having_its_announcement(lacking):
    run = Run()

    def answer():
        for peer in ("gamma", "delta"):
            compares_without(run.bench, peer, lacking)

    assert execute(run, tenure.take(run.view, BenchTimer(run.bench), "run7", "own", True), answer) == tenure.Granted(0)


@pytest.mark.parametrize(
    "listing_ms",
    [[100] * 6, [4_000] * 6, range(17_000, 20_000, 500), [1_000, *[12_000] * 5]],
    ids=["fast", "slow", "very slow", "one near"],
)
def test_a_guest_takes_over_and_concludes_a_run_although_it_lists_its_scope_slowly(listing_ms):
    guest = SlowScope(listing_ms)
    guest.bench.told("gamma", record(leases.LEASES + "run7", 0, "gamma", meta=leases.Lease("running", "old").meta()))
    assert guest.execute(catch_up_with_listings(guest.view, guest, 3_000))
    outcome = guest.execute(tenure.acquire(guest.view, guest, "run7", "own", True))
    assert outcome == tenure.Granted(leases.current_lease(guest.view.ctx, "run7").stamp)
    why, _ = guest.conclude()
    assert not why


@pytest.mark.parametrize("listing_ms", [100, 8_000])
@pytest.mark.parametrize("count", [0, 3, 4])
def test_a_guest_starts_a_term_only_once_most_members_have_stored_its_announcement(count, listing_ms):
    guest = SlowScope([listing_ms] * 6)
    guest.committing = NAMES[:count]
    outcome = guest.execute(tenure.take(guest.view, guest, "run7", "own", True))
    assert bool(outcome.term) == (count == 4)


@pytest.mark.parametrize(("page_ms", "seconds_max"), [(10**9, 6), (500, ANSWER_SECONDS - STEP_SECONDS)])
def test_a_guest_whose_listings_stall_or_never_end_is_not_safe(page_ms, seconds_max):
    guest = SlowScope([10**9] * 6)
    guest.page_ms = page_ms
    why, seconds = guest.conclude()
    assert why.code is Code.PEER_UNREACHABLE
    assert why.startswith(SLOW_LISTING) == (page_ms == 500)
    assert seconds < seconds_max


def test_a_guest_that_waits_for_slow_members_does_not_ask_a_fast_one_again():
    guest = SlowScope([100, *[12_000] * 5])
    since_ms = guest.now_ms()
    guest.execute(catch_up(guest.view, guest, 3_000))
    assert guest.execute(await_listings(guest.view, guest, since_ms, lambda answered: len(answered) == len(NAMES)))
    assert guest.listings[NAMES[0]] == 1


@pytest.mark.costly
def test_a_guest_waits_for_a_long_page_while_its_rows_arrive():
    guest = SlowScope([12_000] * 6)
    guest.page_ms, guest.sends_rows = 8_000, True
    why, _ = guest.conclude()
    assert not why


def test_a_forced_attempt_waits_for_no_listing():
    why, seconds = SlowScope([8_000] * 6).conclude(forced=True)
    assert not why
    assert seconds < 1


def three_nodes(replaced):
    """Return alpha, which has caught up with gamma while delta is down."""
    run = Run()
    for node in replaced:
        run.bench.told("gamma", record(f"spore/folders/{node}/voter", 0, node, meta=(("store", "earlier"),)))
    run.bench.loses("delta")
    run.bench.done(e.CatchUp())
    run.bench.compares("gamma")
    return run


@pytest.mark.parametrize("replaced", [(), ("alpha",), ("gamma",), ("alpha", "gamma")])
def test_a_replaced_node_gives_no_majority_while_the_node_that_may_know_the_run_is_down(replaced):
    run = three_nodes(replaced)
    quorum = Quorum.of(run.view)
    assert quorum.has_caught_up({"gamma"}) == quorum.may_start_term({"gamma"}) == (not replaced)
    run.bench.connect("delta")
    assert Quorum.of(run.view).may_start_term({"gamma", "delta"})


def test_a_replaced_node_votes_again_once_it_has_caught_up_with_half_of_the_nodes():
    run = three_nodes(["alpha"])
    assert isinstance(register_vote(run.view), e.CatchUp)
    run.bench.connect("delta").done(e.CatchUp())
    run.bench.compares("gamma", "delta")
    run.post(register_vote(run.view))
    run.bench.loses("delta")
    assert Quorum.of(run.view).has_caught_up({"gamma"})
    assert register_vote(run.view) is None
