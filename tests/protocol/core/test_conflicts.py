"""What several nodes write under one name: the last version of each stays until that node replaces it."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.clock import SCANNED_MAX
from protocol.fleet import Host, Kind
from protocol.names import check_name, name_apart, publishable
from protocol.replication.conflicts import WRITER_MS, set_apart
from protocol.values import DELETED_BYTES, DELETED_ORIGIN, DELETED_STAMP, NO_DIGEST, Record, State
from tests.support.cores import NOW, Bench, digest, fleet, holding, member, only, place, private, record, store_of

KINDS = (Kind("one", versions=1), Kind("three", versions=3), Kind("run", versions=1, handover=True))
NAME, PATH = "one/x.pth", "x.pth"
HOLDERS = ("beta", "gamma", "delta")


def ready(*hosts: Host, **facts: Any) -> Bench:
    return Bench(of=fleet(*hosts, kinds=KINDS, **facts)).boot().connect("beta", "gamma", "delta")


def told_by_beta(alpha: Bench, name: str = NAME, number: int = 5, at_ms: int = NOW) -> Record:
    """A version of beta's that is durable."""
    theirs = record(name, number, "beta", at_ms=at_ms)
    alpha.told("beta", theirs, *(holding(node, number) for node in HOLDERS))
    return theirs


def durable(alpha: Bench, made: Record) -> None:
    for peer in HOLDERS:
        alpha.receipt(peer, made)
    for _ in range(3):
        alpha.tick()


def deleted_by(node: str, name: str, what: Record, at_ms: int) -> Record:
    """The delete of a name whose newest version, as far as this node knew, was that one."""
    meta = ((DELETED_BYTES, what.digest.hex()), (DELETED_ORIGIN, what.origin), (DELETED_STAMP, what.hlc))
    return Record(name, at_ms << 16, node, NO_DIGEST, NO_DIGEST, 0, state=State.DELETED, meta=meta)


def names(alpha: Bench, *prefixes: str) -> list[tuple[str, str]]:
    """What is known of these names: each with who wrote its newest version."""
    tables = alpha.catalog.tables.names
    found = [alpha.catalog.versions(name)[0] for name in sorted(tables) if name.startswith(prefixes)]
    return [(version.name, version.origin) for version in found if version.state is State.LIVE]


def test_whoever_saves_a_name_that_another_saved_last_keeps_that_version_in_the_same_commit_before_its_own() -> None:
    alpha = ready()
    theirs = told_by_beta(alpha)
    (commit,) = only(alpha.handle(alpha.put(NAME, 6)), f.Commit)
    conflict_copy, own = commit.batch.rows.records
    assert (conflict_copy.name, own.name) == ("one/x.pth~beta", NAME)
    assert replace(conflict_copy, name=NAME, meta=()) == theirs
    assert conflict_copy.conflict_of == NAME


def test_both_outlast_everything_that_either_saves_later() -> None:
    alpha = ready()
    theirs = told_by_beta(alpha)
    for number in (6, 7, 8):
        durable(alpha, alpha.accepted(NAME, number))
    assert names(alpha, NAME) == [(NAME, "alpha"), (f"{NAME}~beta", "beta")]
    assert alpha.catalog.sharers(theirs.digest) == (set_apart(theirs, "beta"),)
    newer = told_by_beta(alpha, number=9, at_ms=alpha.now_ms + 1)
    alpha.tick()
    assert names(alpha, NAME) == [(NAME, "beta"), (f"{NAME}~alpha", "alpha"), (f"{NAME}~beta", "beta")]
    assert newer.key == alpha.catalog.versions(NAME)[0].key


def test_one_writer_replaces_its_own_versions_and_nothing_stays() -> None:
    alpha = ready()
    for number in (5, 6, 7):
        durable(alpha, alpha.accepted(NAME, number))
    assert names(alpha, NAME) == [(NAME, "alpha")]


