"""Tests a member's admission, quotas and liveness of guests.

tests/e2e/fleet/test_guest_routes.py tries every message.
"""

from dataclasses import replace
from random import Random

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.composites import INHERITED_MARK, Retirement
from protocol.gossip.members import GUEST_SILENT_MS
from protocol.guests.quotas import STAGED_MS
from protocol.values import NO_DIGEST, Batch, State
from tests.support.core.cores import NOW, Bench, holding, member, only, record, sent
from tests.support.core.guests import MB, SCOPE, scanned, sized, verdict, visit


def test_a_listed_host_that_has_never_started_does_not_block_guests() -> None:
    alpha = Bench().boot().connect("beta")
    assert alpha.core.members.row("zeta") is None
    assert not alpha.core.guests.refusal("gpu1", "aa")


def test_guests_are_admitted_only_under_a_free_name() -> None:
    alpha = Bench().boot().connect("beta")
    alpha.told("beta", member("spot"))
    visit(alpha, "gpu1")
    asked = [("gpu1", "aa"), ("gpu2", "bb"), ("gpu1", "bb"), ("zeta", "aa"), ("spot", "aa"), ("alpha", "aa")]
    assert [bool(alpha.core.guests.refusal(*each)) for each in asked] == [False, False, True, True, True, True]
    assert [hangup.peer for hangup in only(visit(alpha, "zeta"), f.Hangup)] == ["zeta"]
    assert not alpha.offer("zeta", sized(1, "zeta", 1))


def test_a_guest_that_vanishes_with_data_at_risk_counts_as_down() -> None:
    alpha = Bench().boot().connect("beta")
    members, before = alpha.core.members, alpha.core.members.down()
    for node, count in (("safe", 0), ("unsafe", 2)):
        alpha.told("beta", member(node, role="guest:aa", ephemeral=True, at_risk_count=count))
        members.guest_down(node)
    assert (members.has_left("safe"), members.has_left("unsafe"), members.down()) == (True, False, before + 1)


def test_the_guests_of_a_token_share_a_quota_that_counts_stored_and_offered_bytes() -> None:
    alpha, stored = Bench().boot().connect("beta"), sized(1, "gpu0", 6 * MB)
    alpha.told("beta", member("gpu0", role="guest:aa"), stored, sized(2, "beta", 50 * MB))
    visit(alpha, "gpu1")
    visit(alpha, "gpu2")
    visit(alpha, "other", replace(SCOPE, token_id="bb"))
    assert verdict(alpha, sized(3, "gpu1", 3 * MB)) == ""
    assert "quota" in verdict(alpha, sized(4, "gpu2", 3 * MB))
    assert verdict(alpha, sized(5, "other", 9 * MB)) == ""

    part = "spore-part/watch/run7/0123456789abcdef/00000001"
    inherited = replace(stored, name=part, origin="gpu2", meta=(INHERITED_MARK,))
    alpha.told("gpu2", inherited)
    assert alpha.catalog.record(inherited.key) == inherited

    alpha.done(e.SessionDown("gpu1", "it was killed"))
    assert "quota" in verdict(alpha, sized(4, "gpu2", 3 * MB))  # the abandoned upload is still in staging
    alpha.tick(STAGED_MS)
    assert verdict(alpha, sized(4, "gpu2", 3 * MB)) == ""

    alpha.catalog.apply([Batch(forget_records=(stored.key,))])
    alpha.core.ctx.catalog.forget()
    assert "quota" in verdict(alpha, sized(6, "gpu2", 5 * MB))  # the inherited part now pays for the bytes
    alpha.catalog.apply([Batch(forget_records=(inherited.key,))])
    alpha.tick(10_000)
    assert verdict(alpha, sized(6, "gpu2", 5 * MB)) == ""


def test_a_quota_is_counted_again_before_a_refusal_that_follows_the_deletion_of_a_save() -> None:
    alpha = Bench().boot().connect("beta")
    part = replace(sized(1, "gpu1", 9 * MB), name="spore-part/watch/run7/0123456789abcdef/00000000")
    alpha.told("beta", member("gpu1", role="guest:aa"), part)
    visit(alpha, "gpu1")
    assert "quota" in verdict(alpha, sized(2, "gpu1", 6 * MB))
    alpha.told("beta", record("spore/retired/watch/run7/0123456789abcdef", 0, "gpu1", meta=Retirement(1).meta()))
    alpha.tick(1)
    assert verdict(alpha, sized(2, "gpu1", 6 * MB)) == ""


def test_the_patterns_kept_from_an_earlier_token_count_against_the_quota() -> None:
    alpha = Bench().boot().connect("beta")
    alpha.told("beta", member("gpu1", role="guest:aa"), sized(1, "gpu1", 6 * MB))
    visit(alpha, "gpu2", replace(SCOPE, write=("*/elsewhere/*",)))
    visit(alpha, "gpu1")
    assert "quota" in verdict(alpha, sized(2, "gpu1", 6 * MB))


def test_the_guests_of_a_token_share_its_quota_whatever_patterns_they_have_kept() -> None:
    alpha = Bench().boot().connect("beta")
    visit(alpha, "gpu1")
    assert verdict(alpha, sized(1, "gpu1", 6 * MB)) == ""
    visit(alpha, "gpu2", replace(SCOPE, write=(*SCOPE.write, "*/elsewhere/*")))
    assert "quota" in verdict(alpha, sized(2, "gpu2", 6 * MB))


