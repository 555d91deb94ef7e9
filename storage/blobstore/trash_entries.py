"""The JSON form of the trash's records and retired snapshots, on disk and between nodes."""

from typing import Any

from protocol.composites import is_index
from protocol.retention.collector.snapshots import Retired
from protocol.values import Record
from protocol.wire.rows import pack_record, unpack_record

SNAPSHOT_GLOB = "*-snapshot-*.json"


def record_fields(record: Record) -> list[Any]:
    return [field.hex() if isinstance(field, bytes) else field for field in pack_record(record)]


def record_from(fields: object) -> Record:
    """Parse the result of `record_fields`. Raises ValueError."""
    match fields:
        case [name, hlc, origin, str(digest), str(plain), *rest]:
            return unpack_record([name, hlc, origin, bytes.fromhex(digest), bytes.fromhex(plain), *rest])
    raise ValueError("a record in the trash is malformed")


def name_in(fields: object) -> str:
    """Return the record's name from the JSON form of a trashed version. Raises ValueError."""
    match fields:
        case {"record": [str(name), *_]}:
            return name
    raise ValueError("a record in the trash is malformed")


def pack_retired(retired: Retired) -> dict[str, Any]:
    return {
        "index": record_fields(retired.index),
        "parts": [record_fields(part) for part in retired.parts],
        "began_ms": retired.began_ms,
        "stored": retired.was_stored,
        "here": retired.was_here,
    }


def unpack_retired(fields: object) -> Retired:
    """Parse the result of `pack_retired`. Raises ValueError."""
    match fields:
        case {"index": index, "parts": [*parts], "began_ms": int(began_ms), "stored": bool(stored), "here": bool(here)}:
            retired = Retired(record_from(index), tuple(map(record_from, parts)), began_ms, stored, here)
            if is_index(retired.index.name):
                return retired
    raise ValueError("a retired snapshot needs index, parts, began_ms, stored and here")
