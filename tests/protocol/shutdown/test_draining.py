"""A drain replicates everything that depends on a node, and succeeds only after that."""

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.errors import Code
from protocol.fleet import Fleet, Host
from protocol.shutdown.drain import RECENT_MS
from protocol.values import Record
from tests.support.core.cores import Bench, holding, only, place, record, sent

NAME = "checkpoint/checkpoints/a"


def ready(*peers: str) -> Bench:
    return Bench().boot().connect(*(peers or ("beta", "gamma", "delta")))


def drain(alpha: Bench, copies: int = 0, seconds: int = 60) -> list[f.Effect]:
    """Start a drain and answer all its scans. Returns the effects."""
    return read(alpha, alpha.done(e.Drain(9, copies, alpha.now_ms + seconds * 1000)))


def read(alpha: Bench, effects: list[f.Effect]) -> list[f.Effect]:
    """Answer scans until no more are requested."""
    out = list(effects)
    pages = [scan for scan in only(effects, f.Scan) if scan.op < 0]
    while pages:
        scan = pages.pop()
        page, last = alpha.catalog.scan(scan.after, scan.limit)
        followed = alpha.done(e.Scanned(scan.op, page, last))
        pages += [scan for scan in only(followed, f.Scan) if scan.op < 0]
        out += followed
    return out


def tick(alpha: Bench, after_ms: int = 1_000) -> list[f.Effect]:
    return read(alpha, alpha.tick(after_ms))


def answers(effects: list[f.Effect]) -> list[tuple[int, str, bool]]:
    return [(answer.request, answer.error, answer.durable) for answer in only(effects, f.Answer)]


def offered(effects: list[f.Effect]) -> set[tuple[str, Record]]:
    return {(peer, item.record) for peer, offer in sent(effects, m.Offer) for item in offer.parcels}


def held(number: int, *nodes: str) -> tuple[Record, ...]:
    """Return an artifact of beta's with the holdings of these nodes."""
    return (record(NAME, number), *(holding(node, number) for node in nodes))  # type: ignore[return-value]


def test_a_node_on_which_nothing_depends_may_be_stopped_at_once() -> None:
    alpha = ready().has(*held(5, "beta", "gamma", "delta"))
    assert answers(drain(alpha)) == [(9, "", True)]


def test_versions_that_would_lack_copies_are_replicated_first() -> None:
    rows = held(5, "alpha", "beta", "gamma")
    alpha = ready().has(*rows, places=[place("checkpoints/a", 5)])
    out = drain(alpha)
    assert answers(out) == []
    assert offered(out) == {("delta", rows[0])}
    alpha.told("delta", holding("delta", 5))
    assert answers(tick(alpha)) == [(9, "", True)]


def test_a_drained_node_accepts_no_replicas() -> None:
    alpha = ready()
    drain(alpha)
    assert not alpha.core.members.own.accepting
    (answer,) = sent(alpha.offer("beta", record(NAME, 6)), m.Take)
    assert answer[1].refused == (m.LEAVING,)


def test_a_put_on_a_drained_node_is_accepted_replicated_and_waited_for() -> None:
    alpha = ready()
    assert answers(drain(alpha)) == [(9, "", True)]
    out = alpha.done(alpha.put(NAME, 5, request=3))
    assert answers(out) == [(3, "", False)]
    ((_, made), *others) = sorted(offered(out))
    assert len(others) == 1
    assert answers(drain(alpha)) == []
    alpha.receipt("beta", made)
    alpha.receipt("gamma", made)
    assert answers(tick(alpha)) == [(9, "", True)]


def test_a_put_during_the_scan_is_waited_for_once_it_is_no_longer_recent() -> None:
    """The scan had passed its name before it was written."""
    alpha = ready()
    first = alpha.accepted(f"{NAME}/2", 5)
    assert answers(drain(alpha)) == []
    missed = alpha.accepted(f"{NAME}/1", 6)
    alpha.now_ms += RECENT_MS
    for peer in ("beta", "gamma"):
        alpha.receipt(peer, first)
    assert answers(tick(alpha)) == []
    for peer in ("beta", "gamma"):
        alpha.receipt(peer, missed)
    assert answers(tick(alpha)) == [(9, "", True)]


def test_a_node_with_constant_writes_can_be_drained() -> None:
    alpha = ready()
    before = alpha.accepted(f"{NAME}/9999", 5)
    assert answers(drain(alpha)) == []
    for number in range(6, 20):
        now = alpha.accepted(f"{NAME}/{number:04}", number)
        for peer in ("beta", "gamma"):
            alpha.receipt(peer, before)
        before = now
        if said := answers(tick(alpha)):
            break
    assert said == [(9, "", True)]


