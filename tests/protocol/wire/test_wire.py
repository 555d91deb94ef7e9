"""The wire format: every message survives a round trip, and its bytes never change."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, get_args

import msgpack
import pytest
from hypothesis import given

from protocol import messages as m
from protocol.values import Holding, Member, OfferItem, Record, Rows
from protocol.wire import codec as wire
from protocol.wire import rows as wire_rows
from protocol.wire.codec import decode, encode
from protocol.wire.fields import UnknownMessageError, WireError
from tests.support.core.wire_messages import (
    D1,
    MESSAGES,
    RECORD,
    UNHURRIED,
    holdings,
    is_one_sentence,
    members,
    messages,
    packed,
    records,
)

# The encoded sample messages. Nodes of two releases can talk only while these stay the same. A change needs a new
# VERSION, unless it only appends fields (see the docstring of codec.py).
FROZEN = {
    "table wanted": ("94012593b8636865636b706f696e742f72756e2d372f737465702e7074ce007b0000a5616c706861ce00050000"),
    "table page": (
        "94012693c400a0c4009591c420010101010101010101010101010101010101010101010101010101010101010191a4626574"
        "6191c4100303030303030303030303030303030391ce01c800009101"
    ),
    "unreachable": "93011d07",
    "inquiry": (
        "960124a5616c706861a4626574619193b8636865636b706f696e742f72756e2d372f737465702e7074ce007b0000a5616c706861c3"
    ),
    "shares": "940123c41001010101010101010101010101010101c41002020202020202020202020202020202",
    "confirm": (
        "93012192c4200101010101010101010101010101010101010101010101010101010101010101c42002020202020202020202"
        "02020202020202020202020202020202020202020202"
    ),
    "confirmed": (
        "94012292c4200101010101010101010101010101010101010101010101010101010101010101c42002020202020202020202"
        "0202020202020202020202020202020202020202020291c42002020202020202020202020202020202020202020202020202"
        "02020202020202"
    ),
    "hello": (
        "9c0101a5666c656574dc0010a5616c706861ce00090000ad31302e302e302e353a37393436a8747261696e696e67a66e6562"
        "697573a96e65626975732f6575c41003030303030303030303030303030303c3c2c3010a141e28a6706f6c69637907920ccf"
        "8000000000000000ce0070000009c3c3a5302e382e30af67726f757073207265777269746573"
    ),
    "rows": (
        "950102919ab8636865636b706f696e742f72756e2d372f737465702e7074ce007b0000a5616c706861c42001010101010101"
        "01010101010101010101010101010101010101010101010101c4200202020202020202020202020202020202020202020202"
        "020202020202020202ce00011170cd01a000a7636c75737465729292a46e6f7465a2c3a992a473746570079195a462657461"
        "c41003030303030303030303030303030303c420010101010101010101010101010101010101010101010101010101010101"
        "0101ce01c80000c391dc0010a5616c706861ce00090000ad31302e302e302e353a37393436a8747261696e696e67a66e6562"
        "697573a96e65626975732f6575c41003030303030303030303030303030303c3c2c3010a141e28a6706f6c696379"
    ),
    "cells": (
        "930103c43f010000030003000000000000000300000000030000030000000003000000000000000200000000000000010000"
        "03f012d474c401009593c8a5012032a1e1d1"
    ),
    "cells wanted": "930109cd0384",
    "lacking": "93010a92cf800000000000000005",
    "prints": "95010b03cd038492cf0000030000000000cf0000070000000000",
    "ping": "94010c059195a46265746101ce0070000009a5616c706861",
    "ack": "94010d059195a46265746101ce0070000009a5616c706861",
    "ping request": "95010e06a567616d6d619195a46265746101ce0070000009a5616c706861",
    "nack": "93010f06",
    "claims": "9301109295a46265746101ce0070000009a5616c70686195a567616d6d61030300a0",
    "questions": "9301119195a46265746101ce0070000009a5616c706861",
    "view fold": "930112cf8000000000000000",
    "view buckets": (
        "930113dc0040000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f202122232425262728292a2b"
        "2c2d2e2f303132333435363738393a3b3c3d3e3f"
    ),
    "view page": "9401149195a46265746101ce0070000009a5616c70686192003f",
    "offer": (
        "9501040b92929ab8636865636b706f696e742f72756e2d372f737465702e7074ce007b0000a5616c706861c4200101010101"
        "010101010101010101010101010101010101010101010101010101c420020202020202020202020202020202020202020202"
        "0202020202020202020202ce00011170cd01a000a7636c75737465729292a46e6f7465a2c3a992a473746570079192000192"
        "9ab8636865636b706f696e742f72756e2d372f737465702e707401a5616c706861c420010101010101010101010101010101"
        "0101010101010101010101010101010101c42002020202020202020202020202020202020202020202020202020202020202"
        "02ce00011170cd01a000a7636c75737465729292a46e6f7465a2c3a992a473746570079004"
    ),
    "take": "9501050b92a0a462757379929292020392090190",
    "receipt": (
        "9501060b9195a462657461c41003030303030303030303030303030303c42001010101010101010101010101010101010101"
        "01010101010101010101010101ce01c80000c39192c420020202020202020202020202020202020202020202020202020202"
        "0202020202b0746865206469736b2069732066756c6c"
    ),
    "ask": (
        "9401070c92c4200101010101010101010101010101010101010101010101010101010101010101c420020202020202020202"
        "0202020202020202020202020202020202020202020202"
    ),
    "farewell": (
        "9a011903cd03849193a46265746102cd025801cd012c01cd012c9197b8636865636b706f696e742f72756e2d372f73746570"
        "2e7074ce007b0000a5616c706861c4200101010101010101010101010101010101010101010101010101010101010101cd01"
        "2c00b17468652074696d6520776173206f766572"
    ),
    "pieces": ("950115c4200101010101010101010101010101010101010101010101010101010101010101c4020101c4020002"),
    "fetchers": ("940116c420010101010101010101010101010101010101010101010101010101010101010192a5616c706861a462657461"),
    "scope wanted": "94012dc3c3",
    "scope page": "93012ec3",
    "subscribe": "930130c2",
    "hurry": "95012fa16107c3",
    "goodbye": "930108af6e6f7468696e67206174207269736b",
}


# --- round trips ---


@pytest.mark.costly
@UNHURRIED
@given(messages)
def test_every_message_arrives_as_it_was_sent(message: m.Message) -> None:
    assert decode(encode(message)) == message


@pytest.mark.costly
@UNHURRIED
@given(messages)
def test_a_message_has_one_form(message: m.Message) -> None:
    assert encode(decode(encode(message))) == encode(message)


def test_an_empty_message_of_each_kind_arrives() -> None:
    empty = (
        m.Offer(0, ()),
        m.Take(0, (), ()),
        m.Receipt(0, ()),
        m.UploadRequest(0, ()),
        m.Pieces(D1, 0, 0),
        m.Fetchers(D1, ()),
    )
    for message in (m.RowsMessage(Rows()), *empty):
        assert decode(encode(message)) == message


def test_a_fixed_message_of_every_type_has_the_bytes_it_always_had() -> None:
    assert {type(message) for message in MESSAGES.values()} == set(get_args(m.Message))
    assert {kind: encode(message).hex() for kind, message in MESSAGES.items()} == FROZEN


def test_an_offer_to_pull_says_so_in_an_optional_field() -> None:
    offer = m.Offer(11, (OfferItem(RECORD),))
    assert packed(replace(offer, pull=True)) == [*packed(offer), True]
    assert decode(encode(replace(offer, pull=True))) == replace(offer, pull=True)
    assert decode(msgpack.packb([*packed(offer), "what a later release says there"])) == offer


@pytest.mark.parametrize("kind", sorted(FROZEN))
def test_the_frozen_bytes_still_mean_the_same(kind: str) -> None:
    assert decode(bytes.fromhex(FROZEN[kind])) == MESSAGES[kind]


def test_spared_digests_are_in_an_optional_field() -> None:
    confirmed = MESSAGES["confirmed"]
    assert isinstance(confirmed, m.Confirmed)
    spared = replace(confirmed, spared=confirmed.asked)
    assert packed(spared) == [*packed(confirmed), list(confirmed.asked)]
    assert decode(encode(spared)) == spared


# --- what a later version may add ---


@pytest.mark.parametrize("kind", sorted(MESSAGES))
def test_fields_beyond_those_known_are_ignored(kind: str) -> None:
    longer = [*packed(MESSAGES[kind]), b"a later field", {"with": ["anything", None]}]
    assert decode(msgpack.packb(longer)) == MESSAGES[kind]


def test_the_release_in_a_hello_is_cut_to_its_limit():
    hello = MESSAGES["hello"]
    assert decode(encode(replace(hello, release="9" * 100))) == replace(hello, release="9" * 64)


def test_fields_beyond_those_known_are_ignored_in_rows_too() -> None:
    fields = packed(MESSAGES["rows"])
    for table in fields[2:5]:
        table[0].append("a later field")
    assert decode(msgpack.packb(fields)) == MESSAGES["rows"]


@pytest.mark.parametrize("number", [0, 98, 99, -1, 1 << 40, True, "1", None, [1], 1.0])
def test_an_unknown_type_has_its_own_error_so_that_it_can_be_ignored(number: object) -> None:
    with pytest.raises(UnknownMessageError) as caught:
        decode(msgpack.packb([wire.VERSION, number, "whatever"]))
    is_one_sentence(caught.value)


@pytest.mark.parametrize("version", [0, 2, 255, True, 1.0, "1", None])
def test_another_version_is_refused_whatever_follows(version: object) -> None:
    with pytest.raises(WireError, match="version") as caught:
        decode(msgpack.packb([version, *packed(MESSAGES["goodbye"])[1:]]))
    assert not isinstance(caught.value, UnknownMessageError)
    is_one_sentence(caught.value)


# --- plain structures, for the log and the manifest ---


@pytest.mark.costly
@UNHURRIED
@given(records, holdings, members)
def test_rows_can_be_packed_one_by_one(record: Record, holding: Holding, member: Member) -> None:
    assert wire_rows.unpack_record(msgpack.unpackb(msgpack.packb(wire_rows.pack_record(record)))) == record
    assert wire_rows.unpack_holding(msgpack.unpackb(msgpack.packb(wire_rows.pack_holding(holding)))) == holding
    assert wire_rows.unpack_member(msgpack.unpackb(msgpack.packb(wire_rows.pack_member(member)))) == member


def outcome(unpack: Callable[[list[Any]], object], rows: list[Any]) -> object:
    try:
        return unpack(rows)
    except WireError as refusal:
        return str(refusal)


JUNK: tuple[object, ...] = (
    None,
    True,
    -1,
    3,
    1 << 63,
    1.5,
    "",
    "Ü b",
    b"",
    bytes(32),
    [],
    [1],
    [["a", 1]],
    {},
    {"a": 1},
)


@pytest.mark.parametrize("at", range(11))
def test_bulk_validation_agrees_with_row_by_row_validation(at: int) -> None:
    version = Record("model/a.pth", 5, "alpha", bytes(32), bytes(32), 1, meta=(("copies", 3),))
    stated = Holding("alpha", bytes(16), bytes(32), 5)
    for many, one, row in (
        (wire_rows.unpack_records, wire_rows.unpack_record, wire_rows.pack_record(version)),
        (wire_rows.unpack_holdings, wire_rows.unpack_holding, wire_rows.pack_holding(stated)),
    ):
        assert many([]) == ()
        assert many([row, row]) == (one(row), one(row))
        for junk in JUNK:  # instead of a field, or appended
            odd = [*row[:at], junk, *row[at + 1 :]]
            for rows in ([odd], [row, row, odd], [odd, row]):
                assert outcome(many, rows) == outcome(lambda rows, one=one: tuple(map(one, rows)), rows)
            assert outcome(many, [row, junk]) == outcome(lambda rows, one=one: tuple(map(one, rows)), [row, junk])


def test_a_reason_longer_than_the_bound_is_clipped_by_its_sender() -> None:
    """A name of 1,024 bytes quoted in a reason would make the message unreadable, and its sender banned."""
    long = "x" * 2_000
    for message in (
        m.Take(1, (long,), ((),)),
        m.Receipt(1, (), ((bytes(32), long),)),
        m.Goodbye(long),
    ):
        assert wire.decode(wire.encode(message)) != message


def test_a_batch_says_so_in_an_optional_field() -> None:
    batch = m.RowsMessage(Rows(), routine=True)
    assert encode(batch).hex() == "970102909090c2c3"
    assert decode(encode(batch)) == batch
