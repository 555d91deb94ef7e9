"""A node's paths follow from its names. Another name with the same bytes keeps the content, but not the path."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.catalog import SHARERS_MAX
from protocol.fleet import Kind
from protocol.replication.path_rule import deleted_parents, files_of, names_at
from protocol.retention.versions.lineage import lineage_of
from protocol.transfers.publication import OCCUPIED_MS
from protocol.values import (
    DELETED_BYTES,
    DELETED_ORIGIN,
    DELETED_PARENTS,
    DELETED_STAMP,
    SPACE_MARK,
    Place,
    Record,
    State,
)
from tests.support.core.cores import NOW, Bench, digest, fleet, holding, only, place, private, record, store_of

KINDS = (
    Kind("net", paths=("nets/*",), strategy="broadcast"),
    Kind("other"),
    Kind("brief", paths=("brief/*",), usual=("data/*",), expire_after_seconds=3600),
    Kind("game", namespace="node"),
    Kind("synced", namespace="node", replicas="in/box"),
)
A = record("net/nets/a", 5)
B = record("net/nets/b", 5)


def replica(path: str, mtime_s: int = NOW // 1000) -> Place:
    return replace(place(path, 5, mtime_s=mtime_s), published=True)


def tombstone(version: Record, *marks) -> Record:
    meta = ((DELETED_BYTES, version.digest.hex()), (DELETED_ORIGIN, version.origin), (DELETED_STAMP, version.hlc))
    return replace(record(version.name, 0, "gamma", NOW + 1), state=State.DELETED, size=0, meta=(*meta, *marks))


def node(records: list[Record], places: list[Place]) -> Bench:
    holdings = [holding(each, 5) for each in ("alpha", "beta", "gamma")]
    return Bench(of=fleet(kinds=KINDS)).has(*records, *holdings, places=places).boot().connect("beta", "gamma")


def unlinked(alpha: Bench) -> list[str]:
    return [each.path for unlink in only(alpha.effects, f.Unlink) for each in unlink.places]


def delete(alpha: Bench, *versions: Record) -> None:
    alpha.told("gamma", *map(tombstone, versions))
    alpha.tick()


@pytest.mark.parametrize(
    ("name", "path"),
    [
        ("net/nets/a", "nets/a"),
        ("net/nets/a", "peers/net/nets/a"),
        ("file/a", "a"),
        ("spore-folder/net/nets/a", "nets/a/"),
        ("game/beta/g/a.gz", "peers/beta/g/a.gz"),
        ("game/beta/g/a.gz", "peers/game/beta/g/a.gz"),
        ("game/beta/g/a.gz~beta", "peers/beta/g/a~beta.gz"),
        ("synced/beta/g/a.gz", "in/box/beta/g/a.gz"),
    ],
)
def test_a_deleted_name_leaves_its_path_although_another_has_its_bytes(name: str, path: str) -> None:
    version = record(name, 5)
    alpha = node([version, B], [replica(path), replica("nets/b")])
    assert name in names_at(alpha.core.ctx, path)
    assert files_of(alpha.core.ctx, name) == [replica(path)]
    delete(alpha, version)
    assert unlinked(alpha) == [path]
    assert only(alpha.effects, f.Unlink)[-1].trash == (version,)
    alpha.done(e.Withdrawn(replica(path), "removed"))
    assert alpha.core.ctx.states(digest(5))


def test_more_equal_files_than_one_lookup_returns_leave_one_by_one() -> None:
    versions = [record(f"net/nets/{number:04}", 5) for number in range(SHARERS_MAX + 20)]
    alpha = node(versions, [replica(each.name.removeprefix("net/")) for each in versions])
    delete(alpha, versions[-1], versions[0])
    assert sorted(unlinked(alpha)) == ["nets/0000", f"nets/{SHARERS_MAX + 19:04}"]


def test_the_last_files_of_needed_content_leave_only_after_a_private_copy_is_committed() -> None:
    needed = record("other/c", 5)
    alpha = node([A, B, needed], [replica("nets/a"), replica("nets/b")])
    delete(alpha, A, B)
    alpha.tick()
    assert len(unlinked(alpha)) < 2
    (publish,) = only(alpha.effects, f.Publish)
    assert [(item.record, item.path) for item in publish.items] == [(needed, None)]
    alpha.done(e.Published(publish.op, ((needed, private(5)),)))
    alpha.tick()
    assert sorted(unlinked(alpha)) == ["nets/a", "nets/b"]


def test_the_last_file_stays_if_its_private_copy_fails() -> None:
    needed = record("other/c", 5)
    alpha = node([A, needed], [replica("nets/a")])
    delete(alpha, A)
    (publish,) = only(alpha.effects, f.Publish)
    alpha.done(e.Published(publish.op, (), ((needed, "no space left on device"),)))
    alpha.tick()
    assert unlinked(alpha) == []
    assert only(alpha.done(e.ReviewPaths((A.name,))), f.Publish)


def test_a_path_stays_while_a_name_of_another_kind_has_it() -> None:
    alpha = node([A, B, record("other/nets/a", 5)], [replica("nets/a"), replica("nets/b")])
    delete(alpha, A)
    alpha.done(e.ReviewPaths((A.name,)))
    assert unlinked(alpha) == []


@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize(("marks", "expected"), [((), ["nets/a"]), ((SPACE_MARK,), [])])
def test_only_a_users_deletion_removes_an_original(is_dropped: bool, marks: tuple, expected: list[str]) -> None:
    own = replace(A, origin="alpha")
    alpha = node([B] if is_dropped else [own, B], [place("nets/a", 5), place("nets/b", 5)])
    alpha.told("gamma", tombstone(own, *marks))
    alpha.tick()
    assert unlinked(alpha) == expected


def test_a_users_own_copy_of_a_deleted_version_stays() -> None:
    alpha = node([tombstone(A), B], [place("nets/a", 5), replica("nets/b")])
    alpha.done(e.ReviewPaths((A.name,)))
    assert unlinked(alpha) == []


def test_a_review_removes_a_replica_that_an_older_release_has_left() -> None:
    alpha = node([tombstone(A), B], [replica("nets/a"), replica("nets/b")])
    alpha.done(e.ReviewPaths((A.name, B.name)))
    assert unlinked(alpha) == ["nets/a"]


def test_a_review_creates_a_missing_path_from_stored_content() -> None:
    alpha = node([A, B], [replica("nets/b")])
    (publish,) = only(alpha.done(e.ReviewPaths((A.name,))), f.Publish)
    assert publish.items[0].path == "nets/a"


def test_a_name_that_is_written_again_during_the_unlink_gets_its_path_back() -> None:
    alpha = node([A, B], [replica("nets/a"), replica("nets/b")])
    delete(alpha, A)
    again = record(A.name, 5, at_ms=NOW + 2)
    alpha.told("beta", again)
    (publish,) = only(alpha.done(e.Withdrawn(replica("nets/a"), "removed")), f.Publish)
    assert (publish.items[0].record, publish.items[0].path) == (again, "nets/a")


def test_an_expired_name_leaves_its_path_although_another_has_its_bytes() -> None:
    old = record("brief/brief/a", 5, at_ms=NOW - 7_200_000)
    alpha = node([old, B], [replica("brief/a"), replica("nets/b")])
    alpha.core.retention.committed(old)
    alpha.tick()
    assert unlinked(alpha) == ["brief/a"]


@pytest.mark.parametrize(
    ("name", "age_seconds", "has_compared", "leaves"),
    [
        ("brief/brief/a", 7200, True, True),
        ("brief/brief/a", 7200, False, False),
        ("brief/brief/a", 60, True, False),
        ("net/nets/a", 7200, True, False),
    ],
)
def test_a_replica_without_a_record_leaves_only_if_expiry_explains_it(name, age_seconds, has_compared, leaves) -> None:
    path = name.partition("/")[2]
    alpha = node([], [replica(path, NOW // 1000 - age_seconds)])
    if has_compared:
        alpha.compares("beta", "gamma")
    else:
        alpha.now_ms += 3_600_000
    alpha.done(e.ReviewPaths((name,)))
    assert unlinked(alpha) == ([path] if leaves else [])


@pytest.mark.parametrize("is_full", [False, True])
def test_a_superseded_replica_keeps_its_path_until_its_successor_arrives_or_needs_the_space(is_full: bool) -> None:
    alpha = node([A], [replica("nets/a")]).connect("delta")
    alpha.done(e.DiskChanged(not is_full, True, 1 << 40, 1 << 30))
    for number in (6, 7, 8):
        holdings = [holding(each, number) for each in ("beta", "gamma", "delta")]
        alpha.told("beta", record(A.name, number, at_ms=NOW + number), *holdings)
    alpha.tick()
    assert unlinked(alpha) == (["nets/a"] if is_full else [])


def test_a_touched_replica_gives_way_to_a_successor_that_arrives_late() -> None:
    """It counts as a user's file, and only its version shows that another store has written those bytes first."""
    alpha = node([A], [replace(replica("nets/a"), published=False)]).connect("delta")
    for number in (6, 7, 8):
        newest = record(A.name, number, at_ms=NOW + number)
        alpha.told("beta", newest, *(holding(each, number) for each in ("beta", "gamma", "delta")))
    alpha.tick()
    policy = alpha.core.policy
    assert policy.publication(newest, policy.paths(newest)).path == "nets/a"


