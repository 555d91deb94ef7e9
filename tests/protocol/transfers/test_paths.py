"""The paths at which received versions are published."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Kind
from protocol.values import ROTATED_MARK
from tests.support.core.cores import NOW, Bench, digest, fleet, named, only, place, private, record, takes

NAME = "npz/training/a.npz"


def ready(*peers: str, **facts: Any) -> Bench:
    return Bench(**facts).boot().connect(*(peers or ("beta", "gamma")))


# --- which path ---


def test_an_older_version_that_arrives_later_does_not_take_the_path() -> None:
    alpha = ready()
    older, newer = record("checkpoint/a", 5), record("checkpoint/a", 6, at_ms=NOW + 1)
    alpha.holds_from("beta", newer)
    (publish,) = only(alpha.arrives("beta", older, transfer=8), f.Publish)
    assert publish.items == (f.Publication(older, None),)
    alpha.done(e.Published(publish.op, ((older, private(5)),)))
    assert alpha.core.ctx.current("checkpoint/a") == newer
    assert alpha.catalog.place("a") is not None
    assert alpha.core.ctx.holds(older.digest)


@pytest.mark.parametrize("other", ["", "checkpoint/same"])
def test_a_durable_put_gives_up_its_private_copy_unless_another_version_has_that_content(other: str) -> None:
    alpha = ready()
    out = alpha.done(replace(alpha.put("checkpoint/a", 5, watched=False), size=1 << 21))
    made = only(out, f.Log)[0].entry.record
    if other:
        alpha.told("beta", replace(made, name=other, origin="beta"))
    out = alpha.receipt("beta", made) + alpha.receipt("gamma", made)
    items = [item for publish in only(out, f.Publish) for item in publish.items if item.record == made]
    assert [item.spare for item in items] == [not other]


def test_the_record_of_a_newer_version_keeps_an_older_one_from_the_path() -> None:
    alpha = ready()
    older, newer = record("checkpoint/a", 5), record("checkpoint/a", 6, at_ms=NOW + 1)
    alpha.told("beta", newer)
    (publish,) = only(alpha.arrives("beta", older), f.Publish)
    assert publish.items == (f.Publication(older, None),)


def test_a_file_that_is_moved_aside_is_still_held_at_its_new_place() -> None:
    alpha = ready()
    older, newer = record("checkpoint/a", 5), record("checkpoint/a", 6, at_ms=NOW + 1)
    alpha.holds_from("beta", older)
    alpha.arrives("beta", newer, transfer=8)
    alpha.done(e.Published(2, ((newer, place("a", 6)),), moved=(("a", private(5)),)))
    assert alpha.catalog.places(digest(5)) == (private(5),)
    assert alpha.catalog.places(digest(6)) == (place("a", 6),)
    assert alpha.core.ctx.holds(digest(5))


def test_the_files_of_another_node_are_published_below_peers() -> None:
    alpha = ready()
    theirs = record("game/beta/games/x.db", 5)
    (publish,) = only(alpha.arrives("beta", theirs), f.Publish)
    assert publish.items == (named(theirs, "peers/beta/games/x.db"),)


def test_two_nodes_files_of_one_name_do_not_collide() -> None:
    alpha = ready()
    one, other = record("game/beta/games/x.db", 5), record("game/gamma/games/x.db", 6, origin="gamma")
    alpha.holds_from("beta", one)
    alpha.holds_from("gamma", other)
    assert alpha.catalog.places(digest(5))[0].path == "peers/beta/games/x.db"
    assert alpha.catalog.places(digest(6))[0].path == "peers/gamma/games/x.db"


def test_two_kinds_with_one_path_do_not_displace_each_other() -> None:
    kinds = (Kind("one"), Kind("two"))
    alpha = ready(of=fleet(kinds=kinds))
    alpha.holds_from("beta", record("one/x", 5))
    (publish,) = only(alpha.arrives("beta", record("two/x", 6), transfer=8), f.Publish)
    assert publish.items[0].path == "peers/two/x"


def test_held_data_is_published_under_another_name_from_our_own_copy() -> None:
    alpha = ready()
    alpha.holds_from("beta", record(NAME, 5))
    other = record("npz/training/b.npz", 5)
    out = alpha.offer("beta", other, transfer=8) + alpha.settle()
    assert [publish.items for publish in only(out, f.Publish)] == [(named(other, "training/b.npz"),)]
    assert [take.refused for take in takes(out)] == [(m.HAVE,)]


# --- senders that fail ---


def test_data_is_published_under_another_name_while_its_first_place_is_uncommitted() -> None:
    alpha = Bench().boot().connect("beta")
    first, second = record("npz/training/step-1", 5), record("npz/training/latest", 5)
    alpha.told("beta", first, second)
    (publish,) = only(alpha.arrives("beta", first), f.Publish)
    alpha.handle(e.Published(publish.op, ((first, alpha.published_at(publish.items[0])),)))
    out = alpha.offer("beta", second, transfer=8) + alpha.settle()
    assert [item.path for each in only(out, f.Publish) for item in each.items] == ["training/latest"]


def test_a_hooks_put_takes_its_path_from_the_older_one_after_a_failed_write() -> None:
    alpha = ready()
    older = record("checkpoint/a", 5, origin="alpha", meta=(ROTATED_MARK,))
    newer = record("checkpoint/a", 6, origin="alpha", at_ms=NOW + 1, meta=older.meta)
    spooled = place(f".spore/versions/{newer.digest.hex()}", 6, private=True)
    alpha.has(older, newer, places=[replace(place("a", 5), published=True), spooled])
    alpha.core.retention.committed(newer)
    items = [item for publish in only(alpha.tick(), f.Publish) for item in publish.items]
    assert [(item.record, item.path) for item in items] == [(newer, "a")]


def test_content_that_arrives_under_another_name_replaces_the_older_replica_at_a_path() -> None:
    alpha = ready()
    alpha.holds_from("beta", record("checkpoint/a", 5))
    newer = record("checkpoint/a", 6, at_ms=NOW + 1)
    alpha.told("beta", newer)
    alpha.tick()
    alpha.holds_from("beta", record("npz/training/b.npz", 6), transfer=8)
    published = [item.record for publish in only(alpha.tick(), f.Publish) for item in publish.items]
    assert published == [newer]
