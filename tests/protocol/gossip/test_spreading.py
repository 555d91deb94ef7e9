"""Gossip and sessions: which rows the core sends and accepts, and which peers it dials."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.clock import COUNTER_BITS, FUTURE_MS_MAX
from protocol.fleet import Host, Routing
from protocol.gossip.batching import Batches
from protocol.gossip.own_row import ADVERTISE_DELAY_MS, BUSY_DELAY_MS, UNSENT_BYTES_MAX
from protocol.gossip.peers import DIAL_MS_MAX
from protocol.gossip.rumors import PAGE_ROWS
from protocol.values import NO_DIGEST, Batch, Member, Rows, State
from tests.support.core.cores import (
    NAMES,
    NOW,
    Bench,
    commits,
    digest,
    fleet,
    hello,
    holding,
    member,
    only,
    place,
    record,
    sent,
    store_of,
)

STAMP = NOW << COUNTER_BITS
NAME = "checkpoint/checkpoints/a"


def ready(*peers: str, **facts: Any) -> Bench:
    return Bench(**facts).boot().connect(*(peers or ("beta", "gamma")))


# --- received rows ---


def test_rows_from_a_peer_are_committed_and_not_forwarded_in_a_small_fleet() -> None:
    """Their author reaches every node, and anti-entropy covers any that it missed."""
    alpha = ready()
    rows = Rows((record(NAME, 5),), (holding("beta", 5),))
    assert commits(alpha.hears("beta", m.RowsMessage(rows))) == [Batch(rows)]
    assert sent(alpha.settle(), m.RowsMessage) == []


@pytest.mark.parametrize(
    ("name", "taken"),
    [("model/models/best.pth", False), ("game/beta/games/a.db", True), ("game/gamma/games/a.db", False)],
)
def test_an_ephemeral_hosts_tombstones_apply_only_in_its_own_namespace(name: str, taken: bool) -> None:
    alpha = ready(of=fleet(Host("beta", address="beta:7946", ephemeral=True)))
    gone = replace(record(name, 5), state=State.DELETED, digest=NO_DIGEST, size=0)
    out = alpha.told("beta", gone)
    assert alpha.catalog.versions(name) == ((gone,) if taken else ())
    assert [report.event for report in only(out, f.Report)] == ([] if taken else ["delete_refused"])


@pytest.mark.parametrize(
    ("origin", "sender", "taken"),
    [
        ("retired", "gamma", True),
        ("retired", "beta", True),
        ("unknown", "gamma", True),  # its row has not arrived yet
        ("beta", "gamma", True),  # it was persistent when gamma accepted the tombstone
        ("beta", "beta", False),
        ("rental", "beta", False),
        ("unknown", "beta", False),
    ],
)
def test_a_deletion_outlasts_its_origins_time_as_a_persistent_host(origin: str, sender: str, taken: bool) -> None:
    alpha = ready(of=fleet(Host("beta", address="beta:7946", ephemeral=True)))
    live = record(NAME, 5, "gamma", NOW - 1_000)
    alpha.told("gamma", live, member("retired"), member("rental", ephemeral=True))
    gone = replace(record(NAME, 5, origin), state=State.DELETED, digest=NO_DIGEST, size=0)
    alpha.told(sender, gone)
    assert alpha.catalog.versions(NAME)[0] == (gone if taken else live)


def test_a_peer_that_sends_an_outdated_row_gets_the_newer_one() -> None:
    alpha = ready()
    gone = replace(record(NAME, 5), state=State.DELETED)
    alpha.told("beta", gone, holding("gamma", 5, seq=STAMP + 2, present=False), replace(member("gamma"), seq=STAMP + 2))
    out = alpha.told("gamma", record(NAME, 5), holding("gamma", 5, seq=STAMP + 1), member("gamma"))
    better = Rows(
        (gone,), (holding("gamma", 5, seq=STAMP + 2, present=False),), (replace(member("gamma"), seq=STAMP + 2),)
    )
    assert out == [f.Send("gamma", m.RowsMessage(better))]


def test_a_known_row_is_not_committed_again() -> None:
    alpha = ready()
    rows = (record(NAME, 5), holding("beta", 5), member("zeta"))
    alpha.told("beta", *rows)
    assert alpha.told("gamma", *rows) == []


def test_an_uncommitted_row_is_not_committed_twice() -> None:
    alpha = ready()
    message = m.RowsMessage(Rows((record(NAME, 5),), (holding("beta", 5),)))
    assert len(commits(alpha.hears("beta", message))) == 1
    assert alpha.hears("gamma", message) == []


def test_only_the_new_rows_of_a_message_are_committed() -> None:
    alpha = ready()
    alpha.told("beta", record(NAME, 5))
    fresh = record(NAME, 6, at_ms=NOW + 1)
    assert commits(alpha.told("beta", record(NAME, 5), fresh)) == [Batch(Rows((fresh,)))]


@pytest.mark.parametrize(
    "said", [partial(holding, "beta", 5), lambda seq: replace(member("zeta"), seq=seq)], ids=["holding", "member"]
)
def test_a_holding_is_replaced_only_by_a_later_one_of_its_author(said: Callable[..., Any]) -> None:
    alpha = ready()
    alpha.told("beta", said(seq=STAMP))
    earlier, later = said(seq=STAMP - 1), said(seq=STAMP + 1)
    assert commits(alpha.told("gamma", earlier)) == []
    assert len(commits(alpha.told("gamma", later))) == 1


@pytest.mark.costly
def test_a_record_from_the_far_future_is_accepted_without_moving_the_clock() -> None:
    alpha = ready()
    ahead = record(NAME, 5, at_ms=NOW + FUTURE_MS_MAX + 1)
    alpha.told("beta", ahead)
    assert alpha.core.ctx.current(NAME) == ahead
    assert alpha.accepted("checkpoint/other", 6).hlc < STAMP + 1_000


def test_a_record_of_the_near_future_moves_the_clock() -> None:
    alpha = ready()
    ahead = record(NAME, 5, at_ms=NOW + FUTURE_MS_MAX)
    alpha.told("beta", ahead)
    assert alpha.accepted("checkpoint/other", 6).hlc > ahead.hlc


def test_a_message_from_a_peer_without_a_session_is_ignored() -> None:
    alpha = ready("beta")
    for message in (
        m.RowsMessage(Rows((record(NAME, 5),))),
        m.Offer(1, ()),
        m.UploadRequest(1, (digest(5),)),
        m.CellsWanted(64),
    ):
        assert alpha.hears("zeta", message) == []


def test_a_second_hello_is_ignored() -> None:
    alpha = ready("beta")
    assert alpha.hears("beta", hello("beta", (7, 7))) == []


# --- rows about this node ---


def test_a_holding_about_us_that_we_never_created_is_corrected() -> None:
    alpha = ready()
    out = alpha.told("beta", holding("alpha", 5, seq=STAMP + 99))
    (batch,) = commits(out)
    (correction,) = batch.rows.holdings
    assert (correction.key, correction.present) == (holding("alpha", 5).key, False)
    assert correction.seq > STAMP + 99
    assert sent(out, m.RowsMessage) == [(peer, m.RowsMessage(batch.rows)) for peer in ("beta", "gamma")]


def test_a_holding_from_an_earlier_run_is_repeated_if_we_still_have_the_data() -> None:
    """The manifest was lost and rebuilt; the files are there."""
    alpha = ready().has(record(NAME, 5), places=[place("checkpoints/a", 5)])
    (batch,) = commits(alpha.told("beta", holding("alpha", 5, seq=STAMP + 99)))
    assert [(h.present, h.seq > STAMP + 99) for h in batch.rows.holdings] == [(True, True)]


def test_an_excluded_node_repeats_its_forgotten_holding_but_announces_no_new_one() -> None:
    for present in (False, True):
        alpha = Bench(of=fleet(Host("alpha", excluded=True))).boot().connect("beta")
        alpha.has(record(NAME, 5), places=[place("checkpoints/a", 5)])
        alpha.told("beta", holding("alpha", 5, seq=STAMP + 99)._replace(present=present))
        assert alpha.core.ctx.states(digest(5)) == present


def test_correcting_an_earlier_holding_does_not_retract_an_uncommitted_one() -> None:
    """This happens during the rescan after a lost manifest, while peers stream our old rows."""
    for said in (STAMP - 99, STAMP + 99_999):
        alpha = ready()
        alpha.handle(alpha.put(NAME, 5))
        alpha.hears("beta", m.RowsMessage(Rows(holdings=(holding("alpha", 5, seq=said),))))
        alpha.settle()
        assert alpha.core.ctx.holds(digest(5))


def test_an_old_holding_of_ours_changes_nothing() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    out = alpha.told("beta", holding("alpha", 5, seq=1))
    assert commits(out) == []
    assert [message.rows.holdings for _, message in sent(out, m.RowsMessage)] == [alpha.catalog.holdings(digest(5))]


def test_a_holding_about_a_former_store_of_ours_is_retracted() -> None:
    """Our root was replaced, so the old root's files are gone."""
    alpha = ready().has(record(NAME, 5), places=[place("checkpoints/a", 5)])
    old = holding("alpha", 5, store=store_of("old"))
    (batch,) = commits(alpha.told("beta", old))
    assert [(h.store, h.present) for h in batch.rows.holdings] == [(store_of("old"), False)]