@pytest.mark.parametrize(("mounted", "kept"), [(True, []), (False, [(f"{NAME}~beta", "beta")])])
def test_members_of_an_nfs_group_are_one_writer_while_they_share_a_store(
    mounted: bool, kept: list[tuple[str, str]]
) -> None:
    group = [Host(node, address=f"{node}:7946", nfs_group="alpha") for node in ("alpha", "beta")]
    alpha = Bench(of=fleet(*group, kinds=KINDS)).boot()
    alpha.connect("beta", store=store_of("alpha" if mounted else "beta")).connect("gamma", "delta")
    told_by_beta(alpha)
    durable(alpha, alpha.accepted(NAME, 6))
    assert names(alpha, NAME) == [(NAME, "alpha"), *kept]


def test_a_kind_that_is_handed_over_has_one_newest_version() -> None:
    alpha = ready()
    told_by_beta(alpha, "run/last")
    durable(alpha, alpha.accepted("run/last", 6))
    assert names(alpha, "run/") == [("run/last", "alpha")]


def test_the_same_bytes_need_no_second_name() -> None:
    alpha = ready()
    told_by_beta(alpha)
    alpha.handle(e.Cancel(0))
    (commit, *_) = only(alpha.handle(alpha.put(NAME, 5, meta=(("copies", 3),))), f.Commit)
    assert [version.name for version in commit.batch.rows.records] == [NAME]


def test_after_a_partition_the_outranked_writer_names_its_version_and_nobody_drops_it_before() -> None:
    alpha = ready()
    ours = alpha.accepted(NAME, 6)
    durable(alpha, ours)
    told_by_beta(alpha, at_ms=alpha.now_ms + 5)
    assert NAME in [version.name for version in alpha.catalog.sharers(ours.digest)]
    alpha.tick()
    assert names(alpha, NAME) == [(NAME, "beta"), (f"{NAME}~alpha", "alpha")]


@pytest.mark.parametrize("holds", [True, False])
def test_where_the_writer_says_nothing_whoever_holds_the_bytes_names_them_after_a_while(holds: bool) -> None:
    """The writer is gone, or runs a release that knows of no siblings."""
    alpha = Bench(of=fleet(kinds=KINDS))
    if holds:
        alpha.has(holding("alpha", 5), places=[place(PATH, 5)])
    alpha.boot().connect(*HOLDERS)
    older = told_by_beta(alpha, number=5)
    newer = record(NAME, 6, "gamma", at_ms=NOW + 5)
    alpha.told("gamma", newer, *(holding(node, 6) for node in HOLDERS))
    alpha.tick()
    assert names(alpha, NAME) == [(NAME, "gamma")]
    alpha.tick(WRITER_MS)
    alpha.tick()
    assert older in alpha.catalog.versions(NAME) or holds
    assert names(alpha, f"{NAME}~") == [(f"{NAME}~beta", "beta")] * holds


def test_anybody_names_what_only_a_machine_that_is_away_has() -> None:
    """Else released agents, which go by the count alone, would have other rows than ours for as long."""
    alpha = ready()
    alpha.told("beta", record(NAME, 5, "omega"), holding("omega", 5))
    newer = record(NAME, 6, "gamma", at_ms=NOW + 5)
    alpha.told("gamma", newer, *(holding(node, 6) for node in HOLDERS))
    alpha.tick()
    assert names(alpha, f"{NAME}~") == []
    alpha.tick(WRITER_MS)
    alpha.tick()
    assert names(alpha, f"{NAME}~") == [(f"{NAME}~omega", "omega")]
    assert alpha.catalog.versions(NAME) == (newer,)


def test_a_file_found_without_history_beside_newer_versions_is_its_writers_last_one() -> None:
    alpha = ready()
    told_by_beta(alpha)
    ours = alpha.accepted(NAME, 6, known=False)
    assert ours.hlc < SCANNED_MAX
    assert names(alpha, NAME) == [(NAME, "beta"), (f"{NAME}~alpha", "alpha")]


