"""Replicas never overwrite a user's files: where received versions are published, and which files they replace."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.clock import scanned
from protocol.fleet import Kind
from protocol.values import LINK_MARK, Place, Record
from tests.support.core.cores import NOW, Bench, fleet, holding, only, place, record

NAME, PATH, BESIDE = "npz/training/a.npz", "training/a.npz", "peers/npz/training/a.npz"


def ready(**facts: Any) -> Bench:
    return Bench(of=fleet(kinds=(Kind("npz", versions=3),), **facts)).boot().connect("beta", "gamma")


def asked(alpha: Bench, theirs: Record) -> f.Publication:
    """Return the publication of a version that arrives from beta."""
    (publish,) = only(alpha.arrives("beta", theirs, transfer=theirs.size), f.Publish)
    return publish.items[0]


def copied(path: str, number: int) -> Place:
    return Place(*[getattr(place(path, number), name) for name in Place.__slots__[:-1]], published=True)


def test_a_free_path_is_chosen_and_the_driver_checks_for_unknown_files() -> None:
    item = asked(ready(), record(NAME, 6))
    assert (item.path, item.over, item.beside) == (PATH, bytes(32), BESIDE)


def test_a_users_file_stays_and_the_newer_version_is_published_below_peers() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    assert asked(alpha, record(NAME, 6, at_ms=NOW + 9)).path == BESIDE


def test_a_replica_is_replaced_by_the_newest_version() -> None:
    alpha = ready()
    older = record(NAME, 5)
    alpha.has(older, holding("alpha", 5), places=[copied(PATH, 5)])
    item = asked(alpha, record(NAME, 6, at_ms=NOW + 9))
    assert (item.path, item.over) == (PATH, older.digest)


@pytest.mark.parametrize(("origin", "path"), [("beta", PATH), ("alpha", BESIDE)])
def test_a_file_whose_data_another_store_recorded_first_counts_as_a_replica(origin: str, path: str) -> None:
    alpha = ready().has(record(NAME, 5, origin), holding("alpha", 5), places=[place(PATH, 5)])
    assert asked(alpha, record(NAME, 6, at_ms=NOW + 9)).path == path


@pytest.mark.parametrize(
    ("theirs", "path"),
    [
        pytest.param(replace(record(NAME, 5, "gamma"), hlc=scanned(1_750_000_000)), BESIDE, id="found by a first scan"),
        pytest.param(record(NAME, 5, "gamma", at_ms=NOW + 1), BESIDE, id="saved later"),
        pytest.param(record(NAME, 5, "gamma", at_ms=NOW - 1), PATH, id="saved earlier"),
    ],
)
def test_an_original_does_not_become_a_replica_when_another_node_records_its_bytes(theirs: Record, path: str) -> None:
    """A node whose manifest was rebuilt records the replicas in its root as its own files."""
    alpha = ready().has(record(NAME, 5, "alpha"), theirs, holding("alpha", 5), places=[place(PATH, 5)])
    assert asked(alpha, record(NAME, 6, at_ms=NOW + 9)).path == path


def test_a_newer_put_of_the_same_node_replaces_its_own_older_file() -> None:
    alpha = ready()
    older = alpha.accepted(NAME, 5)
    newer = alpha.accepted(NAME, 6, watched=False)
    out = [effect for peer in ("beta", "gamma", "delta") for effect in alpha.receipt(peer, newer)]
    (publish,) = only(out, f.Publish)
    assert (publish.items[0].path, publish.items[0].over) == (PATH, older.digest)


def test_a_newer_put_replaces_its_own_file_that_has_become_a_conflict_copy() -> None:
    holders = ("beta", "gamma", "delta")
    alpha = Bench(of=fleet(kinds=(Kind("npz", versions=1),))).boot().connect(*holders)
    older = alpha.accepted(NAME, 5)
    for peer in holders:
        alpha.receipt(peer, older)
    alpha.told("beta", record(NAME, 7, at_ms=alpha.now_ms + 1), *(holding(node, 7) for node in holders))
    for _ in range(3):
        alpha.tick()
    assert [version.name for version in alpha.catalog.sharers(older.digest)] == [f"{NAME}~alpha"]
    newer = alpha.accepted(NAME, 8, watched=False)
    (publish,) = only([effect for peer in holders for effect in alpha.receipt(peer, newer)], f.Publish)
    assert (publish.items[0].path, publish.items[0].over) == (PATH, older.digest)


def test_a_handover_kind_publishes_the_newest_version_everywhere() -> None:
    alpha = Bench(of=fleet(kinds=(Kind("npz", versions=1, handover=True),))).boot().connect("beta", "gamma")
    ours = alpha.accepted(NAME, 5)
    item = asked(alpha, record(NAME, 6, at_ms=NOW + 9))
    assert (item.path, item.over) == (PATH, ours.digest)


@pytest.mark.parametrize("name", ["npz/.env", "npz/.ssh/config", "npz/a/.git/hooks/post-commit"])
def test_a_peers_dotfiles_are_never_published_at_their_own_path(name: str) -> None:
    assert asked(ready(), record(name, 6)).path == f"peers/{name}"


@pytest.mark.parametrize("index", [".metadata", ".snapshot_metadata", ".zarray", ".zattrs", ".zgroup", ".zmetadata"])
def test_the_index_of_a_checkpoint_is_published_with_its_shards(index: str) -> None:
    assert asked(ready(), record(f"npz/step-1/{index}", 6)).path == f"step-1/{index}"


def test_a_version_below_peers_is_not_published_again() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    newer = record(NAME, 6, at_ms=NOW + 9)
    alpha.holds_from("beta", newer)
    assert alpha.catalog.place(BESIDE) is not None
    out = alpha.offer("gamma", newer, transfer=99) + alpha.settle() + alpha.tick()
    assert only(out, f.Publish) == []


def test_a_version_below_peers_takes_its_path_once_the_file_there_proves_a_replica() -> None:
    alpha = ready()
    older = alpha.accepted(NAME, 5)  # restored from a backup, say, while the manifest was lost
    newer = record(NAME, 6, at_ms=NOW + 9)
    alpha.holds_from("beta", newer)
    assert alpha.catalog.place(BESIDE) is not None
    alpha.told("gamma", record(NAME, 5, "gamma", at_ms=NOW - 9))
    (publish,) = only(alpha.offer("gamma", newer, transfer=99), f.Publish)
    assert (publish.items[0].path, publish.items[0].over) == (PATH, older.digest)


def test_a_user_can_make_a_path_follow_the_newest_version() -> None:
    alpha = ready()
    own = alpha.accepted(NAME, 5)
    newer = record(NAME, 6, at_ms=NOW + 9)
    alpha.holds_from("beta", newer)
    (publish,) = only(alpha.done(e.Follow(7, NAME)), f.Publish)
    item = publish.items[0]
    assert (item.path, item.over) == (PATH, own.digest)
    out = alpha.done(e.Published(publish.op, ((newer, alpha.published_at(item)),)))
    (answer,) = only(out, f.Answer)
    assert (answer.request, answer.error) == (7, "")
    assert [place.path for effect in only(out, f.Unlink) for place in effect.places] == [BESIDE]  # no second copy
    assert alpha.catalog.place(BESIDE) is None
    assert asked(alpha, record(NAME, 7, at_ms=NOW + 10)).path == PATH


def test_two_requests_to_follow_one_version_are_both_answered() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    newer = record(NAME, 6, at_ms=NOW + 9)
    alpha.holds_from("beta", newer)
    (publish,) = only(alpha.done(e.Follow(7, NAME)), f.Publish)
    alpha.done(e.Follow(8, NAME))
    out = alpha.done(e.Published(publish.op, ((newer, alpha.published_at(publish.items[0])),)))
    assert [(answer.request, answer.error) for answer in only(out, f.Answer)] == [(7, ""), (8, "")]


def test_a_failed_follow_reports_why_the_path_was_unavailable() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    newer = record(NAME, 6, at_ms=NOW + 9)
    alpha.holds_from("beta", newer)
    (publish,) = only(alpha.done(e.Follow(7, NAME)), f.Publish)
    beside = Place(BESIDE, newer.digest, 1, 9, newer.size, 1)
    (answer,) = only(alpha.done(e.Published(publish.op, ((newer, beside),))), f.Answer)
    assert "training/a.npz: another program has just written it" in answer.error
    (refused,) = only(alpha.done(e.Follow(8, "npz/nothing")), f.Answer)
    assert "has no path" in refused.error


def test_a_symlink_stays_a_symlink_and_counts_as_no_copy() -> None:
    alpha = ready()
    put = alpha.put(NAME, 5, source=f.Inline(b"bytes"), meta=(LINK_MARK,))
    assert put.place is not None
    (log,) = only(alpha.done(replace(put, place=put.place.left_alone())), f.Log)
    linked = log.entry.record
    assert not alpha.catalog.holdings(linked.digest)
    out = [effect for peer in ("beta", "gamma") for effect in alpha.receipt(peer, linked)]
    assert [item.path for publish in only(out, f.Publish) for item in publish.items] == [None]


def test_no_other_copy_is_kept_once_a_symlinks_target_is_ingested() -> None:
    alpha = ready()
    file = alpha.accepted("npz/training/b.npz", 5)
    put = alpha.put(NAME, 5, meta=(LINK_MARK,))
    assert put.place is not None
    (log,) = only(alpha.done(replace(put, place=put.place.left_alone())), f.Log)
    pairs = [(peer, version) for version in (file, log.entry.record) for peer in ("beta", "gamma")]
    out = [effect for peer, version in pairs for effect in alpha.receipt(peer, version)]
    assert only(out, f.Publish) == []
    assert [place.path for place in alpha.catalog.places(file.digest)] == ["training/b.npz"]


def test_the_copy_below_peers_stays_if_the_commit_of_the_preferred_path_was_delayed() -> None:
    """A user may have overwritten that path while the disk was full."""
    alpha = ready()
    alpha.accepted(NAME, 5)
    newer = record(NAME, 6, at_ms=NOW + 9)
    alpha.holds_from("beta", newer)
    (publish,) = only(alpha.done(e.Follow(7, NAME)), f.Publish)
    alpha.handle(e.Published(publish.op, ((newer, alpha.published_at(publish.items[0])),)))
    alpha.fail()
    out = [effect for _ in range(20) for effect in alpha.tick()]
    assert {place.path for place in alpha.catalog.places(newer.digest)} == {PATH, BESIDE}
    assert only(out, f.Unlink) == []