def test_a_small_scope_is_listed_in_one_round_trip_however_many_prefixes_it_has() -> None:
    names = ("model/1", "file/run7/2", "npz/run7/3")
    wanted = {record(name, number) for number, name in enumerate(names, 1)}
    alpha = Bench().has(*wanted).boot()
    visit(alpha, "gpu1")
    answer = scanned(alpha, alpha.hears("gpu1", m.ScopeWanted(first=True)))
    assert sent(answer, m.ScopePage) == [("gpu1", m.ScopePage(more=False))]
    assert {found for _, message in sent(answer, m.RowsMessage) for found in message.rows.records} == wanted


@pytest.mark.costly
def test_a_listing_comes_in_pages_that_the_guest_asks_for() -> None:
    models = [record(f"model/{number}", number) for number in range(1, 2_400)]
    secret = (record("npz/secret", 9_000), holding("beta", 9_000))
    alpha = Bench().has(*models, *secret, holding("beta", 1, present=False)).boot()
    visit(alpha, "gpu1")
    pages = [scanned(alpha, alpha.hears("gpu1", m.ScopeWanted(first=True)))]
    while sent(pages[-1], m.ScopePage) == [("gpu1", m.ScopePage(more=True))]:
        pages.append(scanned(alpha, alpha.hears("gpu1", m.ScopeWanted(first=False))))
    rows = [message.rows for page in pages for _, message in sent(page, m.RowsMessage)]
    assert len(pages) == 3
    assert {found for each in rows for found in each.records} == set(models)
    assert [found for each in rows for found in each.holdings] == [holding("beta", 1, present=False)]


def test_a_guest_is_alive_while_its_row_is_fresh_and_is_never_a_peer() -> None:
    alpha = Bench().boot().connect("beta")
    alpha.told("beta", member("gpu1", role="guest:aa"))
    members = alpha.core.members
    assert (members.is_alive("gpu1"), "gpu1" in members.peers, "gpu1" in members.alive) == (True, False, False)
    alpha.tick(GUEST_SILENT_MS)
    assert (members.is_alive("gpu1"), members.has_left("gpu1")) == (False, True)


def test_a_revocation_by_an_ephemeral_node_is_ignored_even_if_a_persistent_node_relays_it() -> None:
    alpha = Bench().boot().connect("beta").connect("spot", ephemeral=True)
    revocations = [record("spore/revoked/gamma", 0, origin, meta=(("since", 5),)) for origin in ("spot", "beta")]
    alpha.told("beta", *revocations)
    assert [found.origin for found in alpha.catalog.versions("spore/revoked/gamma")] == ["beta"]


@pytest.mark.costly
def test_odd_metadata_from_a_guest_raises_nothing_and_removes_no_version_of_a_member() -> None:
    random, theirs = Random(1), record("file/run7/a", 1)
    alpha = Bench().has(theirs, holding("beta", 1)).boot().connect("beta")
    visit(alpha, "gpu1", replace(SCOPE, quota_bytes=1 << 40))
    keys = "after below bytes copies ended inherited kept lineage mtime needs origin rank saved stamp through unseen"
    values = (
        0,
        1,
        (1 << 63) - 1,
        "",
        "²-³",
        "9" * 1_500 + "-1",
        "0-ffffffff",
        "0123456789abcdef/1",
        "/",
        theirs.digest.hex(),
    )
    stream = "watch/run7/0123456789abcdef"
    names = (theirs.name, "checkpoint/run7/step-1", f"spore-index/{stream}/00000001", f"spore/retired/{stream}")
    for number in range(300):
        meta = tuple(sorted((key, random.choice(values)) for key in random.sample(keys.split(), 4)))
        odd = replace(theirs, name=random.choice(names), hlc=(NOW << 16) + number + 1, origin="gpu1", meta=meta)
        if odd.name.startswith("spore/") or not number % 7:
            odd = replace(odd, digest=NO_DIGEST, size=0, state=random.choice((State.LIVE, State.DELETED)))
        alpha.told("gpu1", odd)
        if not number % 30:
            scanned(alpha, alpha.tick(5_000))
    assert len(alpha.catalog.versions(names[1])) > 1
    assert not any(version.deletes(theirs.digest) for version in alpha.catalog.versions(theirs.name))


def test_a_guest_knows_those_of_other_tokens_only_if_they_are_hosts_of_its_runs() -> None:
    def introduced() -> set[str]:
        rows = [message.rows for peer, message in sent(alpha.effects, m.RowsMessage) if peer == "gpu1"]
        alpha.effects.clear()
        return {row.node for each in rows for row in each.members if row.role == "guest:bb"}

    alpha = Bench().boot().connect("beta")
    runs = {"earlier": "run7", "later": "run7", "stranger": "run8"}
    guests = [member(node, role="guest:bb") for node in runs]
    seats = [record(f"spore/runs/watch/{run}/seat-{node}", 0, node) for node, run in runs.items()]
    alpha.told("beta", *guests, seats[0])
    visit(alpha, "gpu1", replace(SCOPE, read=("*/run8/*",)))
    scanned(alpha, alpha.done(e.Received("gpu1", m.ScopeWanted(first=True, follow=True))))
    assert introduced() == {"earlier"}
    alpha.told("beta", *seats[1:])
    assert introduced() == {"later"}
    alpha.told("beta", *(replace(row, seq=row.seq + 1) for row in guests))
    assert introduced() == {"earlier", "later"}