def test_a_delete_means_the_newest_version_and_leaves_what_others_wrote() -> None:
    alpha = ready()
    theirs = told_by_beta(alpha)
    durable(alpha, alpha.accepted(NAME, 6))
    alpha.done(e.Remove(3, NAME))
    alpha.tick()
    assert names(alpha, NAME) == [(f"{NAME}~beta", "beta")]
    alpha.done(e.Remove(4, f"{NAME}~beta"))
    alpha.tick()
    assert names(alpha, NAME) == []
    assert alpha.catalog.sharers(theirs.digest) == ()


def test_a_sibling_of_bytes_that_were_deleted_at_that_moment_goes_once_nobody_has_them() -> None:
    """Found by `swarm --seed 5`: one node deletes a name while another, which has not heard of it, saves it anew."""
    alpha = ready()
    theirs = told_by_beta(alpha)
    alpha.accepted(NAME, 6)
    alpha.told("beta", deleted_by("beta", NAME, theirs, at_ms=alpha.now_ms + 9))
    alpha.tick()
    ours = (f"{NAME}~alpha", "alpha")  # nor has whoever deleted it heard of this one
    assert names(alpha, f"{NAME}~") == [ours, (f"{NAME}~beta", "beta")]
    alpha.told("beta", *(holding(node, 5, seq=NOW << 17, present=False) for node in HOLDERS))
    alpha.core.retention.committed(set_apart(theirs, "beta"))  # as each sweep does
    alpha.tick()
    assert names(alpha, f"{NAME}~") == [ours]


def test_a_delete_by_a_node_that_had_not_heard_of_the_newest_version_leaves_it_and_its_file() -> None:
    alpha = ready()
    older = told_by_beta(alpha)
    ours = alpha.accepted(NAME, 6)
    alpha.told("beta", deleted_by("beta", NAME, older, at_ms=alpha.now_ms + 9))
    assert [unlink.places for _ in range(3) for unlink in only(alpha.tick(), f.Unlink) if unlink.places] == []
    assert names(alpha, NAME) == [(f"{NAME}~alpha", "alpha"), (f"{NAME}~beta", "beta")]
    assert PATH in [place.path for place in alpha.catalog.places(ours.digest)]
    assert [pending.record.name for pending in alpha.core.backlog.own_open()] == [f"{NAME}~alpha"]


def test_a_delete_by_a_release_that_knows_no_siblings_leaves_what_others_wrote_before() -> None:
    alpha = ready()
    ours = alpha.accepted("three/x.pth", 6)
    alpha.catalog.tables.names.pop("three/x.pth~alpha", None)
    newest = record("three/x.pth", 7, "beta", at_ms=alpha.now_ms + 5)
    alpha.told("beta", newest, deleted_by("beta", "three/x.pth", newest, at_ms=alpha.now_ms + 9))
    alpha.tick()
    alpha.tick()
    assert names(alpha, "three/") == [("three/x.pth~alpha", "alpha")]
    assert alpha.catalog.sharers(ours.digest)


def test_a_delete_of_a_writers_older_version_never_means_its_later_one() -> None:
    alpha = ready()
    told_by_beta(alpha)
    durable(alpha, alpha.accepted(NAME, 6))
    last = told_by_beta(alpha, number=7, at_ms=alpha.now_ms + 5)
    alpha.tick()
    alpha.done(e.Remove(3, f"{NAME}~beta"))
    alpha.tick()
    durable(alpha, alpha.accepted(NAME, 8))
    assert (f"{NAME}~beta~2", "beta") in names(alpha, NAME)
    assert alpha.catalog.sharers(last.digest)


