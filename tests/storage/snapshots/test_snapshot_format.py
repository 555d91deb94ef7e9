"""Tests that a snapshot's listing survives any sequence of changes, and that its parsers reject garbage cleanly."""

import json
from contextlib import suppress
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.chunks import digest_of
from storage.snapshots import listing as module
from storage.snapshots.entries import Entry, InvalidSnapshotError
from storage.snapshots.index import Index, Part, parse_index
from storage.snapshots.listing import Listing, Subset, joined
from tests.support.calls import counted

pytestmark = pytest.mark.costly

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text("fdl/.\0a", max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("a", max_size=1), inner, max_size=1),
    max_leaves=5,
)


@pytest.mark.parametrize("seed", range(3))
def test_layers_always_add_up_to_the_listing(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INDEX_ROWS_MAX", 3)
    monkeypatch.setattr(module, "PAGE_ROWS", 40)
    chance, listing, pages, depths = Random(seed), Listing(), {}, set()

    def store(page: bytes) -> Part:
        pages[part := Part(digest_of(page)[0], len(page))] = page
        return part

    for count in (150, *(chance.randint(1, 4) for _ in range(80))):
        for _ in range(count):
            path = joined(chance.choice(sorted(listing.folders)), chance.choice("abcdefgh\udcff"))
            if chance.random() < 0.15:
                listing.remove(path)
            else:
                listing.put(Entry(path, 0, chance.choice("dll"), 0o755, chance.randrange(99), "target"))
        loaded = Listing.load(parse_index(listing.seal(store).encode()), pages.__getitem__)
        assert (loaded.folders, loaded.files) == (listing.folders, listing.files)
        depths.add(len(listing.index.layers))
        paths = [entry.path for entry in listing.below()] or ["a"]
        wanted = [path, chance.choice(paths)]  # the first may just have been removed
        prefix = chance.choice(paths)
        subset = Listing.load(parse_index(listing.index.encode()), pages.__getitem__, Subset(wanted, [prefix]))
        wanted += [each for each in paths if each.startswith(prefix)]
        assert list(map(subset.get, wanted)) == list(map(listing.get, wanted))
        assert {*subset.below()} <= {*listing.below()}
        listing = chance.choice((listing, listing, loaded))
    assert 2 <= max(depths) <= 4


def test_one_file_costs_one_page_and_its_own_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAGE_ROWS", 50)
    listing, pages = Listing(), {}
    for number in range(500):
        listing.put_with_parents(Entry(f'games/"{number}é', 0, "l", 0o755, 0, "target"))

    def store(page: bytes) -> Part:
        pages[part := Part(digest_of(page)[0], len(page))] = page
        return part

    index = listing.seal(store)
    examined = counted(monkeypatch, Subset, "has")
    parsed = counted(monkeypatch, module, "parse")
    subset = Listing.load(index, pages.__getitem__, Subset(['games/"321é']))
    assert [entry.path for entry in subset.below()] == ["games", 'games/"321é']
    assert (len(examined), len(parsed)) == (2 * module.PAGE_ROWS, 2)  # the parent is on another page


@settings(max_examples=150, derandomize=True, deadline=None, database=None)
@given(st.integers(0, 15), JSON)
def test_a_garbled_field_is_accepted_or_rejected_but_never_crashes(position: int, value: Any) -> None:
    row: list[Any] = ["a", 2, "f", 0o644, 0, "0" * 64, [[1, 0, 5]]]
    fields = json.loads(Index(parts={1: Part(bytes(32), 5)}).encode()) | {"rows": [row]}
    if position < len(row):
        row[position] = value
    else:
        fields[sorted(fields)[position - len(row)]] = value
    with suppress(InvalidSnapshotError):
        listing = Listing.load(parse_index(json.dumps(fields).encode()), lambda part: b"garbage")
        assert all(".." not in entry.path.split("/") and entry.size >= 0 for entry in listing.below())
