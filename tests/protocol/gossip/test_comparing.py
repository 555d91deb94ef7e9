"""Anti-entropy: sketches find the rows that differ between two nodes, which then exchange them."""

from collections.abc import Sequence

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.gossip.anti_entropy import BACKLOG_GAP_MS, QUIET_MS, RETRY_MS_MAX, STREAM_MS_MIN
from protocol.values import Record, Rows
from tests.support.core.anti_entropy import cells, converse, performed, ready, records, same
from tests.support.core.cores import Bench, hello, holding, only, sent

NAME = "checkpoint/checkpoints/a"


# --- when sketches are sent ---


def test_an_idle_node_sends_a_sketch_to_one_peer_each_interval() -> None:
    alpha = ready()
    sketches = [sent(alpha.tick(), m.CellsMessage) for _ in range(60)]
    assert sum(map(len, sketches)) == 2  # a gossip interval is 30 s
    assert {peer for some in sketches for peer, _ in some} <= {"beta", "gamma"}


def test_a_sketch_follows_a_change_within_two_ticks() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    sketches = sent(alpha.tick(QUIET_MS) + alpha.tick(QUIET_MS), m.CellsMessage)
    assert [message for _, message in sketches][-1] == cells(alpha)


def test_after_a_change_sketches_go_to_the_nodes_beyond_the_neighbours() -> None:
    """They miss the change if a neighbour has just died unnoticed."""
    alpha = ready().connect("delta", "epsilon", "zeta")
    alpha.accepted(NAME, 5)
    told = {peer for peer, _ in sent(alpha.effects, m.RowsMessage)}
    sketches = {peer for peer, _ in sent(alpha.tick(QUIET_MS) + alpha.tick(QUIET_MS), m.CellsMessage)}
    assert sketches == set(alpha.core.members.swim.second_neighbours())
    assert len(sketches) == 2
    assert sketches - told


def test_the_node_with_the_smaller_id_starts_the_comparison() -> None:
    alpha, beta = (Bench(node).boot() for node in ("alpha", "beta"))
    begun = [
        sent(bench.done(e.SessionUp(peer.node, peer.core.hello())), m.CellsMessage)
        for bench, peer in ((alpha, beta), (beta, alpha))
    ]
    assert [len(messages) for messages in begun] == [1, 0]


def test_equal_sketches_get_no_answer() -> None:
    alpha = ready()
    assert alpha.hears("beta", cells(alpha)) == []


def test_a_difference_is_ignored_while_rows_are_in_flight() -> None:
    alpha, beta = ready(), ready(*records(1, 3), node="beta")
    alpha.accepted(NAME, 5)
    alpha.now_ms += QUIET_MS - 1
    assert alpha.hears("beta", cells(beta)) == []


@pytest.mark.costly
def test_under_constant_load_a_lasting_difference_is_still_exchanged() -> None:
    alpha, beta = ready(), ready(*records(1, 3), node="beta")
    answered = []
    for number in range(200):
        alpha.accepted(f"checkpoint/own/{number}", 1000 + number)
        alpha.now_ms += 500
        answered += sent(alpha.hears("beta", cells(beta)), m.CellsWanted)
    assert answered


# --- how differences are resolved ---


@pytest.mark.costly
@pytest.mark.parametrize(
    ("ours", "theirs"), [(1, 0), (0, 1), (5, 5), (0, 20), (150, 150), (400, 10), (3_000, 3_000), (12_000, 0)]
)
def test_both_nodes_converge_for_any_difference(ours: int, theirs: int) -> None:
    shared = records(0, 30)
    alpha = ready(*shared, *records(100, ours))
    beta = ready(*shared, *records(100_000, theirs), node="beta")
    for bench in (alpha, beta):
        bench.core.anti_entropy.tables.many_rows = 1_000_000  # snapshot sync has its own tests
    converse(alpha, beta, cells(alpha))
    assert same(alpha, beta)


def test_a_few_differences_take_one_round_and_only_the_rows_that_differ() -> None:
    shared = records(0, 500)
    alpha, beta = ready(*shared, *records(1_000, 4)), ready(*shared, *records(2_000, 3), node="beta")
    said = converse(alpha, beta, cells(alpha))
    assert [type(message) for message in said] == [m.CellsMessage, m.RowsMessage, m.Lacking, m.RowsMessage]
    assert sum(len(message.rows.records) for message in said if isinstance(message, m.RowsMessage)) == 7


def test_more_differences_take_a_second_round_with_more_cells() -> None:
    shared = records(0, 500)
    alpha, beta = ready(*shared, *records(1_000, 80)), ready(*shared, *records(2_000, 70), node="beta")
    kinds = [type(message) for message in converse(alpha, beta, cells(alpha))]
    assert kinds[:3] == [m.CellsMessage, m.CellsWanted, m.CellsMessage]
    assert m.Prints not in kinds
    assert same(alpha, beta)


