"""Encodes and validates records, holdings and members, as lists of fields in a fixed order.

Rows arrive in thousands, so they are validated column by column. If that fails, they are decoded one by one, either to
accept fields of a later release or to report the error.
"""

from collections.abc import Sequence

from protocol.clock import HLC_MAX
from protocol.values import DIGEST_BYTES, STATES, STORE_BYTES, Holding, Member, Presence, Record, State
from protocol.wire.fields import (
    Packed,
    WireError,
    are_bytes,
    are_ints,
    are_of,
    as_bool,
    as_bytes,
    as_fields,
    as_int,
    as_meta,
    as_name,
    as_node,
    as_text,
    shown,
)

SIZE_MAX = 1 << 50  # 1 PiB: above any artifact, far below what overflows SQLite's integers
SEQ_MAX = HLC_MAX
STATE_MAX, PRESENCE_MAX = max(State), max(Presence)
RECORD_FIELDS, HOLDING_FIELDS = 10, 5
SCOPES = ("cluster", "peers")


def pack_record(r: Record) -> Packed:
    return [
        r.name,
        r.hlc,
        r.origin,
        r.digest,
        r.blake3,
        r.size,
        r.mode,
        int(r.state),
        r.scope,
        [list(item) for item in r.meta] if r.meta else [],
    ]


def unpack_record(row: object) -> Record:
    f = as_fields(row, RECORD_FIELDS, "record")
    scope = f[8]
    if scope not in SCOPES:
        raise WireError(f"a record's scope must be cluster or peers, not {shown(scope)}")
    return Record(
        name=as_name(f[0]),
        hlc=as_int(f[1], HLC_MAX, "hlc"),
        origin=as_node(f[2]),
        digest=as_bytes(f[3], DIGEST_BYTES, "digest"),
        blake3=as_bytes(f[4], DIGEST_BYTES, "blake3"),
        size=as_int(f[5], SIZE_MAX, "size"),
        mode=as_int(f[6], 0o7777, "mode"),
        state=STATES[as_int(f[7], STATE_MAX, "state")],
        scope=scope,
        meta=as_meta(f[9]),
    )


def unpack_records(rows: Packed) -> tuple[Record, ...]:
    """Decode records from a list whose length the caller has checked."""
    if _are_plain(rows, RECORD_FIELDS):
        columns = list(zip(*rows, strict=True))
        names, stamps, origins, digests, hashes, sizes, modes, states, scopes, metas = columns
        if are_record_columns(columns) and are_of(metas, list):
            known = map(STATES.__getitem__, states)
            carried = [as_meta(meta) if meta else () for meta in metas]
            checked = map(as_name, names)
            return tuple(
                map(
                    Record, checked, stamps, origins, digests, hashes, sizes, modes, known, scopes, carried, strict=True
                )
            )
    return tuple(map(unpack_record, rows))


def are_record_columns(columns: Sequence[Sequence[object]]) -> bool:
    """Whether all columns except the names and metas are valid."""
    _, stamps, origins, digests, hashes, sizes, modes, states, scopes, _ = columns
    return (
        are_ints(stamps, HLC_MAX)
        and are_bytes(digests, DIGEST_BYTES)
        and are_bytes(hashes, DIGEST_BYTES)
        and are_ints(sizes, SIZE_MAX)
        and are_ints(modes, 0o7777)
        and are_ints(states, STATE_MAX)
        and are_of(scopes, str)
        and set(scopes).issubset(SCOPES)
        and are_nodes(origins)
    )


def pack_holding(h: Holding) -> Packed:
    return [h.node, h.store, h.digest, h.seq, h.present]


def unpack_holding(row: object) -> Holding:
    f = as_fields(row, HOLDING_FIELDS, "holding")
    return Holding(
        node=as_node(f[0]),
        store=as_bytes(f[1], STORE_BYTES, "store"),
        digest=as_bytes(f[2], DIGEST_BYTES, "digest"),
        seq=as_int(f[3], SEQ_MAX, "seq"),
        present=as_bool(f[4], "present"),
    )


def unpack_holdings(rows: Packed) -> tuple[Holding, ...]:
    """Decode holdings from a list whose length the caller has checked."""
    if _are_plain(rows, HOLDING_FIELDS):
        nodes, stores, digests, stamps, presents = zip(*rows, strict=True)
        if (
            are_bytes(stores, STORE_BYTES)
            and are_bytes(digests, DIGEST_BYTES)
            and are_ints(stamps, SEQ_MAX)
            and are_of(presents, bool)
            and are_nodes(nodes)
        ):
            return tuple(map(Holding, nodes, stores, digests, stamps, presents, strict=True))
    return tuple(map(unpack_holding, rows))


def _are_plain(rows: Packed, width: int) -> bool:
    """Whether all rows are lists of exactly `width` fields. False if there are none."""
    return are_of(rows, list) and set(map(len, rows)) == {width}


def are_nodes(names: Sequence[object]) -> bool:
    """Whether all values are strings. Raises `WireError` if one is not a valid node name."""
    return are_of(names, str) and all(map(as_node, dict.fromkeys(names)))


def pack_member(x: Member) -> Packed:
    return [
        x.node,
        x.seq,
        x.address,
        x.role,
        x.provider,
        x.domain,
        x.store,
        x.ephemeral,
        x.excluded,
        x.accepting,
        int(x.presence),
        x.capacity_bytes,
        x.used_bytes,
        x.at_risk_count,
        x.at_risk_bytes,
        x.policy_hash,
    ]


def unpack_member(row: object) -> Member:
    f = as_fields(row, 16, "member")
    return Member(
        node=as_node(f[0]),
        seq=as_int(f[1], SEQ_MAX, "seq"),
        address=as_text(f[2], 300, "address"),
        role=as_text(f[3], 64, "role"),
        provider=as_text(f[4], 64, "provider"),
        domain=as_text(f[5], 200, "domain"),
        store=as_bytes(f[6], STORE_BYTES, "store"),
        ephemeral=as_bool(f[7], "ephemeral"),
        excluded=as_bool(f[8], "excluded"),
        accepting=as_bool(f[9], "accepting"),
        presence=Presence(as_int(f[10], PRESENCE_MAX, "presence")),
        capacity_bytes=as_int(f[11], SEQ_MAX, "capacity"),
        used_bytes=as_int(f[12], SEQ_MAX, "used"),
        at_risk_count=as_int(f[13], SEQ_MAX, "at_risk_count"),
        at_risk_bytes=as_int(f[14], SEQ_MAX, "at_risk_bytes"),
        policy_hash=as_text(f[15], 64, "policy_hash"),
    )