def test_the_files_of_many_equal_names_are_listed_once_and_the_list_follows_each_commit(monkeypatch) -> None:
    versions = [record(f"net/nets/{number:04}", 5) for number in range(40)]
    alpha = node(versions, [replica(each.name.removeprefix("net/")) for each in versions[1:]])
    listings = []
    list_places = alpha.catalog.places
    monkeypatch.setattr(alpha.catalog, "places", lambda wanted: listings.append(wanted) or list_places(wanted))
    (publish,) = only(alpha.done(e.ReviewPaths((versions[0].name,))), f.Publish)
    alpha.done(e.Published(publish.op, ((versions[0], replica("nets/0000")),)))
    delete(alpha, *versions[10:20])
    for path in unlinked(alpha):
        alpha.done(e.Withdrawn(replica(path), "removed"))
    assert alpha.core.ctx.catalog.places(digest(5)) == list_places(digest(5))
    assert len(list_places(digest(5))) == 30
    assert listings == [digest(5)]


@pytest.mark.parametrize(
    ("kind", "count", "expected"),
    [("net", 0, []), ("net", 1, ["nets/a/b"]), ("net", 3, ["nets/a/b", "nets/a"]), ("other", 3, [])],
)
def test_a_consumer_removes_only_the_variable_directories_that_the_user_deleted(kind, count, expected) -> None:
    alpha = node([tombstone(record(f"{kind}/nets/a/b/c", 5), (DELETED_PARENTS, count))], [])
    assert deleted_parents(alpha.core.ctx, "nets/a/b/c") == expected


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("in/box/spot-7/games/a", ["in/box/spot-7/games", "in/box/spot-7"]),
        ("peers/spot-7/a/", ["peers/spot-7"]),
        ("brief/a", []),
        ("data/a", []),
        ("nets/a/b", []),
    ],
)
def test_a_writers_directory_expires_with_its_last_replica(path, expected) -> None:
    assert deleted_parents(node([], []).core.ctx, path) == expected


