"""Converts between values and manifest rows, and defines the column order."""

from functools import lru_cache
from operator import attrgetter
from typing import Any

from protocol.catalog import Holders
from protocol.values import Holding, Member, Place, Presence, Record
from protocol.wire.codec import pack_value
from protocol.wire.codec import record_of as record_of  # noqa: PLC0414 - pages of tables travel with these columns

Row = tuple[Any, ...]

RECORD_COLUMNS = "name, hlc, origin, digest, blake3, size, mode, state, scope, meta"
HOLDING_COLUMNS = "digest, node, store, seq, present"
MEMBER_COLUMNS = (
    "node, seq, address, role, provider, domain, store, ephemeral, excluded, accepting, presence, "
    "capacity_bytes, used_bytes, at_risk_count, at_risk_bytes, policy_hash"
)
PLACE_COLUMNS = "path, digest, device, inode, size, mtime_ns, private, published"
HOLDERS = "group_concat(node || ':' || hex(store), '/')"  # of some holdings; `holders_of` parses it
RECORD_WIDTH = 10
HOLDING_WIDTH = 5

_SIGNED_MAX = 1 << 63
_UNSIGNED_SPAN = 1 << 64


def digest_head(digest: str) -> str:
    """Return the SQL expression for the digest prefix that the index of live records stores."""
    return f"substr({digest}, 1, 8)"


def same_digest(ours: str, theirs: str) -> str:
    """Return an SQL condition that compares two digests and can use the index of live records."""
    return f"{digest_head(ours)} = {digest_head(theirs)} AND {ours} = {theirs}"


def columns_of(alias: str, columns: str) -> str:
    """Prefix each column with a table's alias."""
    return f"{alias}.{columns}".replace(", ", f", {alias}.")


def meta_has(value: object) -> str:
    """Return an SQL condition that searches the MessagePack bytes of a record's metadata, without decoding them."""
    return f"instr(meta, X'{pack_value(value).hex()}')"


def record_row(record: Record) -> Row:
    return (
        record.name,
        record.hlc,
        record.origin,
        record.digest,
        record.blake3,
        record.size,
        record.mode,
        int(record.state),
        record.scope,
        pack_value(record.meta) if record.meta else b"",
    )


def holding_row(holding: Holding) -> Row:
    return (holding.digest, holding.node, holding.store, holding.seq, int(holding.present))


def holding_of(row: Row) -> Holding:
    digest, node, store, seq, present = row
    return Holding(node, store, digest, seq, bool(present))


@lru_cache(maxsize=4096)  # most digests have one of a few holder sets
def holders_of(listed: str | None) -> Holders:
    pairs = (each.rpartition(":") for each in listed.split("/")) if listed else ()
    return tuple(sorted((node, bytes.fromhex(store)) for node, _, store in pairs))


member_row = attrgetter(*MEMBER_COLUMNS.split(", "))  # the columns are named like the fields


def member_of(row: Row) -> Member:
    node, seq, address, role, provider, domain, store, ephemeral, excluded, accepting, presence, *rest = row
    flags = (bool(ephemeral), bool(excluded), bool(accepting))
    return Member(node, seq, address, role, provider, domain, store, *flags, Presence(presence), *rest)


def place_row(place: Place) -> Row:
    device, inode = _signed(place.device), _signed(place.inode)
    private, published = int(place.private), int(place.published)
    return (place.path, place.digest, device, inode, place.size, place.mtime_ns, private, published)


def place_of(row: Row) -> Place:
    path, digest, device, inode, size, mtime_ns, private, published = row
    device, inode = device % _UNSIGNED_SPAN, inode % _UNSIGNED_SPAN
    return Place(path, digest, device, inode, size, mtime_ns, bool(private), bool(published))


def _signed(number: int) -> int:
    """SQLite's integers are signed; inode numbers are not, and network file systems use all 64 bits."""
    return number - _UNSIGNED_SPAN if number >= _SIGNED_MAX else number