def test_our_own_member_row_is_never_accepted_from_a_peer() -> None:
    alpha = ready()
    assert alpha.told("beta", replace(member("alpha"), seq=STAMP + 99, accepting=False)) == []
    alpha.done(e.DiskChanged(False, True, 1 << 40, 1 << 39))
    assert alpha.core.members.own.seq > STAMP + 99  # otherwise peers would ignore it


# --- sessions ---


def test_our_hello_has_our_identity_and_checksum() -> None:
    alpha = ready()
    hello = alpha.core.hello()
    assert (hello.cluster, hello.member.node, hello.boot) == ("test", "alpha", 1)
    assert hello.fold == alpha.catalog.sketch().fold()


def test_a_node_outside_the_hosts_file_is_introduced_to_the_others() -> None:
    alpha = ready("beta")
    stranger = member("vast-1", ephemeral=True)
    out = alpha.done(e.SessionUp("vast-1", replace(hello("vast-1", alpha.catalog.sketch().fold()), member=stranger)))
    assert sent(out, m.RowsMessage) == [("beta", m.RowsMessage(Rows(members=(stranger,))))]
    known = alpha.done(e.SessionUp("gamma", hello("gamma", alpha.catalog.sketch().fold())))
    assert sent(known, m.RowsMessage) == []


