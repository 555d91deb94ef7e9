"""The entries of a snapshot's listing, and their encoding as JSON rows. Decoding treats its input as untrusted."""

import json
import os
import re
from collections.abc import Container
from typing import Any, Literal, NamedTuple

from protocol.errors import Code, SporeError

HOLE = 0  # the part number of a range of zeros that is not stored
PATH_BYTES_MAX, NAME_BYTES_MAX = 3_000, 255  # leaves space for the destination's path within PATH_MAX (4096)
NUMBER_MAX = (1 << 63) - 1  # the largest file size and time that the kernel accepts
RESTORING, ASIDE = ".spore-restore", ".spore-aside"  # directories of `spore restore`; no snapshot contains them
PUBLISHING = f"{RESTORING}/publishing"  # exists while a restore has changed only a part of the directory

_HASH = re.compile(r"[0-9a-f]{64}")
_NOT_NAMES = frozenset((b"", b".", b".."))

Extent = tuple[int, int, int]  # the part's number, the offset in the part, and the length


class InvalidSnapshotError(SporeError):
    """An index or a listing violates the format."""

    code = Code.DATA_DAMAGED


class Entry(NamedTuple):
    """A file ("f"), directory ("d") or symlink ("l"). Names that are not UTF-8 have surrogate escapes."""

    path: str  # relative, separated by `/`
    stamp: int  # a hash of the writer's stat, by which it recognizes an unchanged file; 0 matches no file
    type: Literal["f", "d", "l"]
    mode: int
    mtime_ns: int
    text: str = ""  # a file's BLAKE3 in hex, which leaves out holes, or a symlink's target
    extents: tuple[Extent, ...] = ()

    @property
    def size(self) -> int:
        return sum(extent[2] for extent in self.extents)

    def uses(self, parts: Container[int]) -> bool:
        """Whether some of the content is in one of these parts."""
        return any(extent[0] in parts for extent in self.extents)


def encode(entry: Entry) -> bytes:
    """Return an entry's row without its path and brackets. It starts with the stamp and a comma."""
    if len(entry.extents) == 1:  # nearly all entries; four times as fast as `json.dumps`
        row = b'%d,"f",%d,%d,"%b",[[%d,%d,%d]]'
        return row % (entry.stamp, entry.mode, entry.mtime_ns, entry.text.encode(), *entry.extents[0])
    return json.dumps(entry[1:], separators=(",", ":"))[1:-1].encode()


def decode(path: str, row: bytes) -> Entry:
    """Return the entry for a result of `encode`."""
    stamp, kind, mode, mtime_ns, text, extents = json.loads(b"[%b]" % row)
    return Entry(path, stamp, kind, mode, mtime_ns, text, tuple(map(tuple, extents)))


def line_of(path: str, row: bytes | None) -> bytes:
    """Return the JSON array for an encoded entry, or for the removal of a path if `row` is None."""
    name = json.dumps(path).encode()
    return b"[%b]" % name if row is None else b"[%b,%b]" % (name, row)


def parse(fields: Any) -> tuple[str, Entry | None]:
    """Validate a parsed row. Return its path and its entry, which is None for a removal."""
    if type(fields) is not list or len(fields) not in (1, 7) or type(fields[0]) is not str:
        raise InvalidSnapshotError("its listing has a malformed row")
    path = fields[0]
    if problem := path_problem(path):
        raise InvalidSnapshotError(f"the path {path[:80]!r} in its listing {problem}")
    if len(fields) == 1:
        return path, None
    _, stamp, kind, mode, mtime_ns, text, extents = fields
    numbers = is_number(stamp) and is_number(mode, 0, 0o7777) and is_number(mtime_ns, -NUMBER_MAX)
    if not (numbers and type(text) is str and type(extents) is list and _has_valid_content(kind, text, extents)):
        raise InvalidSnapshotError(f"the entry for {path[:80]!r} in its listing is malformed")
    return path, Entry(path, stamp, kind, mode, mtime_ns, text, tuple(map(tuple, extents)))


def is_number(value: Any, lowest: int = 0, highest: int = NUMBER_MAX) -> bool:
    return type(value) is int and lowest <= value <= highest


def path_problem(path: str) -> str:
    """Return why a snapshot cannot contain a path, as text that follows the path, or "" if it can."""
    encoded = _encoded(path)
    names = encoded.split(b"/")
    if not _NOT_NAMES.isdisjoint(names):
        return "does not stay in the directory"
    if len(encoded) > NAME_BYTES_MAX and (len(encoded) > PATH_BYTES_MAX or max(map(len, names)) > NAME_BYTES_MAX):
        return "is too long"
    return "is reserved" if path.partition("/")[0] in (RESTORING, ASIDE) else ""


def _encoded(text: str) -> bytes:
    """Return the bytes of a name, or b"" if it is not the one spelling of a name that the kernel accepts."""
    try:
        encoded = os.fsencode(text)
    except UnicodeError:
        return b""
    return encoded if "\0" not in text and (text.isascii() or os.fsdecode(encoded) == text) else b""


def _has_valid_content(kind: Any, text: str, extents: list[Any]) -> bool:
    if kind != "f":
        return not extents and (kind == "d" or (kind == "l" and 0 < len(_encoded(text)) < 4096))
    size = 0
    for extent in extents:
        if type(extent) is not list or len(extent) != 3 or not all(map(is_number, extent)) or not extent[2]:
            return False
        size += extent[2]
    return size <= NUMBER_MAX and _HASH.fullmatch(text) is not None