def test_a_users_file_that_its_own_tombstone_spares_survives_the_deletion_of_an_equal_file() -> None:
    own = replace(B, origin="alpha")
    alpha = node([tombstone(A), own], [place("nets/a", 5), place("nets/b", 5)])
    delete(alpha, own)
    alpha.done(e.ReviewPaths((A.name,)))
    assert unlinked(alpha) == ["nets/b"]


def test_two_equal_originals_that_are_deleted_together_both_leave() -> None:
    own = [replace(version, origin="alpha") for version in (A, B)]
    alpha = node(own, [place("nets/a", 5), place("nets/b", 5)])
    delete(alpha, *own)
    alpha.tick()
    assert sorted(unlinked(alpha)) == ["nets/a", "nets/b"]


def test_a_predecessors_put_is_wanted_although_that_machine_announced_no_copy() -> None:
    put = record("net/nets/a", 5, "alpha", meta=(("lineage", "another"),))
    alpha = Bench(of=fleet(kinds=KINDS)).has(put, holding("beta", 5)).boot().connect("beta")
    assert alpha.core.policy.places_here(put)


@pytest.mark.parametrize("is_predecessors", [False, True])
def test_a_predecessors_put_becomes_a_replica_although_the_role_does_not_want_it(is_predecessors: bool) -> None:
    lineage = "another" if is_predecessors else lineage_of(store_of("alpha"))
    put = record("brief/brief/a", 5, "alpha", meta=(("lineage", lineage),))
    alpha = node([put], [private(5)])
    alpha.has(holding("alpha", 5)._replace(store=store_of("former"), present=False))
    alpha.handle(e.Published(1, ((put, place("brief/a", 5)),), ()))
    assert alpha.core.ctx.place("brief/a").published == is_predecessors


