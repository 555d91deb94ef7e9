"""The catalog cache returns the same results as the manifest after any history."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from functools import partial
from itertools import cycle
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.catalog import STATEMENTS_MAX, VERSIONS_MAX
from protocol.catalog_cache import ANSWER_ROWS_MAX, GENERATION_MS, KEPT_MAX, TABLE_BYTES, CatalogCache
from protocol.context import Context
from protocol.fleet import Fleet
from protocol.values import NO_DIGEST, Batch, HoldingKey, RecordKey, Rows
from simulations.engine.manifest import MemoryCatalog
from tests.support.disks.catalogs import (
    CLUSTER,
    D1,
    D2,
    NODE,
    S1,
    S2,
    answers,
    groups,
    holding,
    keys,
    place,
    put,
    record,
)

NAMES = ["model/a", "model/a/b", "game/alpha/x", "game/beta/\u00fc", "npz/\U0001f600"]
PATHS = ["a", "a/b", "b"]


def pair() -> tuple[MemoryCatalog, CatalogCache]:
    manifest = MemoryCatalog(CLUSTER, NODE)
    return manifest, CatalogCache(manifest, tuple)


def commit(recent: CatalogCache, *batches: Batch) -> None:
    for batch in batches:
        recent.begin(batch)
    for batch in batches:
        recent.committed(batch)


class Deaf:
    """A manifest that fails the test if it is queried."""

    def __getattr__(self, name: str) -> Any:
        def ask(*_arguments: object) -> None:
            raise AssertionError(f"the manifest was asked for {name}")

        return ask


def questions(recent: CatalogCache) -> list[Callable[[], object]]:
    """Return each lookup separately, so that cached and uncached entries of different tables are mixed."""
    asked: list[Callable[[], object]] = [lambda: None, lambda: recent.expect(NAMES, [D1, D2], PATHS, shared=[D1, D2])]
    asked += [partial(recent.versions, name) for name in NAMES]
    asked += [partial(recent.place, path) for path in PATHS]
    for digest in (NO_DIGEST, D1, D2):
        asked += [partial(look_up, digest) for look_up in (recent.sharers, recent.places, recent.holdings)]
    return asked


@pytest.mark.slow
@pytest.mark.system
@given(groups, st.lists(st.integers(0, 18), min_size=1, max_size=60), st.lists(keys, max_size=4))
@settings(max_examples=100, deadline=None)
def test_the_cache_equals_the_manifest_after_any_history(
    history: list[list[Batch]], moments: list[int], asked: list[RecordKey]
) -> None:
    """Lookups run before a commit, between the commit and `Durable`, and while the core processes a group."""
    manifest, recent = pair()
    ask = questions(recent)
    moment = cycle(moments)

    def look() -> None:
        ask[next(moment)]()
        ask[next(moment)]()

    for group in history:
        for batch in group:
            recent.begin(batch)
            look()
        manifest.apply(group)
        look()
        for batch in group:
            recent.committed(batch)
            look()
        assert [recent.record(key) for key in asked] == [manifest.record(key) for key in asked]
        kept = deepcopy(recent, {id(manifest): manifest})  # querying the original would fill it
        assert answers(kept) == answers(manifest)
        kept.expect(NAMES, [D1, D2], PATHS, shared=[D1, D2])
        assert answers(kept) == answers(manifest)


def test_the_previous_state_of_a_path_or_name_need_not_be_cached() -> None:
    manifest, recent = pair()
    before, after = put(place("a"), record()), Batch(places=(place("a", D2),), forget_records=(record().key,))
    manifest.apply([before])
    assert recent.places(D1) == (place("a"),)
    assert recent.sharers(D1) == (record(),)
    manifest.apply([after])
    commit(recent, after)
    assert recent.places(D1) == recent.sharers(D1) == ()
    assert recent.places(D2) == (place("a", D2),)


def test_cached_or_committed_rows_are_not_queried_again() -> None:
    _, recent = pair()
    recent.expect(["model/a.pth", "model/b"], [D1, D2], ["a", "b"])
    assert recent.sharers(D1) == ()
    assert recent.places(D1) == ()
    recent._catalog = Deaf()  # type: ignore[assignment]
    commit(recent, put(record(), holding(), place("a")))
    assert recent.versions("model/a.pth") == recent.sharers(D1) == (record(),)
    assert recent.record(record().key) == record()
    assert recent.holdings(D1) == (holding(),)
    assert recent.places(D1) == (place("a"),)
    assert recent.place("a") == place("a")
    assert recent.holding(HoldingKey(D1, "beta", S2)) is None
    assert recent.versions("model/b") == ()


def test_a_retraction_is_cached_but_is_no_present_holding() -> None:
    manifest, recent = pair()
    batches = [put(holding(seq=1)), put(holding(seq=5, present=False)), put(holding(seq=3))]
    recent.holdings(D1)
    manifest.apply(batches)
    commit(recent, *batches)
    assert recent.holdings(D1) == ()
    assert recent.holding(HoldingKey(D1, "alpha", S1)) == holding(seq=5, present=False)


def test_after_a_refused_row_or_a_failure_the_manifest_is_asked_again() -> None:
    _, recent = pair()
    recent.versions("model/a.pth")
    commit(recent, put(record()))
    assert recent.versions("model/a.pth") == (record(),)
    recent.forget()
    assert recent.versions("model/a.pth") == ()


@pytest.mark.parametrize("refused", [False, True])
def test_a_row_that_the_manifest_refused_is_not_remembered(refused: bool) -> None:
    """This test's manifest stores no row at all, and may or may not report that."""
    ctx = Context(NODE, S1, Fleet("c"), CatalogCache(MemoryCatalog(CLUSTER, NODE), tuple), lambda: None)
    assert ctx.versions("model/a.pth") == []
    ctx.commit(put(record()), lambda: None)
    assert ctx.versions("model/a.pth") == [record()]
    ctx.durable(1, refused)
    assert ctx.versions("model/a.pth") == ([] if refused else [record()])


