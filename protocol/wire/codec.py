"""The wire format of messages: msgpack, versioned, bounded and validated. No other module imports msgpack.

A message is `[version, type, fields…]`. An unknown type is logged and ignored, and unknown trailing fields are ignored.
Data that must pass through older nodes goes into a record's `meta`, which every node keeps and forwards. A different
`version` is rejected, because the rest of the message cannot be interpreted.
"""

from collections.abc import Sequence
from itertools import starmap
from typing import cast

import msgpack

from protocol import messages as m
from protocol.errors import Limit
from protocol.names import NAME_BYTES_MAX
from protocol.sketch import cells
from protocol.sketch.fingerprints import PREFIXES
from protocol.values import DIGEST_BYTES, STATES, STORE_BYTES, ChunkRange, Digest, OfferItem, Record, Rows
from protocol.wire import tables
from protocol.wire.claims import CLAIMS_TABLE, INCARNATION_MAX
from protocol.wire.fields import (
    Pack,
    Packed,
    UnknownMessageError,
    Unpack,
    WireError,
    are_bytes,
    as_bool,
    as_bytes,
    as_fields,
    as_int,
    as_list,
    as_meta,
    as_node,
    as_text,
    as_tuple,
    shared_field,
    shown,
)
from protocol.wire.rows import (
    SEQ_MAX,
    SIZE_MAX,
    pack_holding,
    pack_member,
    pack_record,
    unpack_holdings,
    unpack_member,
    unpack_records,
)

VERSION = 1
MESSAGE_BYTES_MAX = 4 << 20  # a full offer has 1,000 items of at most 2.5 kB; the rest is headroom
ROWS_MAX = 2_000  # rows per message: one page, which a group commit applies in a few ms
OFFER_ITEMS_MAX = 1_000  # items per offer: one group commit at the receiver
SAVED_MAX = 64  # receivers named in a farewell; an evacuation uses eight at a time
STRIPES_MAX = 4_096  # chunk ranges per item; a more fragmented artifact is requested in parts
PIECES_BYTES_MAX = 256 << 10  # 2^21 pieces of 64 MiB are 128 TiB; a larger artifact is fetched whole
FETCHERS_MAX = 10_000  # in a message: as many as members
FINGERPRINTS_MAX = cells.CELLS_MAX  # per message: more than the largest sketch decodes
REASON_CHARS_MAX = 500  # enough for a human-readable reason
NONCE_BYTES = 16

# --- offer items ---


def _pack_offer_item(p: OfferItem) -> Packed:
    return [pack_record(p.record), _pack_stripes(p.stripes)]


def _unpack_offer_items(value: object) -> tuple[OfferItem, ...]:
    rows = [as_fields(row, 2, "offer item") for row in as_list(value, OFFER_ITEMS_MAX, "offer items")]
    records = unpack_records([record for record, *_ in rows])
    return tuple(OfferItem(record, _unpack_stripes(row[1])) for record, row in zip(records, rows, strict=True))


def _pack_stripes(stripes: Sequence[ChunkRange]) -> Packed:
    return [[s.first, s.count] for s in stripes]


def _unpack_stripes(rows: object) -> tuple[ChunkRange, ...]:
    return as_tuple(rows, STRIPES_MAX, "stripes", _unpack_stripe)


def _unpack_stripe(row: object) -> ChunkRange:
    f = as_fields(row, 2, "stripe")
    return ChunkRange(as_int(f[0], SIZE_MAX, "first chunk"), as_int(f[1], SIZE_MAX, "chunk count"))


# --- messages ---
# A packed field may be a tuple, which msgpack encodes like a list.


def _unpack_fold(value: object) -> tuple[int, int]:
    f = as_fields(value, 2, "fold")
    return (as_int(f[0], SEQ_MAX, "fold count"), as_int(f[1], (1 << 64) - 1, "fold"))


def _pack_rows(x: m.RowsMessage) -> Packed:
    return [
        [pack_record(r) for r in x.rows.records],
        [pack_holding(h) for h in x.rows.holdings],
        [pack_member(member) for member in x.rows.members],
        *([x.backlog, True] if x.routine else [True] if x.backlog else []),
    ]


