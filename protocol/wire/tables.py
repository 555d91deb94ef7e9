"""Encodes and validates the pages of a snapshot sync, column by column.

The bounds are those of `rows`. The keys must ascend, so that none repeats and every page makes progress.
"""

import re
from collections.abc import Callable, Sequence

from protocol import messages as m
from protocol.clock import HLC_MAX
from protocol.values import DIGEST_BYTES, STORE_BYTES, HoldingKey, RecordKey
from protocol.wire.fields import (
    Packed,
    WireError,
    are_bytes,
    are_ints,
    are_of,
    as_bytes,
    as_fields,
    as_int,
    as_list,
    as_name,
    as_node,
)
from protocol.wire.rows import HOLDING_FIELDS, RECORD_FIELDS, SEQ_MAX, are_nodes, are_record_columns

TABLE_ROWS_MAX = 8_192  # per page: 600 kB of holdings, and about 20 ms of work on the event loop
# Matches nearly every meta: none, or `[["mtime", a number below 2^63]]` (github.com/msgpack/msgpack, spec.md).
_USUAL_META = re.compile(rb"(?:\x91\x92\xa5mtime\xcf[\x00-\x7f].{7})?", re.DOTALL)


def pack_wanted(x: m.TableWanted) -> Packed:
    return [x.after, x.since]


def unpack_wanted(f: Packed) -> m.TableWanted:
    return m.TableWanted(_key(f[0]), as_int(f[1], HLC_MAX, "since"))


def pack_page(x: m.TablePage) -> Packed:
    return [x.after, x.columns]


def unpack_page(f: Packed, checked_meta: Callable[[bytes], bytes]) -> m.TablePage:
    """Decode and validate a page of table rows. `checked_meta` validates a record's packed metadata field."""
    after = _key(f[0])
    has_records = isinstance(after, RecordKey)
    width = RECORD_FIELDS if has_records else HOLDING_FIELDS
    columns = [as_list(column, TABLE_ROWS_MAX, "a column") for column in as_fields(f[1], width, "page")[:width]]
    if len(set(map(len, columns))) > 1:
        raise WireError("the columns of a received table page differ in length")
    if columns[0]:
        if not (_are_records(columns) if has_records else _are_holdings(columns)):
            raise WireError("a page of a table has a field of the wrong type, or out of its bounds")
        keys = list(zip(*columns[:3], strict=True))
        if not all(map(tuple.__lt__, [after, *keys], keys, strict=False)):
            raise WireError("the keys of a received table page must ascend")
        if has_records:
            columns[-1] = [meta if _USUAL_META.fullmatch(meta) else checked_meta(meta) for meta in columns[-1]]
    return m.TablePage(after, columns)


def _key(value: object) -> HoldingKey | RecordKey:
    """Decode a key. The type of its first field tells which table it belongs to."""
    f = as_fields(value, 3, "key")
    if f == list(m.BEFORE_HOLDINGS):
        return m.BEFORE_HOLDINGS
    if f == list(m.BEFORE_RECORDS):
        return m.BEFORE_RECORDS
    if type(f[0]) is bytes:
        return HoldingKey(as_bytes(f[0], DIGEST_BYTES, "digest"), as_node(f[1]), as_bytes(f[2], STORE_BYTES, "store"))
    return record_key(f)


def record_key(f: Packed) -> RecordKey:
    return RecordKey(as_name(f[0]), as_int(f[1], HLC_MAX, "hlc"), as_node(f[2]))


def _are_records(columns: Sequence[Packed]) -> bool:
    return are_record_columns(columns) and are_of(columns[-1], bytes) and all(map(as_name, columns[0]))


def _are_holdings(columns: Sequence[Packed]) -> bool:
    digests, nodes, stores, stamps, presents = columns
    return (
        are_bytes(digests, DIGEST_BYTES)
        and are_nodes(nodes)
        and are_bytes(stores, STORE_BYTES)
        and are_ints(stamps, SEQ_MAX)
        and are_ints(presents, 1)
    )
