"""Sample messages: one of each type with every field set, and strategies for random valid ones."""

from dataclasses import replace
from typing import Any

import msgpack
from hypothesis import settings
from hypothesis import strategies as st

from protocol import messages as m
from protocol.clock import HLC_MAX
from protocol.sketch.fingerprints import PREFIXES
from protocol.sketch.sketch import Sketch
from protocol.swim import claims as c
from protocol.values import ChunkRange, Holding, Member, OfferItem, Presence, Record, Rows, State
from protocol.wire import codec as wire
from protocol.wire.claims import INCARNATION_MAX
from protocol.wire.codec import encode
from protocol.wire.fields import META_ITEMS_MAX

UNHURRIED = settings(deadline=None)  # a loaded machine is no failure
D1, D2 = bytes([1]) * 32, bytes([2]) * 32
S1 = bytes([3]) * 16
RECORD = Record(
    "checkpoint/run-7/step.pt", 123 << 16, "alpha", D1, D2, 70_000, 0o640, meta=(("note", "é"), ("step", 7))
)
HOLDING = Holding("beta", S1, D1, 456 << 16)
MEMBER = Member(
    "alpha", 9 << 16, "10.0.0.5:7946", "training", "nebius", "nebius/eu", S1, True, False, True, Presence.LEFT,
    10, 20, 30, 40, "policy",
)  # fmt: skip

CLAIM = c.Claim("beta", c.Standing.SUSPECT, 7 << 20, 9, "alpha")
SKETCH = Sketch(b"fleet", 4)
SKETCH.apply([1 << 40, 2 << 40, 3])

# One of each type, with no field at its default.
MESSAGES: dict[str, m.Message] = {
    "hello": m.Hello("fleet", MEMBER, 7, (12, 1 << 63), 7 << 20, 9, "0.8.0", "groups rewrites"),
    "rows": m.RowsMessage(Rows((RECORD,), (HOLDING,), (MEMBER,))),
    "cells": m.CellsMessage(SKETCH.cells(0, 3)),
    "cells wanted": m.CellsWanted(900),
    "lacking": m.Lacking((1 << 63, 5)),
    "prints": m.Prints(3, 900, (3 << 40, 7 << 40)),
    "table wanted": m.TableWanted(RECORD.key, 5 << 16),
    "table page": m.TablePage(m.BEFORE_HOLDINGS, [[D1], ["beta"], [S1], [456 << 16], [1]]),
    "ping": c.Ping(5, (CLAIM,)),
    "ack": c.Ack(5, (CLAIM,)),
    "ping request": c.PingRequest(6, "gamma", (CLAIM,)),
    "nack": c.Nack(6),
    "claims": c.Claims((CLAIM, c.Claim("gamma", c.Standing.LEFT, 3))),
    "questions": c.Questions((CLAIM,)),
    "view fold": c.ViewChecksum(1 << 63),
    "view buckets": c.ViewBuckets(tuple(range(c.BUCKETS))),
    "view page": c.ViewPage((CLAIM,), (0, 63)),
    "offer": m.Offer(11, (OfferItem(RECORD, (ChunkRange(0, 1),)), OfferItem(replace(RECORD, hlc=1))), 4),
    "take": m.Take(11, ("", m.BUSY), ((ChunkRange(2, 3), ChunkRange(9, 1)), ())),
    "receipt": m.Receipt(11, (HOLDING,), ((D2, "the disk is full"),)),
    "ask": m.UploadRequest(12, (D1, D2)),
    "unreachable": m.Unreachable(7),
    "inquiry": m.IndirectQuery("alpha", "beta", (RECORD.key,), answer=True),
    "confirm": m.Confirm((D1, D2)),
    "shares": m.RootPeerHello(b"\1" * 16, b"\2" * 16),
    "confirmed": m.Confirmed((D1, D2), (D2,)),
    "farewell": m.Farewell(
        3, 900, (m.Saved("beta", 2, 600),), 1, 300, 1, 300, (m.Unsafe(RECORD.key, D1, 300, 0, "the time was over"),)
    ),
    "pieces": m.Pieces(D1, 0b1_0000_0001, 1 << 9),
    "fetchers": m.Fetchers(D1, ("alpha", "beta")),
    "goodbye": m.Goodbye("nothing at risk"),
    "scope wanted": m.ScopeWanted(first=True, follow=True),
    "scope page": m.ScopePage(more=True),
    "subscribe": m.Subscribe(False),
    "hurry": m.Hurry("a", 7, answer=True),
}