def _unpack_rows(f: Packed) -> m.RowsMessage:
    return m.RowsMessage(
        Rows(
            unpack_records(as_list(f[0], ROWS_MAX, "records")),
            unpack_holdings(as_list(f[1], ROWS_MAX, "holdings")),
            as_tuple(f[2], ROWS_MAX, "members", unpack_member),
        ),
        backlog=_has_flag(f, 3),
        routine=_has_flag(f, 4),
    )


RELEASE_CHARACTERS_MAX = 64  # a version and a build hash


def _pack_hello(x: m.Hello) -> Packed:
    fields = [x.cluster, pack_member(x.member), x.boot, x.fold, x.incarnation, x.instance]
    unused_flags = [True, True]  # 0.9.0 finds the later fields by their position
    return [*fields, *unused_flags, x.release, x.features]


def _unpack_hello(f: Packed) -> m.Hello:
    """Also decode the shorter `Hello` of an early release, so that its refusal can name the upgrade."""
    return m.Hello(
        cluster=as_text(f[0], 64, "cluster"),
        member=unpack_member(f[1]),
        boot=as_int(f[2], SEQ_MAX, "boot"),
        fold=_unpack_fold(f[3]),
        incarnation=as_int(f[4], INCARNATION_MAX, "incarnation"),
        instance=as_int(f[5], SEQ_MAX, "instance"),
        release=f[8][:RELEASE_CHARACTERS_MAX] if len(f) > 8 and isinstance(f[8], str) else "",
        features=as_text(f[9], 1_000, "features") if len(f) > 9 and isinstance(f[9], str) else "",
    )


def _unpack_prints(f: Packed) -> m.Prints:
    first, end = as_int(f[0], PREFIXES, "first prefix"), as_int(f[1], PREFIXES + 1, "last prefix")
    if first >= end or (first < PREFIXES < end):
        raise WireError(f"the prefix range of a page of row fingerprints cannot go from {first} to {end}")
    return m.Prints(first, end, _fingerprints(f[2]))


def _unpack_offer(f: Packed) -> m.Offer:
    parcels = _unpack_offer_items(f[1])
    pull = _has_flag(f, 3)
    return m.Offer(as_int(f[0], SEQ_MAX, "transfer"), parcels, as_int(f[2], SEQ_MAX, "answers"), pull)


def _pack_take(take: m.Take) -> Packed:
    fields: Packed = [take.transfer, [_clip(why) for why in take.refused], [_pack_stripes(s) for s in take.missing]]
    return [*fields, take.room_bytes, [*map(int, take.limits)]] if take.room_bytes or take.limits else fields


def _unpack_take(f: Packed) -> m.Take:
    refused = as_tuple(f[1], OFFER_ITEMS_MAX, "refusals", _reason)
    missing = as_tuple(f[2], OFFER_ITEMS_MAX, "missing", _unpack_stripes)
    if len(refused) != len(missing):
        raise WireError("invalid reply to an offer: its lists of refusals and missing chunks differ in length")
    rooms = f[3] if _has_list(f, 3) else []
    is_valid = len(rooms) == len(refused) and all(room is None or type(room) is int for room in rooms)
    numbers = f[4] if _has_list(f, 4) and len(f[4]) == len(refused) else []
    limits = tuple(Limit(number) if number in list(Limit) else Limit.NONE for number in numbers)
    return m.Take(as_int(f[0], SEQ_MAX, "transfer"), refused, missing, tuple(rooms) if is_valid else (), limits)


def _unpack_receipt(f: Packed) -> m.Receipt:
    failed = as_tuple(f[2], OFFER_ITEMS_MAX, "failures", _unpack_failure)
    holdings = unpack_holdings(as_list(f[1], OFFER_ITEMS_MAX, "holdings"))
    return m.Receipt(as_int(f[0], SEQ_MAX, "transfer"), holdings, failed)


def _unpack_failure(row: object) -> tuple[Digest, str]:
    f = as_fields(row, 2, "failure")
    return _digest(f[0]), _reason(f[1])


def _unpack_upload_request(f: Packed) -> m.UploadRequest:
    return m.UploadRequest(as_int(f[0], SEQ_MAX, "transfer"), _digests(f[1]))


