"""Encodes a WAL entry: an artifact's record, with its content or the content's location.

The format is msgpack `[1, record, source, path, device, inode, size, mtime_ns, private, content]`. `source` is 0 for
inline content, 1 for a private copy and 2 for a referenced file. Unused fields are empty.
"""

from typing import Any

from protocol.effects import Entry, Inline, PrivateCopy, Referenced
from protocol.errors import Code, SporeError
from protocol.values import Digest, Place
from protocol.wire.codec import pack_value, unpack_value
from protocol.wire.fields import WireError
from protocol.wire.rows import pack_record, unpack_record

ENTRY_VERSION = 1
ENTRY_BYTES_MAX = 1 << 18  # 64 KiB of content, a name of 1 KiB, 2 KiB of metadata, and space for future fields


class EntryUnreadableError(SporeError, ValueError):
    """This release cannot decode a WAL entry. The entry is kept and reported."""

    code = Code.WAL_ERROR


def encode_entry(entry: Entry) -> bytes:
    source = entry.source
    if isinstance(source, Inline):
        return pack_value([ENTRY_VERSION, pack_record(entry.record), 0, "", 0, 0, 0, 0, False, source.content])
    p = source.place
    kind = 1 if isinstance(source, PrivateCopy) else 2
    fields = [p.path, p.device, p.inode, p.size, p.mtime_ns, p.private, b""]
    return pack_value([ENTRY_VERSION, pack_record(entry.record), kind, *fields])


def inline_bytes(payload: bytes) -> tuple[Digest, bytes] | None:
    """Return the digest and content of an inline entry without decoding its record; None for other entries."""
    try:
        version, row, kind, *_, content = _fields(payload)
        return (row[3], content) if (version, kind) == (ENTRY_VERSION, 0) else None
    except WireError, TypeError, ValueError, IndexError:
        return None


def decode_entry(payload: bytes) -> Entry:
    try:
        version, row, kind, path, device, inode, size, mtime_ns, private, content = _fields(payload)
        if version != ENTRY_VERSION:
            raise EntryUnreadableError(f"a WAL entry of version {version} is newer than this agent; upgrade the agent")
        record = unpack_record(row)
    except (WireError, TypeError, ValueError) as error:
        raise EntryUnreadableError(f"a WAL entry cannot be read: {error}") from error
    if kind == 0:
        return Entry(record, Inline(content))
    place = Place(path, record.digest, device, inode, size, mtime_ns, bool(private))
    return Entry(record, PrivateCopy(place) if kind == 1 else Referenced(place))


def _fields(payload: bytes) -> Any:
    """Return the fields that this release knows. A later one may append others."""
    fields: Any = unpack_value(payload, ENTRY_BYTES_MAX)
    return fields[:10]
