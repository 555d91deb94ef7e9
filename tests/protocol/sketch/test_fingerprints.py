"""Fingerprints distinguish different rows, and never change between releases."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.sketch.fingerprints import (
    cluster_key,
    fingerprint_of_holding,
    fingerprint_of_record,
    holding_fingerprint,
    record_fingerprint,
)
from protocol.values import Holding, Record, State

D1, D2 = bytes([1]) * 32, bytes([2]) * 32
S1, S2 = bytes([3]) * 16, bytes([4]) * 16
KEY = cluster_key("fleet")
RECORD = Record("model/best.pth", 5 << 16, "alpha", D1, D2, 70_000)
HOLDING = Holding("beta", S1, D1, 9)


def test_fingerprints_never_change() -> None:
    """Nodes of two releases compare them. Different values would make them exchange all rows forever."""
    assert record_fingerprint(KEY, RECORD) == 0x0101014DE8F93801
    assert holding_fingerprint(KEY, HOLDING) == 0x01010158858F0DBF


def test_every_significant_field_changes_the_fingerprint() -> None:
    rows = [
        RECORD,
        replace(RECORD, name="model/best.pt"),
        replace(RECORD, hlc=6 << 16),
        replace(RECORD, origin="beta"),
        replace(RECORD, digest=D2),
        replace(RECORD, state=State.DELETED),
    ]
    holdings = [
        HOLDING,
        HOLDING._replace(node="alpha"),
        HOLDING._replace(store=S2),
        HOLDING._replace(digest=D2),
    ]
    prints = [record_fingerprint(KEY, row) for row in rows] + [holding_fingerprint(KEY, row) for row in holdings]
    assert len({*prints}) == len(prints)
    assert all(0 <= value < 1 << 64 for value in prints)


def test_insignificant_fields_do_not_change_the_fingerprint() -> None:
    """A new sequence number or different meta fields must not make a node stream its rows."""
    assert holding_fingerprint(KEY, HOLDING._replace(seq=10)) == holding_fingerprint(KEY, HOLDING)
    assert record_fingerprint(KEY, replace(RECORD, meta=(("a", 1),))) == record_fingerprint(KEY, RECORD)


def test_rows_of_two_clusters_never_look_alike() -> None:
    other = cluster_key("fleet2")
    assert record_fingerprint(KEY, RECORD) != record_fingerprint(other, RECORD)
    assert holding_fingerprint(KEY, HOLDING) != holding_fingerprint(other, HOLDING)


def test_fingerprints_from_fields_equal_those_from_rows() -> None:
    assert fingerprint_of_record(KEY, RECORD.name, RECORD.hlc, RECORD.origin, 0, D1) == record_fingerprint(KEY, RECORD)
    assert fingerprint_of_holding(KEY, "beta", S1, D1) == holding_fingerprint(KEY, HOLDING)


@pytest.mark.costly
@settings(deadline=None)
@given(st.lists(st.tuples(st.text(st.characters(codec="utf-8"), max_size=8), st.integers(0, 1 << 62)), unique=True))
def test_no_two_names_and_stamps_share_a_fingerprint(rows: list[tuple[str, int]]) -> None:
    prints = {record_fingerprint(KEY, replace(RECORD, name=name, hlc=hlc)) for name, hlc in rows}
    assert len(prints) == len(rows)
