"""Tests the choice among published configurations, and the pages that carry documents."""

from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.gossip.config_history import VERSIONS_KEPT, ConfigHistory, ConfigVersion, version_of
from protocol.gossip.documents import CONFIGS, PAGE_CHARACTERS, assemble, folder_of, split
from protocol.values import NO_DIGEST, Record
from protocol.wire.rows import pack_record, unpack_record

FIRST = ConfigHistory().successor("a", 100, "first", "text")


def after(parent: ConfigVersion, issuer: str, at: int = 200, joined: str = "") -> ConfigVersion:
    return ConfigHistory([parent]).successor(issuer, at, "a change", f"{issuer} {at}", joined)


def pages(document: str) -> list[Record]:
    named = split(f"{CONFIGS}/1/a", document)
    return [Record(name, 1, "a", NO_DIGEST, NO_DIGEST, 0, meta=meta) for name, meta in named]


def test_concurrent_changes_resolve_alike_in_any_order_and_only_the_loser_reports_it() -> None:
    early, late = after(FIRST, "a", 200), after(FIRST, "b", 201)
    for order in permutations([FIRST, early, late]):
        history = ConfigHistory(order[1:], installed=order[0])
        assert history.current == late
        assert (history.lost_changes("a"), history.lost_changes("b")) == ([early], [])
    assert ConfigHistory([FIRST, early, late, after(late, "a")]).lost_changes("a") == []
    assert ConfigHistory([FIRST, early, late, after(late, "a", joined="d")]).lost_changes("a") == [early]
    longer = after(early, "a", 150)
    assert ConfigHistory([FIRST, early, late, longer]).current == longer
    assert ConfigHistory([FIRST, late, longer]).lost_changes("b") == []  # not until the fork is known


def test_a_node_installs_each_version_once_and_never_an_older_one() -> None:
    second = after(FIRST, "a")
    assert ConfigHistory([FIRST, second], FIRST).to_install() == second
    assert ConfigHistory([FIRST, second], second).to_install() is None
    assert ConfigHistory([FIRST], second).to_install() is None
    assert ConfigHistory([FIRST], second).to_publish_again() == second
    assert ConfigHistory([second], second).to_publish_again() is None


def test_a_join_that_lost_is_repeated_once() -> None:
    join, change = after(FIRST, "a", 200, "d"), after(FIRST, "b", 201)
    history = ConfigHistory([FIRST, join, change])
    assert (history.lost_joins("a"), history.lost_changes("a")) == ([join], [])
    assert ConfigHistory([FIRST, join, change, after(change, "a", joined="d")]).lost_joins("a") == []


def test_the_history_uses_a_bounded_number_of_names() -> None:
    versions = [FIRST]
    for _ in range(2 * VERSIONS_KEPT):
        versions.append(after(versions[-1], "a"))
    assert len({version.slot for version in versions}) == VERSIONS_KEPT


def test_a_malformed_version_is_ignored() -> None:
    assert version_of({**FIRST.payload(), "later": 1}) == FIRST
    assert [version_of(each) for each in ([], {}, {**FIRST.payload(), "number": "1"})] == [None] * 3


def test_a_document_needs_all_of_its_pages_and_each_fits_a_record() -> None:
    document = "".join(map(str, range(PAGE_CHARACTERS)))
    records = [unpack_record(pack_record(record)) for record in pages(document)]
    assert {folder_of(record.name) for record in records} == {CONFIGS}
    assert assemble([*pages("other"), *reversed(records)]) == ["other", document]
    assert assemble(records[1:]) == []


@pytest.mark.costly
@settings(max_examples=50, derandomize=True)
@given(st.dictionaries(st.sampled_from(["of", "pages", "text"]), st.text(max_size=3) | st.integers(), min_size=1))
def test_a_damaged_page_never_yields_another_document(changes: dict[str, str | int]) -> None:
    (page,) = pages("document")
    damaged = Record(page.name, 2, "x", NO_DIGEST, NO_DIGEST, 0, meta=tuple((dict(page.meta) | changes).items()))
    assert assemble([damaged]) in ([], ["document"])