@pytest.mark.costly
def test_rows_are_sent_in_pages_of_bounded_size() -> None:
    alpha = ready("beta")
    for number in range(PAGE_ROWS + 1):
        alpha.handle(alpha.put(f"checkpoint/{number}", number + 10))
    pages = [message.rows for _, message in sent(alpha.settle(), m.RowsMessage)]
    sizes = [len(rows.records) + len(rows.holdings) + len(rows.members) for rows in pages]
    assert max(sizes) <= PAGE_ROWS
    assert sum(len(rows.records) for rows in pages) == PAGE_ROWS + 1


def test_a_revoked_node_is_disconnected() -> None:
    alpha = ready()
    out = alpha.told("gamma", record("spore/revoked/beta", 0, origin="gamma"))
    assert f.Hangup("beta", "its certificate is revoked") in out
    assert [report.event for report in only(out, f.Report)] == ["revoked"]


# --- dialling ---


def dials(effects: list[f.Effect]) -> list[str]:
    return [dial.peer for dial in only(effects, f.Dial)]


def test_every_listed_host_that_has_an_address_is_dialled() -> None:
    alpha = Bench(of=fleet(Host("zeta"))).boot()
    assert dials(alpha.tick()) == ["beta", "delta", "epsilon", "gamma"]
    assert dials(alpha.tick()) == []  # their outcome is not known yet