nodes = st.from_regex(r"[a-z0-9](?:[a-z0-9._-]{0,61}[a-z0-9])?", fullmatch=True)
kinds = st.from_regex(r"[a-z][a-z0-9_-]{0,31}", fullmatch=True)
parts = st.text(
    st.characters(codec="utf-8", exclude_categories=["Cc"], exclude_characters="/"), min_size=1, max_size=60
).filter(lambda part: part not in (".", "..", ".spore"))
names = st.builds(lambda kind, path: f"{kind}/{'/'.join(path)}", kinds, st.lists(parts, min_size=1, max_size=3))
digests = st.binary(min_size=32, max_size=32)
stores = st.binary(min_size=16, max_size=16)
stamps = st.integers(0, HLC_MAX)
numbers = st.integers(0, wire.SEQ_MAX)
sentences = st.text(st.characters(codec="utf-8"), max_size=wire.REASON_CHARS_MAX)
short = st.text(st.characters(codec="utf-8"), max_size=64)
meta = st.lists(
    st.tuples(
        st.text(st.characters(codec="utf-8"), max_size=10),
        st.text(st.characters(codec="utf-8"), max_size=10) | st.integers(-wire.SEQ_MAX, wire.SEQ_MAX),
    ),
    max_size=META_ITEMS_MAX,
).map(tuple)
records = st.builds(
    Record,
    name=names,
    hlc=stamps,
    origin=nodes,
    digest=digests,
    blake3=digests,
    size=st.integers(0, wire.SIZE_MAX),
    mode=st.integers(0, 0o7777),
    state=st.sampled_from(State),
    scope=st.sampled_from(["cluster", "peers"]),
    meta=meta,
)
holdings = st.builds(Holding, nodes, stores, digests, numbers, st.booleans())
members = st.builds(
    Member,
    node=nodes,
    seq=numbers,
    address=short,
    role=short,
    provider=short,
    domain=short,
    store=stores,
    ephemeral=st.booleans(),
    excluded=st.booleans(),
    accepting=st.booleans(),
    presence=st.sampled_from(Presence),
    capacity_bytes=numbers,
    used_bytes=numbers,
    at_risk_count=numbers,
    at_risk_bytes=numbers,
    policy_hash=short,
)
stripes = st.lists(st.builds(ChunkRange, st.integers(0, wire.SIZE_MAX), st.integers(0, wire.SIZE_MAX)), max_size=3).map(
    tuple
)


def few(values: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.lists(values, max_size=3).map(tuple)


prints = st.integers(0, (1 << 64) - 1)
claims = st.builds(
    c.Claim,
    nodes,
    st.sampled_from(c.Standing),
    st.integers(0, INCARNATION_MAX),
    numbers,
    st.one_of(st.just(""), nodes),
)


def sketch_of(items: list[int]) -> Sketch:
    sketch = Sketch(b"fleet", 8)
    sketch.apply(items)
    return sketch


folds = st.tuples(numbers, st.integers(0, (1 << 64) - 1))
messages = st.one_of(
    st.builds(m.Hello, short, members, numbers, folds, st.integers(0, INCARNATION_MAX), numbers),
    st.builds(m.RowsMessage, st.builds(Rows, few(records), few(holdings), few(members)), st.booleans()),
    st.lists(prints, max_size=20, unique=True).map(lambda items: m.CellsMessage(sketch_of(items).cells(0, 8))),
    st.builds(m.CellsWanted, st.integers(0, wire.FINGERPRINTS_MAX)),
    st.builds(m.Lacking, few(prints)),
    st.builds(c.Ping, numbers, few(claims)),
    st.builds(c.Ack, numbers, few(claims)),
    st.builds(c.PingRequest, numbers, nodes, few(claims)),
    st.builds(c.Nack, numbers),
    st.builds(c.Claims, few(claims)),
    st.builds(c.Questions, few(claims)),
    st.builds(c.ViewChecksum, prints),
    st.builds(c.ViewBuckets, st.lists(prints, min_size=c.BUCKETS, max_size=c.BUCKETS).map(tuple)),
    st.builds(c.ViewPage, few(claims), few(st.integers(0, c.BUCKETS - 1))),
    st.builds(m.Prints, st.integers(0, PREFIXES - 1), st.just(PREFIXES), few(prints)),
    st.builds(m.Offer, numbers, few(st.builds(OfferItem, records, stripes)), numbers),
    st.lists(st.tuples(sentences, stripes), max_size=3).flatmap(
        lambda pairs: st.builds(
            m.Take, numbers, st.just(tuple(why for why, _ in pairs)), st.just(tuple(gaps for _, gaps in pairs))
        )
    ),
    st.builds(m.Receipt, numbers, few(holdings), few(st.tuples(digests, sentences))),
    st.builds(m.UploadRequest, numbers, few(digests)),
    st.builds(m.Unreachable, numbers),
    st.builds(m.Confirm, few(digests), st.integers(1, wire.SEQ_MAX), few(nodes), few(numbers)),
    st.builds(m.Confirmed, few(digests), few(digests), few(digests), st.integers(1, wire.SEQ_MAX), few(digests)),
    st.builds(m.IndirectQuery, nodes, nodes, few(records.map(lambda r: r.key)), st.booleans()),
    st.builds(
        m.Farewell,
        *[st.integers(0, 9)] * 2,
        st.just((m.Saved("beta", 2, 600),)),
        *[st.integers(0, 9)] * 4,
        st.builds(lambda r, why: (m.Unsafe(r.key, r.digest, r.size, 0, why),), records, sentences),
    ),
    st.builds(m.Goodbye, sentences),
    st.builds(m.ScopeWanted, st.booleans(), st.booleans(), st.sampled_from([(), ("run7", "run8")])),
    st.builds(m.ScopePage, st.booleans()),
    st.builds(m.Subscribe, st.booleans()),
    st.builds(m.Hurry, st.just("a"), st.integers(0, 1 << 48), st.booleans()),
)


def packed(message: m.Message) -> list[Any]:
    fields = msgpack.unpackb(encode(message), raw=False)
    assert isinstance(fields, list)
    return fields


def is_one_sentence(problem: Exception) -> None:
    said = str(problem)
    assert said
    assert "\n" not in said
    assert len(said) < 600
    assert not said.endswith("Error")