@pytest.mark.parametrize("other_name", ["other/b", "game/alpha/b"])
def test_a_predecessors_put_gets_its_path_if_its_content_arrives_under_an_unwanted_name(other_name: str) -> None:
    put = record("net/nets/a", 5, "alpha", meta=(("lineage", "another"),))
    other = record(other_name, 5, "alpha", meta=(*put.meta, ("session", "20251001T120000Z-0123abcd")))
    alpha = Bench(of=fleet(kinds=KINDS)).has(put, other, holding("beta", 5)).boot().connect("beta")
    alpha.handle(e.Published(1, ((other, private(5)),), ()))
    alpha.settle()
    assert "nets/a" in [item.path for each in only(alpha.effects, f.Publish) for item in each.items]


def test_a_found_original_is_deleted_although_an_equal_file_was_announced_after_the_tombstone() -> None:
    own = replace(A, origin="alpha", hlc=1_750_000_000)
    alpha = node([own, B], [place("nets/a", 5, mtime_s=own.hlc), replica("nets/b")])
    alpha.has(holding("alpha", 5)._replace(seq=tombstone(own).hlc + 1))
    delete(alpha, own)
    assert unlinked(alpha) == ["nets/a"]


@pytest.mark.parametrize("named_finder", ["alpha", "beta"])
def test_a_deleted_original_that_two_hosts_had_found_is_removed_again_after_a_crash(named_finder: str) -> None:
    found = {finder: replace(A, origin=finder, hlc=1_750_000_000) for finder in ("alpha", "beta")}
    original = place("nets/a", 5, mtime_s=1_750_000_000)
    alpha = node([*found.values()], [original])
    delete(alpha, found[named_finder])
    assert unlinked(alpha) == ["nets/a"]

    restarted = node([*alpha.catalog.versions(A.name)], [alpha.catalog.place(original.path)])
    restarted.done(e.ReviewPaths((A.name,)))
    assert unlinked(restarted) == ["nets/a"]