def test_a_failed_commit_is_not_remembered_even_where_it_was_seen() -> None:
    manifest, recent = pair()
    ctx = Context(NODE, S1, Fleet("c"), recent, lambda: None)
    ctx.commit(put(record()), lambda: None)
    manifest.apply([put(record())])
    assert recent.sharers(D1) == recent.versions("model/a.pth") == (record(),)
    manifest.restore(MemoryCatalog(CLUSTER, NODE).snapshot())
    ctx.failed(1, 1, "no space left on device")
    assert ctx.versions("model/a.pth") == []
    assert recent.sharers(D1) == ()


def test_a_row_read_before_its_durable_event_does_not_hide_the_affected_digests() -> None:
    """Otherwise data that a version needs would seem unreferenced."""
    manifest, recent = pair()
    manifest.apply([put(place("a"))])
    assert recent.sharers(D1) == ()
    assert recent.places(D1) == (place("a"),)
    batch = put(record(), place("a", D2))
    recent.begin(batch)
    manifest.apply([batch])
    assert recent.versions("model/a.pth") == (record(),)
    assert recent.place("a") == place("a", D2)
    recent.committed(batch)
    assert recent.sharers(D1) == (record(),)
    assert recent.places(D1) == ()


def test_long_results_are_not_cached_and_are_truncated_like_the_manifests() -> None:
    manifest, recent = pair()
    for many in (ANSWER_ROWS_MAX, ANSWER_ROWS_MAX + 1, VERSIONS_MAX, VERSIONS_MAX + 1):
        batch = Batch(Rows(tuple(record(hlc=number) for number in range(many))))
        recent.versions("model/a.pth")
        manifest.apply([batch])
        commit(recent, batch)
        assert recent.versions("model/a.pth") == manifest.versions("model/a.pth")
    holders = Batch(Rows(holdings=tuple(holding(node=f"n{number}") for number in range(STATEMENTS_MAX + 1))))
    manifest.apply([holders])
    commit(recent, holders)
    assert recent.statements(D1) == manifest.statements(D1)


def test_no_table_grows_beyond_its_bound() -> None:
    _, recent = pair()
    for number in range(3 * KEPT_MAX):
        recent.versions(f"model/{number}")
    assert len(recent._versions._young) + len(recent._versions._old) <= KEPT_MAX


def test_only_the_entries_that_are_not_used_expire() -> None:
    _, recent = pair()
    recent.versions("model/unused")
    recent.versions("model/used")
    recent._catalog = Deaf()  # type: ignore[assignment]
    for now_ms in range(0, 3 * GENERATION_MS, GENERATION_MS // 2):
        recent.tick(now_ms)
        recent.versions("model/used")
    with pytest.raises(AssertionError, match="the manifest was asked"):
        recent.versions("model/unused")


def test_a_table_holds_fewer_large_records_than_small_ones() -> None:
    manifest, recent = pair()
    meta = (("needs", "1" * 2_000),)
    for number in range(KEPT_MAX // 4):
        versions = tuple(replace(record(f"model/{number}", hlc), meta=meta) for hlc in range(1, 9))
        manifest.apply([Batch(Rows(versions))])
        assert len(recent.versions(f"model/{number}")) == 8
    cached = [*recent._versions._young.values(), *recent._versions._old.values()]
    assert 0 < sum(map(len, cached)) * 2_000 < TABLE_BYTES


def test_a_parsed_folder_has_the_rows_of_a_commit_that_is_not_reported_yet() -> None:
    """The sketch has them too, so a node that has caught up would otherwise repeat an alert that a peer has sent."""
    manifest, cache = pair()
    assert cache.parsed_below("model", 10, lambda each: each.name) == []
    batch = Batch(Rows(records=(record("model/a"),)))
    cache.begin(batch)
    manifest.apply([batch])
    assert cache.parsed_below("model", 10, lambda each: each.name) == ["model/a"]