@pytest.mark.costly
def test_a_silent_host_is_dialled_forever_with_backoff() -> None:
    alpha = Bench().boot()
    dialled_ms = []
    for _ in range(600):
        if "beta" in dials(alpha.tick()):
            dialled_ms.append(alpha.now_ms)
            alpha.handle(e.DialFailed("beta", "it does not answer"))
    waits = [later - earlier for earlier, later in pairwise(dialled_ms)]
    assert dialled_ms[-1] > alpha.now_ms - 2 * DIAL_MS_MAX
    assert max(waits) <= DIAL_MS_MAX + 1_000
    assert waits[0] <= 2_000
    assert len(dialled_ms) < 240


def test_a_peer_whose_session_ends_is_dialled_at_once() -> None:
    alpha = ready(*NAMES[1:])
    assert dials(alpha.done(e.SessionDown("beta", "it was killed"))) == ["beta"]


def test_a_disconnected_peer_stays_alive_until_no_node_reaches_it() -> None:
    alpha = ready(*NAMES[1:])
    alpha.done(e.SessionDown("beta", "the network hiccuped"))
    alpha.tick()
    assert alpha.core.members.is_alive("beta")
    alpha.loses("gamma")
    assert alpha.core.members.is_alive("beta")
    assert not alpha.core.members.is_alive("gamma")


def test_a_peer_that_said_goodbye_is_still_dialled() -> None:
    alpha = ready(*NAMES[1:])
    out = alpha.done(e.Received("beta", m.Goodbye("")))
    assert {report.level for report in only(out, f.Report)} == {"info"}
    assert not alpha.core.members.is_alive("beta")
    assert dials(alpha.tick()) == ["beta"]


def test_a_node_heard_of_from_others_is_dialled() -> None:
    alpha = ready(*NAMES[1:])
    alpha.told("beta", member("vast-1", address="10.0.0.9:7946"))
    assert only(alpha.tick(), f.Dial) == [f.Dial("vast-1", "10.0.0.9:7946")]


def test_members_known_from_an_earlier_run_are_dialled() -> None:
    alpha = Bench().has(member("vast-1", address="10.0.0.9:7946")).boot()
    assert "vast-1" in dials(alpha.tick())


def test_nobody_dials_itself() -> None:
    alpha = ready()
    alpha.told("beta", member("alpha"))
    assert "alpha" not in [dial.peer for _ in range(9) for dial in only(alpha.tick(10_000), f.Dial)]


def test_members_beyond_the_bound_are_ignored_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.gossip.peers.MEMBERS_MAX", 10)
    alpha = ready()
    out = alpha.told("beta", *(member(f"vast-{number}") for number in range(20)))
    assert len(alpha.core.members.peers) == 10
    assert {report.event for report in only(out, f.Report)} == {"members_full"}


# --- our own row ---


def members_told(effects: list[f.Effect]) -> list[Member]:
    return [row for _, message in sent(effects, m.RowsMessage) for row in message.rows.members]


def test_a_change_that_affects_placement_is_advertised_at_once() -> None:
    alpha = ready("beta")
    (row,) = members_told(alpha.done(e.DiskChanged(False, True, 1 << 40, 1 << 39)))
    assert (row.node, row.accepting) == ("alpha", False)