@pytest.mark.costly
def test_a_difference_too_large_for_cells_is_compared_page_by_page() -> None:
    """The simulator's sketches hold 512 cells, an agent's 16,384."""
    alpha, beta = ready(*records(1_000, 900)), ready(*records(5_000, 900), node="beta")
    said = converse(alpha, beta, cells(alpha))
    assert any(isinstance(message, m.Prints) for message in said)
    assert same(alpha, beta)


@pytest.mark.costly
def test_a_nearly_empty_node_is_sent_all_rows_without_a_comparison() -> None:
    for first in (True, False):
        alpha, beta = ready(*records(1_000, 2_000)), ready(node="beta")
        one, other = (alpha, beta) if first else (beta, alpha)
        said = converse(one, other, cells(one))
        assert not any(isinstance(message, m.Prints) for message in said)
        assert same(alpha, beta)


def test_a_new_node_asks_its_first_peer_for_all_rows_at_once() -> None:
    """It must not wait a gossip interval because its own member row is still in flight."""
    alpha, beta = ready(*records(0, 100)), Bench("beta").boot().connect("alpha", "gamma")
    assert sent(beta.hears("alpha", cells(alpha)), m.Lacking) == [("alpha", m.Lacking(()))]
    assert sent(beta.hears("gamma", cells(alpha)), m.Lacking) == []


def test_a_new_node_that_starts_a_comparison_gets_the_peers_sketch() -> None:
    beta, alpha = Bench("beta").boot().connect("alpha", "gamma").has(*records(0, 100)), Bench("alpha").boot()
    assert sent(beta.hears("alpha", cells(alpha)), m.CellsMessage) == [("alpha", cells(beta))]


@pytest.mark.costly
def test_full_exchanges_with_one_peer_are_rate_limited() -> None:
    alpha, beta = ready(*records(1_000, 900)), ready(*records(5_000, 900), node="beta")
    large = cells(beta, 512)
    assert only(alpha.hears("beta", large), f.StreamPrints)
    alpha.now_ms += STREAM_MS_MIN - 1
    assert alpha.hears("beta", large) == []
    alpha.now_ms += 1
    assert only(alpha.hears("beta", large), f.StreamPrints)


def test_requested_rows_are_sent_to_the_peer_that_lacks_them() -> None:
    alpha = ready()
    assert alpha.hears("beta", m.Lacking((5, 6))) == [f.StreamRows("beta", (5, 6))]
    assert alpha.hears("beta", m.Lacking(())) == [f.StreamRows("beta", backlog=True)]


def test_a_retraction_reaches_a_peer_that_still_counts_the_holding() -> None:
    alpha, beta = ready(), ready(node="beta")
    alpha.has(holding("gamma", 7, seq=9, present=False))
    beta.has(holding("gamma", 7, seq=5))
    converse(alpha, beta, cells(alpha))
    assert beta.catalog.holdings(holding("gamma", 7).digest) == ()
    assert alpha.catalog.sketch().fold() == beta.catalog.sketch().fold()


# --- a backlog ---


def backlog(*rows: Record) -> m.RowsMessage:
    return m.RowsMessage(Rows(rows), backlog=True)


def newcomer(*larger_peers: str) -> Bench:
    """Return an empty beta, connected to the empty gamma and delta and to these nodes, which have 2,000 rows."""
    beta = Bench("beta").boot().connect("gamma", "delta")
    for node in larger_peers:
        beta.done(e.SessionUp(node, hello(node, (2_000, 1))))
    return beta


def feed(beta: Bench, *, seconds: int) -> list[f.Effect]:
    """Have alpha stream its rows to beta, one page per second."""
    out: list[f.Effect] = []
    for second in range(seconds):
        out += beta.done(e.Received("alpha", backlog(*records(second, 1)))) + beta.tick()
    return out


def test_a_new_node_asks_only_one_peer_and_sends_no_sketch() -> None:
    """Every peer that saw its sketch would send it all rows."""
    beta = newcomer("epsilon", "zeta")
    assert sent(beta.effects, m.Lacking) == [("epsilon", m.Lacking(()))]
    assert {peer for peer, _ in sent(beta.effects, m.CellsMessage)} <= {"gamma", "delta"}


def test_a_new_node_reports_catching_up_until_it_has_its_peers_rows() -> None:
    beta = newcomer("alpha")
    beta.tick(60_000)
    assert beta.core.anti_entropy.is_catching_up()
    beta.hears("alpha", cells(beta))
    assert not beta.core.anti_entropy.is_catching_up()


@pytest.mark.costly
def test_no_other_peer_is_asked_while_a_backlog_arrives() -> None:
    """Each peer compared with meanwhile would send the rest of the backlog again."""
    beta, knowing = newcomer("alpha"), cells(ready(*records(0, 2_000)))
    assert sent(feed(beta, seconds=200), m.CellsMessage) == []
    assert beta.hears("gamma", knowing) == []
    beta.tick(BACKLOG_GAP_MS)  # as if alpha had died
    assert beta.hears("gamma", knowing) != []


