"""An evacuation saves artifacts in the right order before its deadline, and reports exactly the rest."""

from random import Random

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Kind
from protocol.values import Rows
from tests.support.core.cores import Bench, only, record, sent
from tests.support.core.shutdowns import RATE, STEP_MS, World

PROMPT = {"beta": "prompt", "gamma": "prompt", "delta": "prompt"}
NPZ = Kind("npz", versions=1_000)
SMALL = (150, 2_000, 15_000, 60_000, 200_000)


def world(neighbours: dict[str, str] | None = None, **facts: object) -> World:
    return World(neighbours or PROMPT, **facts)  # type: ignore[arg-type]


def sizes(seed: int, total: int, of: tuple[int, ...] = ()) -> list[int]:
    """Return these sizes, or random ones from a few bytes to a quarter of the total."""
    random, left, drawn = Random(seed), total, []
    while left > 0:
        size = min(left, random.choice(of or (200, 5_000, 60_000, 400_000, total // 4)))
        drawn.append(size)
        left -= size
    return drawn


@pytest.mark.costly
@pytest.mark.parametrize("budget_ms", [4_000, 25_000])
@pytest.mark.parametrize("seed", range(4))
def test_a_backlog_that_fits_four_fifths_of_the_time_is_saved(seed: int, budget_ms: int) -> None:
    w = world()
    unreplicated = w.with_backlog(*sizes(seed, RATE * budget_ms * 8 // 10_000))
    w.connect().leave(budget_ms)
    assert w.lost(unreplicated) == []
    assert w.gone_at_ms <= budget_ms


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["dead", "stalled", "slow"])
@pytest.mark.parametrize("seed", range(3))
def test_a_failing_neighbour_costs_little_of_the_backlog(seed: int, fault: str) -> None:
    w = world({"beta": "prompt", "gamma": fault, "delta": "prompt", "epsilon": "prompt"})
    unreplicated = w.with_backlog(*sizes(seed, RATE * 3))
    w.connect().leave(8_000)
    assert w.lost(unreplicated) == []
    assert w.gone_at_ms <= 8_000


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(10))
def test_responsive_neighbours_are_not_abandoned_for_a_silent_one(seed: int) -> None:
    """Uploads do not share the uplink quite evenly: the older ones of both look slow."""
    w = world({"beta": "prompt", "gamma": "dead", "delta": "prompt"}, newest_share=0.7)
    unreplicated = w.with_backlog(*sizes(seed, RATE * 3, SMALL))
    w.connect().leave(6_000)
    assert w.lost(unreplicated) == []


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(4))
def test_no_upload_is_restarted_if_that_would_finish_later(seed: int) -> None:
    """The limit is three times the link's speed, so everything takes longer than expected."""
    w = world(limit=3 * RATE)
    unreplicated = w.with_backlog(*sizes(seed, RATE * 3, SMALL))
    w.connect().leave(6_000)
    assert w.lost(unreplicated) == []


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(2))
def test_no_neighbour_is_abandoned_if_all_are_late(seed: int) -> None:
    """A busy machine or a slow disk makes all peers seem late. The uplink must still be used."""
    w = world(answer_ms=2_300, sync_ms=3_000)
    unreplicated = w.with_backlog(*sizes(seed, RATE * 15))
    w.connect().leave(25_000)
    assert w.lost(unreplicated) == []
    assert w.sent_bytes >= 0.75 * RATE * 25


def test_a_node_exits_once_its_artifacts_are_durable_despite_other_commits() -> None:
    alpha = Bench().boot().connect("beta", "gamma")
    told = m.RowsMessage(Rows(records=(record("npz/training/theirs", 5),)))
    assert only(alpha.hears("beta", told), f.Commit) != []  # and its disk does not answer
    assert only(alpha.handle(e.Flush(0, alpha.now_ms + 60_000, leave=True)), f.Exit) != []


def test_a_put_that_the_deadline_catches_before_its_sync_is_listed_as_unsafe() -> None:
    alpha = Bench().boot().connect("beta", "gamma")
    (logged,) = only(alpha.handle(alpha.put("npz/training/late", 5)), f.Log)
    (end,) = only(alpha.handle(e.Flush(0, alpha.now_ms - 1, leave=True)), f.Exit)
    assert end.unsafe == (logged.entry.record,)
    assert (end.farewell.lost, [each.key for each in end.farewell.named]) == (1, [logged.entry.record.key])


@pytest.mark.costly
def test_with_too_little_time_the_report_names_exactly_the_lost_artifacts() -> None:
    w = world()
    unreplicated = w.with_backlog(*[300_000] * 40)
    w.connect().leave(4_000)
    lost = w.lost(unreplicated)
    assert 0 < len(lost) < 40 * 300_000 // RATE * 4
    assert w.exit is not None
    assert w.exit.farewell is not None
    report = w.exit.farewell
    assert {u.key for u in report.named if not u.copies} == {r.key for r in lost}
    assert (report.lost, report.lost_bytes) == (len(lost), sum(r.size for r in lost))
    assert all(u.why for u in report.named)
    assert {peer for peer, _ in w.farewells()} == set(PROMPT)
    assert {message for _, message in w.farewells()} == {report}
    assert sum(saved.artifacts for saved in report.saved) >= 40 - len(lost)


def test_the_report_names_a_wal_entry_whose_record_cannot_be_committed() -> None:
    """A start on a full disk. Found by `swarm --seed 1301`."""
    made = record("npz/training/w9", 5)
    alpha = Bench()
    alpha.handle(e.Boot((f.Entry(made, f.Inline(b"x")),), 0))
    alpha.fail()
    assert [pending.record for pending in alpha.core.backlog.own_open()] == [made]
    alpha.connect("beta")
    assert only(alpha.handle(e.Flush(0, alpha.now_ms + 1_000, leave=True)), f.Exit) == []
    alpha.now_ms += 1_000
    (end,) = only(alpha.handle(e.Timer("flush")), f.Exit)
    assert end.unsafe == (made,)
    assert end.farewell is not None
    assert (end.farewell.artifacts, end.farewell.lost, end.farewell.named[0].key) == (1, 1, made.key)


@pytest.mark.costly
def test_an_unconfirmed_upload_is_reported_with_its_receiver() -> None:
    w = world({"beta": "prompt", "gamma": "slow"})
    w.with_backlog(*[600_000] * 5)
    w.connect().leave(4_000)
    assert w.exit is not None
    assert w.exit.farewell is not None
    said = [unsafe.why for unsafe in w.exit.farewell.named]
    assert "it was sent to gamma, which has not confirmed it" in said


@pytest.mark.costly
def test_a_first_copy_is_sent_though_its_receipt_would_come_too_late() -> None:
    w = world({"beta": "prompt", "gamma": "prompt"}, sync_ms=250)
    unreplicated = w.with_backlog(*[20_000] * 20, *[850_000] * 4)
    w.connect().leave(4_000)
    assert w.lost(unreplicated) == []


@pytest.mark.costly
def test_the_uplink_is_used_to_the_end() -> None:
    w = world()
    w.with_backlog(*[300_000] * 40)
    w.connect().leave(4_000)
    assert w.sent_bytes >= 0.85 * RATE * 4


@pytest.mark.costly
def test_first_copies_of_all_come_before_second_ones() -> None:
    w = world()
    unreplicated = w.with_backlog(*[100_000] * 30)
    w.connect().leave(3_700)
    assert w.lost(unreplicated) == []
    assert w.exit is not None
    assert w.exit.unsafe  # the time is not enough for two of each


def test_with_enough_time_every_copy_is_made_and_the_node_exits_at_once() -> None:
    w = world()
    w.with_backlog(*[50_000] * 10)
    w.connect().leave(100_000)
    assert w.exit is not None
    assert w.exit.unsafe == ()
    assert w.gone_at_ms < 3_000
    assert w.sent_bytes == pytest.approx(2 * 500_000, rel=0.05)


@pytest.mark.costly
def test_two_copies_in_one_domain_are_followed_by_one_in_another() -> None:
    w = World({"beta": "prompt", "delta": "prompt", "gamma": "dead"})
    for name, domain in (("beta", "one"), ("delta", "one"), ("gamma", "two")):
        w.following(lambda name=name, domain=domain: w.alpha.connect(name, domain=domain))  # type: ignore[misc]
    unreplicated = w.with_backlog(*[50_000] * 4)
    w.noticed(60)
    for _ in range(200):
        w.step()
    assert all(record.digest in w.has["beta"] and record.digest in w.has["delta"] for record in unreplicated)
    assert w.alpha.core.backlog.own_open()  # gamma, the only one elsewhere, has not answered yet
    w.neighbours["gamma"] = "prompt"
    for _ in range(600):
        w.step()
    assert w.alpha.core.backlog.own_open() == []
    assert all(record.digest in w.has["gamma"] for record in unreplicated)


def test_high_priority_kinds_are_sent_first_and_then_the_smallest() -> None:
    kinds = (NPZ, Kind("model", versions=1_000, priority="high"))
    w = world({"beta": "prompt"}, kinds=kinds)
    large = w.with_backlog(900_000)
    small = w.with_backlog(10_000, 20_000)
    first = w.with_backlog(500_000, kind="model")
    w.noticed(60).connect()
    while w.lost(large):
        w.step()
    offers = [item.record for _, offer in sent(w.alpha.effects, m.Offer) for item in offer.parcels]
    assert offers == [*first, *small, *large]


@pytest.mark.costly
def test_a_transfer_that_cannot_finish_in_time_is_abandoned_for_those_that_can() -> None:
    w = world()
    (huge,) = w.with_backlog(100 * RATE)
    w.connect()
    for _ in range(50):
        w.step()
    assert [stream.records for stream in w.streams] != []
    small = w.with_backlog(*[200_000] * 8)
    w.leave(4_000)
    assert only(w.alpha.effects, f.Abandon) != []
    assert w.lost(small) == []
    assert w.lost([huge]) == [huge]


def test_an_artifact_that_cannot_fit_is_still_tried_when_nothing_else_is_left() -> None:
    """The estimate may be wrong: here the link is faster than the limit."""
    w = world(rate=10 * RATE, limit=RATE)
    unreplicated = w.with_backlog(6 * RATE)
    w.connect().leave(4_000)
    assert w.lost(unreplicated) == []


@pytest.mark.costly
def test_an_uplink_slower_than_its_limit_is_detected() -> None:
    w = world(rate=RATE // 4, limit=RATE * 100)
    unreplicated = w.with_backlog(*[20_000] * 40)
    w.connect().leave(6_000)
    assert w.lost(unreplicated) == []


def test_records_are_sent_before_any_data() -> None:
    w = world()
    unreplicated = w.with_backlog(*[300_000] * 5)
    w.connect()
    before = len(w.alpha.effects)
    w.alpha.done(e.Notice(w.alpha.now_ms + 4_000, "soon"))
    after = w.alpha.effects[before:]
    told = {r.key for _, rows in sent(after, m.RowsMessage) for r in rows.rows.records}
    assert told == {r.key for r in unreplicated}
    kinds = [type(s.message) for s in only(after, f.Send) if isinstance(s.message, m.RowsMessage | m.Offer)]
    assert m.Offer not in kinds[: kinds.index(m.RowsMessage)]


def test_persistent_peers_only_while_there_are_enough() -> None:
    w = World({"beta": "prompt", "gamma": "prompt", "delta": "prompt"})
    unreplicated = w.with_backlog(*[100_000] * 6)
    w.alpha.connect("beta", "gamma").connect("delta", ephemeral=True)
    w.leave(4_000)
    assert w.lost(unreplicated) == []
    assert w.has["delta"] == {}


@pytest.mark.costly
def test_ephemeral_peers_are_better_than_none() -> None:
    w = World({"beta": "prompt"})
    unreplicated = w.with_backlog(*[100_000] * 6)
    w.connect(ephemeral=True).leave(4_000)
    assert w.lost(unreplicated) == []


# --- first copies, on a link that is far slower than its limit ---


def run(w: World, seconds: float) -> World:
    for _ in range(int(seconds * 1000 / STEP_MS)):
        w.step()
    return w


@pytest.mark.costly
@pytest.mark.parametrize("limit", [None, 20 * RATE])
@pytest.mark.parametrize("leaves", [True, False])
def test_a_second_copy_that_already_runs_waits_for_the_first(limit: int | None, leaves: bool) -> None:
    w = world(limit=limit).connect()
    save = w.with_backlog(8 * RATE)
    assert len(run(w, 1).streams) == 2
    w.after(0, e.Flush(0, w.alpha.now_ms + 25_000, leave=leaves))
    assert run(w, 7.7).lost(save) == []
    assert run(w, 8.5).alpha.core.backlog.own_open() == []
    assert w.pause == f.PauseSends()


@pytest.mark.costly
def test_the_last_save_pauses_second_copies_downloads_and_backups() -> None:
    w = world(limit=20 * RATE).connect().noticed(15)
    (earlier,) = w.with_backlog(5 * RATE)
    assert run(w, 6).pause == f.PauseSends()
    last = w.with_backlog(8 * RATE)
    assert run(w, 1).pause.stops(("any", earlier.digest))
    assert run(w, 7.3).lost([earlier, *last]) == []


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["stalled", "slow"])
@pytest.mark.parametrize("leaves", [True, False])
def test_the_holder_of_a_large_first_copy_is_replaced(fault: str, leaves: bool) -> None:
    w = world(dict(PROMPT), limit=20 * RATE).connect()
    save = w.with_backlog(15 * RATE)
    w.after(0, e.Flush(0, w.alpha.now_ms + 25_000, leave=leaves))
    ((leader, _),) = run(w, 3).pause.routes
    w.neighbours[leader] = fault
    assert run(w, 20).lost(save) == []


@pytest.mark.costly
@pytest.mark.parametrize("leaves", [True, False])
def test_a_holder_that_is_only_a_little_too_slow_is_replaced(leaves: bool) -> None:
    w = world(dict(PROMPT), rate=5 * RATE, limit=None).connect()
    save = w.with_backlog(2_700_000)  # a slow holder needs 27 s
    w.after(0, e.Flush(0, w.alpha.now_ms + 25_000, leave=leaves))
    ((leader, _),) = w.pause.routes
    w.neighbours[leader] = "slow"
    assert run(w, 15).lost(save) == []


@pytest.mark.costly
def test_one_of_two_running_saves_survives_if_only_one_fits() -> None:
    w = world(limit=20 * RATE).connect()
    saves = w.with_backlog(15 * RATE, 16 * RATE)
    assert w.leave(20_000).lost(saves) == saves[1:]


def test_a_cancelled_notice_resumes_all_transfers() -> None:
    w = world().connect().noticed(60)
    w.with_backlog(8 * RATE)
    assert run(w, 1).pause.all_but
    w.after(0, e.Notice(0, ""))
    assert w.pause == f.PauseSends()


@pytest.mark.parametrize("has_notice", [True, False])
def test_a_game_does_not_wait_behind_large_files(has_notice: bool) -> None:
    w = world({"beta": "prompt"}).connect()
    large = w.with_backlog(*[8 * RATE] * 6)
    for made in large:
        w.alpha.core.outbound.offer_to("beta", [made])  # as `spore sync` does
    if has_notice:
        w.noticed(120)
    game = run(w, 1).with_backlog(20_000)
    assert run(w, 0.5).lost(game) == []


def test_an_upload_that_shares_a_slow_link_with_many_others_is_not_sent_again() -> None:
    w = world({"beta": "prompt"}).connect()
    w.with_backlog(4_000_000)
    w.alpha.now_ms += 800_000  # at 5 kB/s
    w.alpha.done(e.Timer("flush"))
    w.alpha.core.outbound.tick()
    assert [offer.transfer for offer in w.alpha.core.outbound.offers()] == [w.streams[0].transfer]


# --- notices ---


def test_a_node_with_a_notice_accepts_puts_but_no_replicas() -> None:
    w = world()
    w.connect()
    w.noticed(60)
    unreplicated = w.with_backlog(50_000)
    for _ in range(20):
        w.step()
    assert w.lost(unreplicated) == []
    assert w.exit is None
    assert not w.alpha.core.members.own.accepting
    assert [s.member.accepting for s in (w.alpha.core.hello(),)] == [False]


def test_a_cancelled_notice_leaves_no_trace() -> None:
    w = world()
    w.connect()
    w.noticed(60)
    w.alpha.done(e.Notice(0, "the provider has changed its mind"))
    w.alpha.done(e.DiskChanged(True, True, 1 << 40, 1 << 30))
    assert w.alpha.core.members.own.accepting
    made = w.with_backlog(50_000)
    for _ in range(20):
        w.step()
    assert w.lost(made) == []


def test_peers_are_not_served_while_the_uplink_is_needed() -> None:
    w = world()
    (made,) = w.with_backlog(50_000)
    w.connect()
    w.alpha.done(e.Notice(w.alpha.now_ms + 60_000, "soon"))
    assert sent(w.alpha.hears("beta", m.UploadRequest(5, (made.digest,))), m.Offer) == []


def test_the_remaining_nodes_log_a_farewell() -> None:
    beta = Bench("beta").boot().connect("alpha")
    own = record("npz/training/a", 5, origin="alpha")
    lost = m.Unsafe(own.key, own.digest, 500, 0, "the time was over before its turn came")
    out = beta.hears("alpha", m.Farewell(3, 900, (m.Saved("gamma", 2, 400),), 1, 500, 1, 500, (lost,)))
    reports = [(r.level, r.event) for r in only(out, f.Report)]
    assert reports == [("error", "farewell"), ("warning", "farewell")]
    assert "1 of them (500 bytes) are nowhere else" in only(out, f.Report)[0].message
    assert "is on this disk alone: the time was over" in only(out, f.Report)[1].message