def test_a_users_own_name_that_looks_like_a_siblings_takes_the_place_of_none() -> None:
    alpha = ready()
    theirs = told_by_beta(alpha)
    durable(alpha, alpha.accepted(f"{NAME}~beta", 9))
    durable(alpha, alpha.accepted(NAME, 6))
    assert [sharer.name for sharer in alpha.catalog.sharers(theirs.digest)] == [f"{NAME}~beta~2"]
    assert (f"{NAME}~beta", "alpha") in names(alpha, NAME)


def test_a_delete_of_a_sibling_removes_no_file_of_its_user() -> None:
    alpha = ready()
    ours = alpha.accepted(NAME, 5)
    durable(alpha, ours)
    told_by_beta(alpha, number=6, at_ms=alpha.now_ms + 5)
    alpha.tick()
    alpha.told("beta", deleted_by("beta", f"{NAME}~alpha", ours, at_ms=alpha.now_ms + 9))
    removed = [place.path for _ in range(3) for unlink in only(alpha.tick(), f.Unlink) for place in unlink.places]
    assert alpha.catalog.sharers(ours.digest) == ()
    assert PATH not in removed


def test_a_file_that_a_new_machine_found_is_not_succeeded_by_the_old_ones_versions() -> None:
    """The machine was replaced, and training wrote before the agent started: the file has no history here."""
    alpha = ready()
    before = record(NAME, 5, "alpha", at_ms=NOW - 60_000)
    alpha.told("beta", before, *(holding(node, 5) for node in HOLDERS))
    fresh = replace(place(PATH, 6), mtime_ns=NOW * 1_000_000)
    alpha.done(replace(alpha.put(NAME, 6, known=False), place=fresh))
    for _ in range(3):
        assert only(alpha.tick(), f.Publish) == []
    assert names(alpha, NAME) == [(NAME, "alpha"), (f"{NAME}~alpha", "alpha")]
    assert PATH in [place.path for place in alpha.catalog.places(fresh.digest)]


def test_new_times_alone_do_not_make_an_outranked_file_the_newest() -> None:
    alpha = ready()
    durable(alpha, alpha.accepted(NAME, 5))
    newest = told_by_beta(alpha, number=6, at_ms=alpha.now_ms + 5)
    alpha.tick()
    alpha.done(replace(alpha.put(NAME, 5), request=0))
    assert alpha.catalog.versions(NAME)[0] == newest


def test_older_bytes_that_are_saved_again_over_what_a_mate_saved_are_the_newest() -> None:
    """Our manifest still has them at that path: the file in between was for the mate to accept."""
    group = [Host(node, address=f"{node}:7946", nfs_group="alpha") for node in ("alpha", "beta")]
    alpha = Bench(of=fleet(*group, kinds=KINDS)).boot()
    alpha.connect("beta", store=store_of("alpha")).connect("gamma", "delta")
    durable(alpha, alpha.accepted("three/x.pth", 5))
    alpha.told("beta", record("three/x.pth", 6, "beta", at_ms=alpha.now_ms + 5))
    alpha.tick()
    alpha.done(replace(alpha.put("three/x.pth", 5, request=1), watched=True))
    assert alpha.catalog.versions("three/x.pth")[0].digest == digest(5)


@pytest.mark.parametrize("outranked", [False, True])
def test_a_touched_file_that_is_durable_is_not_kept_twice(outranked: bool) -> None:
    alpha = ready()
    durable(alpha, alpha.accepted("three/x.pth", 5))
    if outranked:
        told_by_beta(alpha, "three/x.pth", 6, at_ms=alpha.now_ms + 5)
    alpha.done(replace(alpha.put("three/x.pth", 5, request=1), watched=True))
    alpha.tick()
    assert [there.path for there in alpha.catalog.places(digest(5))] == [PATH]