def _unpack_indirect_query(f: Packed) -> m.IndirectQuery:
    keys = as_tuple(f[2], OFFER_ITEMS_MAX, "artifacts", lambda row: tables.record_key(as_fields(row, 3, "artifact")))
    return m.IndirectQuery(as_node(f[0]), as_node(f[1]), keys, as_bool(f[3], "answer"))


def _has_flag(f: Packed, index: int) -> bool:
    """Whether an optional flag is set. A sender may omit one that is not."""
    return len(f) > index and f[index] is True


def _has_list(f: Packed, index: int) -> bool:
    """Whether an optional list field is present. A sender may omit an empty one."""
    return len(f) > index and type(f[index]) is list


def _reason(value: object) -> str:
    return as_text(value, REASON_CHARS_MAX, "reason")


def _digest(value: object) -> Digest:
    return as_bytes(value, DIGEST_BYTES, "digest")


def _digests(rows: object) -> tuple[Digest, ...]:
    digests = as_list(rows, OFFER_ITEMS_MAX, "digests")
    if are_bytes(digests, DIGEST_BYTES):
        return tuple(digests)
    return tuple(map(_digest, digests))


def _pack_scope_wanted(x: m.ScopeWanted) -> Packed:
    return [x.first, x.follow, x.runs] if x.runs else [x.first, x.follow]


def _unpack_scope_wanted(f: Packed) -> m.ScopeWanted:
    stated = f[2] if _has_list(f, 2) else []
    runs = as_tuple(stated, m.LISTED_RUNS_MAX, "runs", lambda run: as_text(run, NAME_BYTES_MAX, "run"))
    return m.ScopeWanted(as_bool(f[0], "first"), as_bool(f[1], "follow"), runs)


def _pack_confirm(x: m.Confirm) -> Packed:
    return [x.digests, *([x.audit, x.ending, x.checksums] if x.audit or x.ending else [])]


def _unpack_confirm(f: Packed) -> m.Confirm:
    if not _has_list(f, 2):
        return m.Confirm(_digests(f[0]))
    ending = as_tuple(f[2], OFFER_ITEMS_MAX, "ending nodes", as_node)
    stated = f[3] if _has_list(f, 3) else []
    checksums = as_tuple(stated, OFFER_ITEMS_MAX, "checksums", lambda each: as_int(each, SEQ_MAX, "checksum"))
    return m.Confirm(_digests(f[0]), as_int(f[1], SEQ_MAX, "audit"), ending, checksums)


def _pack_confirmed(x: m.Confirmed) -> Packed:
    later = [x.spared, x.audit, x.differing] if x.audit else [x.spared] if x.spared else []
    return [x.asked, x.held, *later]


def _unpack_confirmed(f: Packed) -> m.Confirmed:
    spared = _digests(f[2]) if _has_list(f, 2) else ()
    audit = as_int(f[3], SEQ_MAX, "audit") if len(f) > 3 and type(f[3]) is int else 0
    differing = _digests(f[4]) if _has_list(f, 4) else ()
    return m.Confirmed(_digests(f[0]), _digests(f[1]), spared, audit, differing)


def _pack_farewell(x: m.Farewell) -> Packed:
    named = [[*u.key, u.digest, u.size, u.copies, _clip(u.why)] for u in x.named]
    saved = [[s.node, s.artifacts, s.bytes] for s in x.saved]
    return [x.artifacts, x.bytes, saved, x.unsafe, x.unsafe_bytes, x.lost, x.lost_bytes, named]


def _unpack_farewell(f: Packed) -> m.Farewell:
    totals = [as_int(total, SEQ_MAX, "a total") for total in (*f[:2], *f[3:7])]
    saved = as_tuple(f[2], SAVED_MAX, "saved", _unpack_saved)
    named = as_tuple(f[7], OFFER_ITEMS_MAX, "unsafe", _unpack_unsafe)
    at_risk, at_risk_bytes, unsafe, unsafe_bytes, lost, lost_bytes = totals
    return m.Farewell(at_risk, at_risk_bytes, saved, unsafe, unsafe_bytes, lost, lost_bytes, named)


def _unpack_saved(row: object) -> m.Saved:
    f = as_fields(row, 3, "saved")
    return m.Saved(as_node(f[0]), as_int(f[1], SEQ_MAX, "artifacts"), as_int(f[2], SEQ_MAX, "bytes"))


