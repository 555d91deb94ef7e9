"""Validates the type and bounds of each field of a received message. Any violation raises `WireError`."""

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import starmap
from typing import Any, cast

from protocol.errors import Code, SporeError
from protocol.names import InvalidNameError, check_name, check_node

META_ITEMS_MAX = 32  # meta fields per record
META_BYTES_MAX = 2_048  # their total size
NUMBER_MAX = (1 << 63) - 1  # the largest signed 64-bit integer, as in SQLite

Packed = list[Any]
Pack = Callable[[Any], Packed]  # from a message to its fields
Unpack = Callable[[Packed], Any]  # and back; raises `WireError`


class WireError(SporeError, ValueError):
    """A message is invalid: truncated, too large, of another version, or with a field out of bounds."""

    code = Code.PROTOCOL_ERROR


class UnknownMessageError(WireError):
    """A message has a type from a later release. It is ignored, and the session continues."""


def shown(value: object) -> str:
    """Return a short form of a received value for a log. A container may be huge, so only its type is shown."""
    if isinstance(value, str | bytes):
        return repr(value[:40])
    return repr(value) if value is None or isinstance(value, int | float) else f"a {type(value).__name__}"


def as_list(value: object, length_max: int, what: str) -> Packed:
    if not isinstance(value, list):
        raise WireError(f"{what} must be a list, not {type(value).__name__}")
    if len(value) > length_max:
        raise WireError(f"{what} has {len(value)} entries, over the bound of {length_max}")
    return value


def as_tuple[Item](value: object, length_max: int, what: str, unpack: Callable[[Any], Item]) -> tuple[Item, ...]:
    """Check a list's length, and then decode each of its entries."""
    return tuple(map(unpack, as_list(value, length_max, what)))


def as_fields(value: object, count: int, what: str) -> Packed:
    row = as_list(value, 64, what)
    if len(row) < count:
        raise WireError(f"a {what} needs {count} fields and has {len(row)}")
    return row


def as_int(value: object, value_max: int, what: str) -> int:
    if type(value) is not int or not 0 <= value <= value_max:
        raise WireError(f"{what} must be a whole number from 0 to {value_max}, not {shown(value)}")
    return value


def are_of(column: Sequence[object], kind: type) -> bool:
    """Whether all values have exactly this type. False for an empty column."""
    return set(map(type, column)) == {kind}


def are_bytes(column: Sequence[object], length: int) -> bool:
    return are_of(column, bytes) and set(map(len, cast("Sequence[bytes]", column))) == {length}


def are_ints(column: Sequence[object], value_max: int) -> bool:
    if not are_of(column, int):
        return False
    numbers = cast("Sequence[int]", column)
    return min(numbers) >= 0 and max(numbers) <= value_max


def as_bool(value: object, what: str) -> bool:
    if type(value) is not bool:
        raise WireError(f"{what} must be true or false, not {shown(value)}")
    return value


def as_bytes(value: object, length: int, what: str) -> bytes:
    if type(value) is not bytes or len(value) != length:
        raise WireError(f"{what} must be {length} bytes")
    return value


def as_text(value: object, chars_max: int, what: str) -> str:
    if type(value) is not str or len(value) > chars_max:
        raise WireError(f"{what} must be text of at most {chars_max} characters")
    return value


def as_node(value: object) -> str:
    try:
        return check_node(as_text(value, 63, "node"))
    except InvalidNameError as refusal:
        raise WireError(str(refusal)) from refusal


def as_name(value: object) -> str:
    try:
        return check_name(as_text(value, 1024, "name"))
    except InvalidNameError as refusal:
        raise WireError(str(refusal)) from refusal


def as_meta(value: object) -> tuple[tuple[str, str | int], ...]:
    items: list[tuple[str, str | int]] = []
    bytes_used = 0
    for row in as_list(value, META_ITEMS_MAX, "meta"):
        if type(row) is list and len(row) == 2 and type(row[0]) is str and len(row[0]) <= 64:
            key, content = row  # the usual case, without the calls
        else:
            pair = as_fields(row, 2, "meta item")
            key = as_text(pair[0], 64, "meta key")
            content = pair[1]
        if type(content) is int:
            as_int(abs(content), NUMBER_MAX, "meta number")
        elif type(content) is not str:
            raise WireError("a meta value must be text or a whole number")
        bytes_used += len(key.encode()) + len(str(content).encode())
        items.append((key, content))
    if bytes_used > META_BYTES_MAX:
        raise WireError(f"a record's metadata of {bytes_used} bytes is over the bound of {META_BYTES_MAX}")
    return tuple(starmap(shared_field, items))


@lru_cache(maxsize=256)  # at most 600 kB
def shared_field(key: str, content: str | int) -> tuple[str, str | int]:
    """Return a meta field as one object for all recent records that have it, which halves a snapshot's record."""
    return _shared_key(key), content


_shared_key = lru_cache(maxsize=256)(str)