def test_who_waits_for_a_name_waits_for_what_was_written_here() -> None:
    alpha = ready()
    ours = alpha.accepted(NAME, 5)
    told_by_beta(alpha, number=6, at_ms=alpha.now_ms + 5)
    alpha.tick()
    assert only(alpha.handle(e.Await(9, NAME, 2, 0, NOW * 2)), f.Answer) == []
    answers = [answer for peer in HOLDERS for answer in only(alpha.receipt(peer, ours), f.Answer)]
    assert [(answer.request, answer.error) for answer in answers] == [(9, "")]


def test_what_a_version_does_not_continue_stays_under_the_label_given() -> None:
    """A database that was begun anew."""
    alpha = ready()
    old = alpha.accepted("three/games.db", 5, watched=False)
    durable(alpha, old)
    alpha.accepted("three/games.db", 6, watched=False, apart=((old, "20261220T231500Z"),))
    for number in (7, 8, 9):
        durable(alpha, alpha.accepted("three/games.db", number, watched=False))
    assert names(alpha, "three/") == [
        ("three/games.db", "alpha"),
        ("three/games.db~20261220T231500Z", "alpha"),
    ]
    assert alpha.core.ctx.holds(digest(5))


def test_old_games_are_owed_though_the_name_of_the_database_is_deleted() -> None:
    """Nobody else has them yet. Found by `swarm --seed 900153`."""
    alpha = ready()
    old = alpha.accepted("three/games.db", 5, watched=False)
    alpha.accepted("three/games.db", 6, watched=False, apart=((old, "20261220T231500Z"),))
    alpha.done(e.Remove(3, "three/games.db"))
    released = [entry for _ in range(3) for release in only(alpha.tick(), f.Release) for entry in release.records]
    assert old not in released
    assert [pending.record.name for pending in alpha.core.backlog.own_open()] == ["three/games.db~20261220T231500Z"]


def test_the_log_lets_go_of_what_another_writer_has_saved_as_well() -> None:
    """Those bytes are kept under that writer's name. Found by `swarm --seed 901125`."""
    alpha = ready()
    ours = alpha.accepted("three/x.pth", 5)
    alpha.told("beta", record("three/x.pth~beta", 5, "beta", meta=(("sibling", "three/x.pth"),)))
    out = alpha.done(e.Remove(3, "three/x.pth")) + alpha.tick()
    assert [entry for release in only(out, f.Release) for entry in release.records] == [ours]


def test_a_sibling_is_never_broadcast_and_has_no_path() -> None:
    model = Kind("model", strategy="broadcast", versions=1)
    alpha = Bench(of=fleet(kinds=(model,))).boot().connect("beta", "gamma", "delta")
    policy = alpha.core.policy
    theirs = record("model/best.pth", 5)
    assert policy.wants(theirs)
    assert not policy.wants(set_apart(theirs, "beta"))
    assert policy.paths(set_apart(theirs, "beta")) == []


@pytest.mark.parametrize("name", ["one/x", "game/n/" + "d" * 255, "one/" + "é" * 127, "one/" + "d/" * 480 + "x" * 50])
@pytest.mark.parametrize("label", ["b", "n" * 63, "gpu-journal", "X-WAL"])
def test_every_name_has_room_for_a_label(name: str, label: str) -> None:
    apart = name_apart(name, label)
    assert check_name(apart) == apart
    assert f"~{label}" in apart
    assert publishable(apart, "n", per_node=name.startswith("game/"))
    assert name_apart(name + "y", label) != apart


def test_what_is_not_safe_yet_when_its_name_is_deleted_is_owed_under_its_own_and_stays_in_the_log() -> None:
    """Found by `swarm --seed 204`: saved over by another node, who then deleted the name."""
    alpha = ready()
    ours = alpha.accepted(NAME, 5)
    newer = record(NAME, 6, "beta", at_ms=NOW + 5)
    conflict_copy = set_apart(ours, "alpha")
    alpha.told("beta", conflict_copy, newer)
    tombstone = Record(NAME, NOW + 9 << 16, "beta", NO_DIGEST, NO_DIGEST, 0, state=State.DELETED)
    out = alpha.told("beta", tombstone) + alpha.tick()
    assert only(out, f.Release) == []
    assert [pending.record.name for pending in alpha.core.backlog.own_open()] == [conflict_copy.name]
    released = [
        r.key for peer in HOLDERS for e in only(alpha.receipt(peer, conflict_copy), f.Release) for r in e.records
    ]
    assert ours.key in released


