"""The page on the wire protocol matches the codec."""

from dataclasses import fields, is_dataclass
from typing import get_args

import pytest

from protocol import values
from protocol.messages import Message, Saved, Unsafe
from protocol.swim.claims import PAGE_CLAIMS_MAX, PROBE_CLAIMS_MAX, Claim
from protocol.wire import codec
from protocol.wire.codec import _TABLE
from tests.docs.pages import read, rows

pytestmark = pytest.mark.lint

PROTOCOL = read("internals/protocol.md")
NUMBERS = {kind: number for number, (kind, *_) in _TABLE.items()}
STRUCTURES = (
    *(values.Record, values.Holding, values.Member, values.OfferItem, values.ChunkRange),
    *(Claim, Saved, Unsafe),
)
FLATTENED = {"rows": values.Rows, "key": values.RecordKey}  # the wire has their fields inline
BOUNDS = {
    ("RowsMessage", "records"): codec.ROWS_MAX,
    ("Lacking", "fingerprints"): codec.FINGERPRINTS_MAX,
    ("Offer", "parcels"): codec.OFFER_ITEMS_MAX,
    ("Fetchers", "nodes"): codec.FETCHERS_MAX,
    ("Farewell", "saved"): codec.SAVED_MAX,
    ("Ping", "claims"): PROBE_CLAIMS_MAX,
    ("Claims", "claims"): PAGE_CLAIMS_MAX,
}


def fields_of(kind: type) -> list[str]:
    """Return the field names in wire order."""
    names = [field.name for field in fields(kind) if field.init] if is_dataclass(kind) else list(kind._fields)  # type: ignore[attr-defined]
    return [part for name in names for part in (fields_of(FLATTENED[name]) if name in FLATTENED else [name])]


def types_by_field(cell: str) -> dict[str, str]:
    """Parse a cell such as "`number` number; `target` node"."""
    pairs = [field.split(" ", 1) for field in cell.split("; ")]
    return {name.strip("`"): written for name, written in pairs}


MESSAGES = {name.strip("`"): types_by_field(cell) for _, name, cell, _ in rows(PROTOCOL, "number", "message")}
DOCUMENTED_STRUCTURES = {name: types_by_field(cell) for name, cell, _ in rows(PROTOCOL, "structure", "fields")}


def test_the_documented_messages_and_numbers_match_the_codec() -> None:
    documented = {name.strip("`"): int(number) for number, name, *_ in rows(PROTOCOL, "number", "message")}
    assert documented == {kind.__name__: NUMBERS[kind] for kind in get_args(Message)}


@pytest.mark.parametrize("kind", get_args(Message), ids=lambda kind: kind.__name__)
def test_the_fields_of_a_message_are_documented_in_their_order(kind: type) -> None:
    documented = MESSAGES[kind.__name__]
    assert list(documented) == fields_of(kind)
    required = [field for field, written in documented.items() if "optional" not in written]
    assert len(required) == _TABLE[NUMBERS[kind]][1]


def test_the_bounds_of_lists_match_the_codec() -> None:
    for (name, field), bound in BOUNDS.items():
        assert f"list ({bound:,})" in MESSAGES[name][field]


@pytest.mark.parametrize("kind", STRUCTURES, ids=lambda kind: kind.__name__)
def test_the_fields_of_a_structure_are_documented_in_their_order(kind: type) -> None:
    assert list(DOCUMENTED_STRUCTURES[kind.__name__]) == fields_of(kind)