def _unpack_unsafe(row: object) -> m.Unsafe:
    f = as_fields(row, 7, "unsafe")
    return m.Unsafe(
        key=tables.record_key(f),
        digest=_digest(f[3]),
        size=as_int(f[4], SIZE_MAX, "size"),
        copies=as_int(f[5], SEQ_MAX, "copies"),
        why=_reason(f[6]),
    )


def _pack_bits(pieces: int) -> bytes:
    return pieces.to_bytes(-(-pieces.bit_length() // 8), "little")


def _unpack_bits(value: object, what: str) -> int:
    if type(value) is not bytes or len(value) > PIECES_BYTES_MAX:
        raise WireError(f"{what} must be at most {PIECES_BYTES_MAX} bytes")
    return int.from_bytes(value, "little")


def _unpack_pieces(f: Packed) -> m.Pieces:
    return m.Pieces(_digest(f[0]), _unpack_bits(f[1], "pieces"), _unpack_bits(f[2], "pieces"))


def _unpack_fetchers(f: Packed) -> m.Fetchers:
    nodes = as_tuple(f[1], FETCHERS_MAX, "fetchers", as_node)
    return m.Fetchers(_digest(f[0]), nodes)


# type number -> (class, count of known fields, fields from message, message from fields)
_TABLE: dict[int, tuple[type, int, Pack, Unpack]] = {
    1: (m.Hello, 6, _pack_hello, _unpack_hello),
    2: (m.RowsMessage, 3, _pack_rows, _unpack_rows),
    3: (m.CellsMessage, 1, lambda x: [cells.pack(x.cells)], lambda f: m.CellsMessage(_cells(f[0]))),
    4: (
        m.Offer,
        3,
        lambda x: [x.transfer, [_pack_offer_item(p) for p in x.parcels], x.answers, *([True] if x.pull else [])],
        _unpack_offer,
    ),
    5: (m.Take, 3, _pack_take, _unpack_take),
    6: (
        m.Receipt,
        3,
        lambda x: [
            x.transfer,
            [pack_holding(h) for h in x.holdings],
            [[digest, _clip(why)] for digest, why in x.failed],
        ],
        _unpack_receipt,
    ),
    7: (m.UploadRequest, 2, lambda x: [x.transfer, x.digests], _unpack_upload_request),
    9: (m.CellsWanted, 1, lambda x: [x.count], lambda f: m.CellsWanted(as_int(f[0], cells.CELLS_MAX, "cells"))),
    10: (
        m.Lacking,
        1,
        lambda x: [x.fingerprints, *([True] if x.backlog else [])],
        lambda f: m.Lacking(_fingerprints(f[0]), backlog=_has_flag(f, 1)),
    ),
    11: (m.Prints, 3, lambda x: [x.first, x.end, x.fingerprints], _unpack_prints),
    37: (m.TableWanted, 2, tables.pack_wanted, tables.unpack_wanted),
    38: (m.TablePage, 2, tables.pack_page, lambda f: tables.unpack_page(f, _checked_meta)),
    36: (
        m.IndirectQuery,
        4,
        lambda x: [x.asker, x.asked, x.keys, x.answer],
        _unpack_indirect_query,
    ),
    29: (m.Unreachable, 1, lambda x: [x.transfer], lambda f: m.Unreachable(as_int(f[0], SEQ_MAX, "transfer"))),
    25: (m.Farewell, 8, _pack_farewell, _unpack_farewell),
    21: (m.Pieces, 3, lambda x: [x.digest, _pack_bits(x.have), _pack_bits(x.asked)], _unpack_pieces),
    22: (m.Fetchers, 2, lambda x: [x.digest, x.nodes], _unpack_fetchers),
    8: (m.Goodbye, 1, lambda x: [_clip(x.why)], lambda f: m.Goodbye(_reason(f[0]))),
    45: (m.ScopeWanted, 2, _pack_scope_wanted, _unpack_scope_wanted),
    46: (m.ScopePage, 1, lambda x: [x.more], lambda f: m.ScopePage(as_bool(f[0], "more"))),
    33: (m.Confirm, 1, _pack_confirm, _unpack_confirm),
    34: (m.Confirmed, 2, _pack_confirmed, _unpack_confirmed),
    35: (
        m.RootPeerHello,
        2,
        lambda x: [x.store, x.nonce],
        lambda f: m.RootPeerHello(as_bytes(f[0], STORE_BYTES, "store"), as_bytes(f[1], NONCE_BYTES, "nonce")),
    ),
    47: (
        m.Hurry,
        3,
        lambda x: [x.reader, x.number, x.answer],
        lambda f: m.Hurry(as_node(f[0]), as_int(f[1], SEQ_MAX, "number"), as_bool(f[2], "answer")),
    ),
    48: (m.Subscribe, 1, lambda x: [x.wanted], lambda f: m.Subscribe(as_bool(f[0], "wanted"))),
}
_TABLE |= CLAIMS_TABLE
_NUMBERS = {row[0]: number for number, row in _TABLE.items()}


def _clip(message: str) -> str:
    """Truncate a reason to the receiver's limit, so that a 1,024-byte name in it cannot invalidate the message."""
    return message if len(message) <= REASON_CHARS_MAX else message[: REASON_CHARS_MAX - 1] + "…"


def encode(message: m.Message) -> bytes:
    """Encode a message. The core's batch limits keep the result within `MESSAGE_BYTES_MAX`."""
    number = _NUMBERS[type(message)]
    _, _, pack, _ = _TABLE[number]
    return pack_value([VERSION, number, *pack(message)])


def decode(frame: bytes) -> m.Message:
    """Decode a frame from the network. Raises `WireError` if it is not a valid message."""
    parts = as_list(unpack_value(frame), 64, "message")
    if len(parts) < 2 or type(parts[0]) is not int or parts[0] != VERSION:
        spoken = parts[0] if parts and type(parts[0]) is int else "none"
        raise WireError(f"the peer speaks protocol version {spoken}, this node speaks {VERSION}: upgrade the older")
    number = parts[1]
    if type(number) is not int or number not in _TABLE:
        raise UnknownMessageError(f"message type {shown(number)} is not known here; it is ignored")
    kind, known, _, unpack = _TABLE[number]
    fields = parts[2:]
    if len(fields) < known:
        raise WireError(f"a {kind.__name__} needs {known} fields and has {len(fields)}")
    return cast(m.Message, unpack(fields))


def pack_value(value: object) -> bytes:
    """Encode a plain structure, for WAL entries and manifest columns."""
    return cast(bytes, msgpack.packb(value, use_bin_type=True))


def record_of(row: m.TableRow) -> Record:
    """Build a record from a manifest row, decoding its msgpack `meta` column."""
    name, hlc, origin, digest, blake3, size, mode, state, scope, meta = row
    return Record(name, hlc, origin, digest, blake3, size, mode, STATES[state], scope, _meta(meta) if meta else ())


def _meta(frame: bytes) -> tuple[tuple[str, str | int], ...]:
    fields = unpack_value(frame)
    assert isinstance(fields, list), "a meta was checked before it was packed"
    return tuple(starmap(shared_field, fields))


def _checked_meta(frame: bytes) -> bytes:
    meta = as_meta(unpack_value(frame))
    return pack_value(meta) if meta else b""


def unpack_value(frame: bytes, bytes_max: int = MESSAGE_BYTES_MAX) -> object:
    if len(frame) > bytes_max:
        raise WireError(f"a message of {len(frame)} bytes is over the bound of {bytes_max}")
    try:
        return cast(object, msgpack.unpackb(frame, raw=False, strict_map_key=True))
    except (ValueError, RecursionError, msgpack.exceptions.UnpackException) as error:
        raise WireError(f"a message cannot be decoded: {type(error).__name__} {error}"[:300]) from error


def _fingerprints(value: object) -> tuple[int, ...]:
    return as_tuple(value, FINGERPRINTS_MAX, "fingerprints", lambda item: as_int(item, cells.ITEM_MASK, "fingerprint"))


def _cells(value: object) -> cells.Cells:
    if type(value) is not bytes:
        raise WireError("invalid sketch message: its cells must be bytes")
    try:
        parsed = cells.parse(value)
    except cells.InvalidCellsError as refusal:
        raise WireError(str(refusal)) from refusal
    if parsed.first:
        raise WireError(f"a received sketch must begin with the first cell, not with cell {parsed.first}")
    return parsed