def test_pending_artifacts_are_waited_for() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    assert answers(drain(alpha)) == []
    alpha.receipt("beta", made)
    assert answers(tick(alpha)) == []
    alpha.receipt("gamma", made)
    assert answers(tick(alpha)) == [(9, "", True)]


def test_a_put_before_the_request_is_waited_for_however_slow_the_disk_is() -> None:
    """No scan can see it yet."""
    alpha = ready()
    alpha.handle(alpha.put(NAME, 5))
    out = alpha.handle(e.Drain(9, 1, alpha.now_ms + 60_000))
    for _ in range(3):
        assert answers(out) == []
        out = [effect for scan in only(out, f.Scan) for effect in alpha.handle(e.Scanned(scan.op, (), True))]
    assert answers(read(alpha, alpha.settle())) == []
    alpha.receipt("beta", only(alpha.effects, f.Log)[-1].entry.record)
    assert answers(tick(alpha)) == [(9, "", True)]


def test_as_many_copies_as_asked_for_are_enough() -> None:
    """One other copy is enough for a short stop, so nothing needs to be sent."""
    alpha = ready().has(*held(5, "alpha", "beta", "gamma"), places=[place("checkpoints/a", 5)])
    out = drain(alpha, copies=1)
    assert (offered(out), answers(out)) == (set(), [(9, "", True)])


def test_a_copy_on_a_node_that_is_down_does_not_count() -> None:
    rows = held(5, "alpha", "gamma")
    alpha = ready().has(*rows, places=[place("checkpoints/a", 5)])
    alpha.loses("gamma")
    alpha.tick(61_000)
    assert answers(drain(alpha, copies=1)) == []


def test_at_the_deadline_the_drain_reports_the_obstacle_and_continues() -> None:
    alpha = ready("beta").has(*held(5, "alpha", "beta"), places=[place("checkpoints/a", 5)])
    assert answers(drain(alpha, seconds=5)) == []
    ((request, error, safe),) = answers(tick(alpha, 5_000))
    assert (request, safe) == (9, False)
    assert f"such as {NAME} (only 0 eligible stores of the 2 needed are reachable)" in error
    alpha.connect("gamma", "delta")
    alpha.told("gamma", holding("gamma", 5))
    alpha.told("delta", holding("delta", 5))
    assert any(report.event == "drained" for report in only(tick(alpha), f.Report))


def three(*away: str) -> Bench:
    """Return a fleet of three, in which alpha holds a replica of beta's artifact."""
    hosts = {name: Host(name, address=f"{name}:7946") for name in ("alpha", "beta", "gamma")}
    alpha = Bench(of=Fleet("test", hosts=hosts)).boot().connect(*({"beta", "gamma"} - {*away}))
    return alpha.has(*held(5, "alpha", "beta", "gamma"), places=[place("checkpoints/a", 5)])


def test_with_too_few_other_nodes_the_drain_fails_at_once_with_advice() -> None:
    alpha = three()
    ((request, error, safe),) = answers(drain(alpha))
    assert (request, safe) == (9, False)
    assert f"{NAME} needs 2 copies beside this node's and its origin's, and there are nodes for 1." in error
    assert "For a short stop: `spore drain --copies 1`." in error
    alpha.done(e.DiskChanged(True, True, 1 << 40, 1 << 30))
    assert alpha.core.members.own.accepting  # nothing was changed
    assert answers(drain(alpha, copies=1)) == [(9, "", True)]


@pytest.mark.parametrize("is_lost_first", [True, False])
def test_a_drain_does_not_wait_for_a_lost_rental(is_lost_first: bool) -> None:
    alpha = three().connect("rental", ephemeral=True)
    if not is_lost_first:
        assert answers(drain(alpha, seconds=600)) == []
    out = alpha.loses("rental")
    ((_, error, safe),) = answers(drain(alpha, seconds=600) if is_lost_first else out)
    assert (error.code, safe) == (Code.NOT_ENOUGH_NODES, False)
    alpha.done(e.DiskChanged(True, True, 1 << 40, 1 << 30))
    assert alpha.core.members.own.accepting