def test_a_backlog_without_new_rows_delays_nothing() -> None:
    beta = ready(*records(0, 100), node="beta")
    beta.done(e.Received("alpha", backlog(*records(0, 100))))
    assert beta.hears("gamma", cells(ready(*records(0, 2_000)))) != []


def test_pages_of_fingerprints_announce_a_backlog() -> None:
    beta, knowing = ready(*records(0, 500), node="beta"), cells(ready(*records(0, 2_000)))
    beta.hears("alpha", m.Prints(0, 1, ()))
    assert beta.hears("gamma", knowing) == []
    assert beta.hears("alpha", m.Lacking((5,), backlog=True)) == [f.StreamRows("alpha", (5,), backlog=True)]


def test_a_new_node_forwards_a_backlog_only_to_other_new_nodes() -> None:
    for larger_peers, knowing in ((("alpha",), set()), (("alpha", "epsilon", "zeta"), {"epsilon", "zeta"})):
        beta = newcomer(*larger_peers)
        told = {peer for peer, _ in sent(feed(beta, seconds=3), m.RowsMessage)}
        assert told == {*beta.core.members.neighbours()} - {"alpha"} - knowing


def test_a_node_stops_counting_as_new_once_it_agrees_with_a_peer() -> None:
    """After a partition, the nodes on its own side may lack the same rows."""
    beta = newcomer("alpha", "epsilon", "zeta")
    beta.tick(BACKLOG_GAP_MS)
    beta.hears("alpha", cells(beta))
    told = {peer for peer, _ in sent(beta.done(e.Received("alpha", backlog(*records(50, 5)))), m.RowsMessage)}
    assert told & {"epsilon", "zeta"}


def test_the_regular_sweep_waits_for_the_end_of_a_backlog_and_then_begins_at_once() -> None:
    beta = newcomer("alpha")
    assert only(feed(beta, seconds=60), f.Scan) == []
    assert len(only(beta.tick(BACKLOG_GAP_MS), f.Scan)) == 1


@pytest.mark.costly
def test_a_sweep_during_a_backlog_is_followed_by_one_after_it() -> None:
    beta = newcomer("alpha")
    feed(beta, seconds=2)
    beta.core.sweep.hurry(beta.now_ms)  # a node died
    (scan,) = only(feed(beta, seconds=1), f.Scan)
    feed(beta, seconds=300)
    beta.handle(e.Scanned(scan.op, (), last=True))  # it took five minutes: the next one would be due in an hour
    assert len(only(beta.tick(BACKLOG_GAP_MS), f.Scan)) == 1


def test_a_sweep_follows_a_backlog_that_is_slow_to_commit() -> None:
    beta = newcomer("alpha")
    beta.handle(e.Received("alpha", backlog(*records(5, 1))))
    beta.now_ms += 3 * BACKLOG_GAP_MS
    (scan,) = only(beta.handle(e.Timer("tick")), f.Scan)  # it does not see the uncommitted rows
    beta.handle(e.Scanned(scan.op, (), last=True))
    beta.settle()
    assert only(beta.tick(), f.Scan) == []
    assert len(only(beta.tick(BACKLOG_GAP_MS), f.Scan)) == 1


# --- rows that a peer rejects ---


@pytest.mark.costly
def test_a_row_that_a_peer_rejects_is_retried_with_backoff_and_reported_once() -> None:
    """The peer's retention has dropped the version, while our hosts file keeps it."""
    alpha, beta = ready(*records(1, 1), *records(2, 2)), ready(node="beta")
    tries, reports = [], []
    for second in range(1_300):
        out = alpha.hears("beta", cells(beta)) + alpha.tick()
        tries += [second] * len(only(out, f.StreamRows))
        reports += [report for report in only(out, f.Report) if report.event == "row_not_taken"]
    assert tries == [0, 2, 10, 42, 170, 682, 1282]
    assert [report.message for report in reports] == [
        "3 rows still differ at beta: check that it has the same hosts file"
    ]  # one is its own
    assert RETRY_MS_MAX == 600_000


def test_unknown_fingerprints_get_no_answer() -> None:
    beta: Bench = ready(node="beta")
    wanted: Sequence[f.Effect] = beta.hears("alpha", m.Lacking((12345,)))
    assert [performed(beta, effect) for effect in wanted] == [[m.RowsMessage(Rows())]]


def test_the_backoffs_of_rows_that_were_only_in_flight_do_not_accumulate() -> None:
    alpha, beta = ready(*records(1, 10)), ready(*records(1, 10), node="beta")
    for minute in range(1, 9):
        in_flight = records(10 * minute + 1, 10)
        alpha.has(*in_flight)
        alpha.tick(60_000)
        assert only(alpha.hears("beta", cells(beta)), f.StreamRows)
        beta.has(*in_flight)
    assert len(alpha.core.anti_entropy._tried) < 30