@pytest.mark.parametrize("holders", [(), HOLDERS])
def test_a_start_owes_it_as_well(holders: tuple[str, ...]) -> None:
    """Others may have the same bytes for another name, and not know of this one: found by `swarm --seed 391`."""
    alpha = ready()
    ours = alpha.accepted(NAME, 5)
    tombstone = Record(NAME, NOW + 9 << 16, "beta", NO_DIGEST, NO_DIGEST, 0, state=State.DELETED)
    others = [row for node in holders for row in (member(node), holding(node, 5))]
    again = Bench(of=fleet(kinds=KINDS)).has(set_apart(ours, "alpha"), tombstone, record("one/y", 5), *others)
    again.boot([f.Entry(ours, f.Inline(b"five"))])
    assert only(again.effects, f.Release) == []
    assert [pending.record.name for pending in again.core.backlog.own_open()] == [f"{NAME}~alpha"]


def test_who_deletes_the_second_name_of_a_version_leaves_what_is_owed_for_it_under_the_first() -> None:
    alpha = ready()
    name = "three/x.pth"
    own = alpha.accepted(name, 5)
    told_by_beta(alpha, name, 6, at_ms=alpha.now_ms + 1)
    alpha.tick()
    assert (f"{name}~alpha", "alpha") in names(alpha, name)
    alpha.done(e.Remove(1, f"{name}~alpha"))
    out = [effect for _ in range(3) for effect in alpha.tick()]
    assert names(alpha, name) == [(name, "beta")]
    assert own.key not in [entry.key for release in only(out, f.Release) for entry in release.records]
    out = [effect for peer in HOLDERS for effect in alpha.receipt(peer, own)]
    assert own.key in [entry.key for release in only(out, f.Release) for entry in release.records]


def test_a_delete_means_no_version_of_another_writer_though_the_one_that_it_names_is_unknown_here() -> None:
    alpha = ready()
    ours = alpha.accepted(NAME, 5)
    unheard = record(NAME, 6, "beta", at_ms=alpha.now_ms + 1)
    alpha.told("beta", deleted_by("gamma", NAME, unheard, at_ms=alpha.now_ms + 2))
    for _ in range(3):
        alpha.tick()
    assert names(alpha, NAME) == [(f"{NAME}~alpha", "alpha")]
    assert [version.name for version in alpha.catalog.sharers(ours.digest)] == [f"{NAME}~alpha"]


@pytest.mark.parametrize("restarted", [False, True])
def test_a_restarted_database_stays_pending_until_its_holders_know_the_sibling(restarted: bool) -> None:
    """A holder without the sibling deletes the bytes with the first name. Found by `safety --seed 101887`."""
    alpha = ready()
    old = alpha.accepted("three/games.db", 5, watched=False)
    new = alpha.accepted("three/games.db", 6, watched=False, apart=((old, "label"),))
    (conflict_copy,) = alpha.catalog.versions("three/games.db~label")
    if restarted:
        alpha = Bench(of=alpha.fleet, boot=2).has(old, new, conflict_copy, holding("alpha", 5), places=[private(5)])
        alpha.boot([f.Entry(old, f.PrivateCopy(private(5)))], new.hlc).connect("beta", "gamma")
    for peer in ("beta", "gamma"):
        alpha.told(peer, holding(peer, 5))
    assert conflict_copy.key in alpha.core.backlog.open
    for peer in ("beta", "gamma"):
        alpha.has_already(peer, conflict_copy)
    assert conflict_copy.key not in alpha.core.backlog.open