@pytest.mark.parametrize("has_left_before", [True, False])
def test_a_host_that_stops_during_a_drain_is_waited_for(has_left_before: bool) -> None:
    hosts = {name: Host(name, address=f"{name}:7946") for name in ("alpha", "beta", "gamma", "delta")}
    alpha = Bench(of=Fleet("test", hosts=hosts)).boot().connect("beta", "gamma", "delta")
    alpha.has(*held(5, "alpha", "beta", "gamma"), places=[place("checkpoints/a", 5)])
    if not has_left_before:
        drain(alpha)
    alpha.core.members.goodbye("delta")
    out = drain(alpha) if has_left_before else tick(alpha)
    assert bool(answers(out)) == has_left_before


def test_a_drain_that_cannot_succeed_moves_nothing_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.shutdown.drain.PAGE", 1)
    own = record("checkpoint/checkpoints/0", 6, "alpha")
    alpha = three().has(own, holding("alpha", 6), holding("beta", 6), places=[place("checkpoints/0", 6)])
    out = drain(alpha)
    ((_, error, _),) = answers(out)
    assert (error.code, offered(out)) == (Code.NOT_ENOUGH_NODES, set())


def test_one_of_two_nodes_may_stop_for_a_short_time() -> None:
    hosts = {name: Host(name, address=f"{name}:7946") for name in ("alpha", "beta")}
    alpha = Bench(of=Fleet("test", hosts=hosts)).boot().connect("beta")
    alpha.has(*held(5, "alpha", "beta"), places=[place("checkpoints/a", 5)])
    ((_, error, _),) = answers(drain(alpha))
    assert "and there are nodes for 0" in error
    assert answers(drain(alpha, copies=1)) == [(9, "", True)]
    alpha.loses("beta")
    assert not any(safe for _, _, safe in answers(drain(alpha, copies=1)))


def test_a_node_that_is_down_is_waited_for() -> None:
    alpha = ready("beta").has(*held(5, "alpha", "beta"), places=[place("checkpoints/a", 5)])
    assert answers(drain(alpha)) == []
    alpha = three("gamma")
    assert answers(drain(alpha, copies=1)) == [(9, "", True)]


def test_shared_root_peers_keep_the_stores_copies() -> None:
    alpha = ready("gamma").connect("zeta", store=Bench().store)
    alpha.has(*held(5, "alpha", "gamma"), places=[place("checkpoints/a", 5)])
    alpha.told("zeta", holding("zeta", 5, store=alpha.store))
    out = drain(alpha)
    assert (offered(out), answers(out)) == (set(), [(9, "", True)])


def test_after_undo_the_node_accepts_replicas_and_counts_its_own_copies() -> None:
    alpha = ready("beta").has(*held(5, "alpha", "gamma"), places=[place("checkpoints/a", 5)])
    drain(alpha)
    assert answers(alpha.done(e.Drain(10, 0, 0, undo=True)))[-1][:2] == (10, "")
    alpha.done(e.DiskChanged(True, True, 1 << 40, 1 << 30))
    assert alpha.core.members.own.accepting
    assert alpha.accepted("checkpoint/checkpoints/b", 6)


def test_a_disk_measurement_does_not_make_a_drained_node_accept() -> None:
    alpha = ready()
    drain(alpha)
    alpha.done(e.DiskChanged(True, True, 1 << 40, 1 << 30))
    assert not alpha.core.members.own.accepting


@pytest.mark.costly
def test_one_page_is_enqueued_at_a_time_and_the_last_pass_finds_nothing() -> None:
    alpha = ready()
    rows = [record(f"checkpoint/checkpoints/{number:04}", number) for number in range(1, 1_203)]
    alpha.has(*rows, *(holding(node, r) for r in range(1, 1_203) for node in ("alpha", "beta", "gamma")))
    drain(alpha)
    assert len(alpha.core.drain._short) == 500
    for first in (1, 501, 1_001):
        alpha.told("delta", *(holding("delta", n) for n in range(first, min(first + 500, 1_203))))
        out = tick(alpha)
    assert answers(out) == [(9, "", True)]


def test_a_drain_for_one_copy_accepts_the_usual_copies_on_ephemeral_nodes() -> None:
    """The backlog sends no further copy of such a version, so the drain would wait until its deadline."""
    names = ("alpha", "beta", "gamma", "delta")
    hosts = {name: Host(name, address=f"{name}:7946", ephemeral=name in names[2:]) for name in names}
    alpha = Bench(of=Fleet("test", hosts=hosts)).boot().connect("beta").connect("gamma", "delta", ephemeral=True)
    holdings = [holding(node, 5) for node in ("alpha", "gamma", "delta")]
    alpha.has(record(NAME, 5, "alpha"), *holdings, places=[place("checkpoints/a", 5)])
    out = drain(alpha, copies=1) + tick(alpha)
    assert not offered(out)
    assert answers(out) == [(9, "", True)]