def test_a_deleted_original_is_removed_again_after_a_crash_although_a_peer_has_created_its_name_again() -> None:
    own = replace(A, origin="alpha")
    original = place("nets/a", 5, mtime_s=NOW // 1000 - 1)
    alpha = node([own], [original])
    alpha.told("gamma", tombstone(own), record(A.name, 6, "gamma", NOW + 2))
    alpha.tick()
    assert unlinked(alpha) == ["nets/a"]

    restarted = node([*alpha.catalog.versions(A.name)], [alpha.catalog.place(original.path)])
    restarted.done(e.ReviewPaths((A.name,)))
    assert unlinked(restarted) == ["nets/a"]


@pytest.mark.parametrize(("content", "expected"), [(6, ["nets/a"]), (5, [])])
def test_a_deleted_original_makes_way_if_another_node_has_created_its_name_again(content: int, expected: list) -> None:
    own = replace(A, origin="alpha")
    alpha = node([own], [place("nets/a", 5, mtime_s=NOW // 1000 - 1)])
    alpha.told("gamma", tombstone(own), record(A.name, content, "gamma", NOW + 2))
    alpha.tick()
    assert unlinked(alpha) == expected


@pytest.mark.parametrize("handover", [False, True])
def test_a_review_hands_over_a_path_whose_file_the_fetching_root_peer_does_not_list(handover: bool) -> None:
    root = store_of("alpha")
    own = record(A.name, 4, "gamma", NOW - 5)
    gamma = Bench("gamma", fleet(kinds=(replace(KINDS[0], handover=handover),)), root)
    places = [place("nets/a", 4), replica("peers/net/nets/a")]
    gamma.has(own, A, holding("gamma", 4, store=root), holding("alpha", 5), places=places)
    gamma.boot().connect("alpha", "beta")
    publications = only(gamma.done(e.ReviewPaths((A.name,))), f.Publish)
    assert [each.items[0].path for each in publications] == (["nets/a"] if handover else [])


@pytest.mark.parametrize(("shares_root", "expected"), [(True, []), (False, ["nets/a"])])
def test_a_deleted_original_is_left_only_to_a_node_that_really_has_our_root(shares_root: bool, expected: list) -> None:
    own = replace(A, origin="alpha")
    root = store_of("alpha")
    alpha = Bench(of=fleet(kinds=KINDS)).has(own, B, holding("beta", 5, store=root))
    alpha.has(places=[place("nets/a", 5), place("nets/b", 5)]).boot().connect("gamma").connect("beta", store=root)
    alpha.core.ctx.writers.record_root("beta", shares_root)
    delete(alpha, own)
    assert unlinked(alpha) == expected


def test_a_version_whose_paths_are_occupied_supersedes_the_older_ones_and_is_tried_again_later() -> None:
    older = record(A.name, 4, at_ms=NOW - 5)
    one_version = (replace(KINDS[0], versions=1),)
    holdings = [holding(each, 5) for each in ("alpha", "beta", "gamma", "delta")]
    alpha = Bench(of=fleet(kinds=one_version)).has(older, A, *holdings, places=[private(5)])
    alpha.boot().connect("beta", "gamma", "delta")
    alpha.core.retention.committed(A)
    (publish,) = only(alpha.tick(), f.Publish)
    alpha.done(e.Published(publish.op, ((A, private(5)),)))
    assert only(alpha.tick(), f.Publish) == []
    assert list(alpha.catalog.versions(A.name)) == [A]
    alpha.tick(OCCUPIED_MS)
    assert only(alpha.done(e.ReviewPaths((A.name,))), f.Publish)


@pytest.mark.parametrize("is_unlinked_first", [False, True])
def test_a_copy_below_peers_takes_the_path_that_a_deleted_original_leaves(is_unlinked_first: bool) -> None:
    own = record("other/a", 5, "alpha")
    again = record(own.name, 6, "gamma", NOW + 2)
    alpha = node([own], [place("a", 5)])
    delete(alpha, own)
    assert unlinked(alpha) == ["a"]
    alpha.told("gamma", again)
    alpha.offer("gamma", again)
    (publish,) = only(alpha.arrives("gamma", again), f.Publish)
    assert publish.items[0].path == "peers/other/a"
    events = [e.Published(publish.op, ((again, place("peers/other/a", 6)),)), e.Withdrawn(place("a", 5), "removed")]
    for event in reversed(events) if is_unlinked_first else events:
        alpha.done(event)
    alpha.tick()
    assert only(alpha.effects, f.Publish)[-1].items[0].path == "a"