def test_frequently_changing_fields_are_advertised_periodically() -> None:
    alpha = ready("beta")
    alpha.tick(ADVERTISE_DELAY_MS)
    told = []
    for step in range(20):
        told += members_told(alpha.done(e.DiskChanged(True, True, 1 << 40, (1 << 39) + (step << 35))))
        told += members_told(alpha.tick(ADVERTISE_DELAY_MS // 10))
    assert 1 <= len(told) <= 2


def test_a_small_change_in_disk_usage_is_not_advertised() -> None:
    alpha = ready("beta")
    alpha.done(e.DiskChanged(True, True, 1 << 40, 1 << 39))
    alpha.tick(ADVERTISE_DELAY_MS)
    alpha.tick(ADVERTISE_DELAY_MS)
    told = []
    for step in range(1, 10):
        told += members_told(alpha.done(e.DiskChanged(True, True, 1 << 40, (1 << 39) + (step << 30))))
        told += members_told(alpha.tick(ADVERTISE_DELAY_MS))
    assert told == []


def test_a_backlog_that_clears_at_once_is_never_advertised() -> None:
    alpha = ready("beta", "gamma")
    alpha.tick(ADVERTISE_DELAY_MS)
    alpha.tick(ADVERTISE_DELAY_MS)
    told = []
    for number in range(10):
        made = alpha.accepted(f"{NAME}-{number}", 5)
        told += members_told(alpha.tick(ADVERTISE_DELAY_MS // 2))
        alpha.receipt("beta", made)
        alpha.receipt("gamma", made)
        told += members_told(alpha.tick(ADVERTISE_DELAY_MS // 2))
    assert told == []


def test_our_member_row_is_advertised_again_after_its_commit_fails() -> None:
    alpha = ready("beta")
    alpha.tick(ADVERTISE_DELAY_MS)
    alpha.handle(e.DiskChanged(True, True, 1 << 40, 2 << 35))
    alpha.tick(1)
    alpha.now_ms += ADVERTISE_DELAY_MS
    alpha.handle(e.Timer("tick"))
    alpha.fail()
    alpha.tick(1)
    again = alpha.tick(ADVERTISE_DELAY_MS)
    assert [x.used_bytes for _, told in sent(again, m.RowsMessage) for x in told.rows.members] == [2 << 35]


def test_the_data_at_risk_is_advertised() -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    alpha.tick(1)
    (row,) = members_told(alpha.tick(ADVERTISE_DELAY_MS))
    assert (row.at_risk_count, row.at_risk_bytes) == (1, made.size)


def test_a_backlog_in_a_busy_fleet_is_advertised_when_it_begins_or_multiplies(monkeypatch) -> None:
    monkeypatch.setattr(Batches, "is_active", True)
    alpha = ready("beta")
    told = []
    for number in range(6):
        alpha.accepted(f"{NAME}-{number}", 20 - number)
        told += members_told(alpha.tick(1) + alpha.tick(ADVERTISE_DELAY_MS))
    assert [row.at_risk_count for row in told] == [1, 5]
    assert [row.at_risk_count for row in members_told(alpha.tick(BUSY_DELAY_MS))] == [6]


def test_the_end_of_a_large_backlog_is_advertised_soon_in_a_busy_fleet(monkeypatch) -> None:
    monkeypatch.setattr(Batches, "is_active", True)
    alpha = ready()
    made = alpha.accepted(NAME, UNSENT_BYTES_MAX)
    alpha.tick(1)
    alpha.tick(ADVERTISE_DELAY_MS)
    alpha.receipt("beta", made)
    alpha.receipt("gamma", made)
    assert {row.at_risk_count for row in members_told(alpha.tick(1) + alpha.tick(ADVERTISE_DELAY_MS))} == {0}


def test_a_hello_has_the_figures_advertised_under_its_sequence_number() -> None:
    """Otherwise a new peer would have a different row under the same number, which no comparison could detect."""
    alpha = ready("beta")
    alpha.tick(ADVERTISE_DELAY_MS)
    told = alpha.core.members.hello(1).member
    alpha.accepted(NAME, 5)
    alpha.tick(1)
    assert alpha.core.members.hello(1).member == told
    (row,) = members_told(alpha.tick(ADVERTISE_DELAY_MS))
    assert alpha.core.members.hello(1).member == row != told


def test_a_new_hosts_file_changes_our_row_and_the_push_targets() -> None:
    alpha = ready("beta", "gamma")
    made = alpha.accepted(NAME, 5)
    alpha.receipt("beta", made)
    assert alpha.core.backlog.open
    out = alpha.done(e.FleetChanged(fleet(routing=Routing(min_copies=1))))
    assert alpha.core.backlog.open == {}
    assert f.Release((made,)) in out
    row, _ = members_told(out)
    assert row.policy_hash == alpha.core.ctx.fleet.hash[:16]


def test_a_full_node_is_no_target_from_the_moment_it_says_so() -> None:
    alpha = ready("beta", "gamma", "delta")
    for full in ("beta", "gamma"):
        alpha.told(full, replace(member(full), seq=STAMP + 1, accepting=False))
    alpha.accepted(NAME, 5)
    assert [peer for peer, _ in sent(alpha.effects, m.Offer)] == ["delta"]
