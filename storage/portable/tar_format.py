"""The layout of a directory artifact's tar archive. It is part of the digest, so it must never change.

    for each entry, sorted by path: padding (before a large file), header, content, zeros up to a whole block
    the listing: JSON, in pax comments
    a footer of fixed size: the offset of the listing, the header of the directory itself, two blocks of zeros

A large file starts on a chunk boundary, so an unchanged one has the same chunks in the next version even if the small
files before it change. The listing comes last, so that one pass over a directory produces the whole archive. A receiver
that has the listing knows every offset before it has the rest, and can fetch a single file.
"""

from __future__ import annotations

import json
import os
from array import array
from collections.abc import Iterable

from .headers import BLOCK, ZEROS, Entry, Type, comment, header, is_plain

FORMAT = 1
CHUNK_BYTES = 1 << 20  # equal to `protocol.chunks.CHUNK_BYTES`, which the client cannot import
ALIGNED_BYTES = 16 << 20  # files from this size up are aligned; the padding adds at most a sixteenth
ENTRIES_MAX = 1_000_000  # reading or creating such a directory takes about 500 MB of memory
PATH_BYTES_MAX = 3_000  # leaves space for the root's path within PATH_MAX (4096)
FOOTER = b"spore-folder 1 listing at %016d of %012d"
LETTERS: dict[Type, str] = {"file": "f", "folder": "d", "link": "l"}
_NOT_NAMES = frozenset((b"", b".", b".."))


def offsets(entries: Iterable[Entry], start: int = 0) -> tuple[array[int], array[int]]:
    """Return where each entry begins (followed by the offset of the trailer), and where each content begins."""
    begins, contents, at = array("Q"), array("Q"), start
    for entry in entries:
        begins.append(at)
        at += BLOCK if is_plain(entry) else len(header(entry))
        if entry.size >= ALIGNED_BYTES:
            gap = -at % CHUNK_BYTES
            at += gap + CHUNK_BYTES if gap == BLOCK else gap  # padding needs at least two blocks
        contents.append(at)
        at += entry.size + -entry.size % BLOCK
    begins.append(at)
    return begins, contents


def encode_listing(entries: Iterable[Entry], mode: int) -> bytes:
    rows = [
        [e.path, e.mode, e.size] if e.type == "file" else [e.path, e.mode, e.size, LETTERS[e.type], e.target]
        for e in entries
    ]
    return json.dumps([FORMAT, mode, rows], separators=(",", ":")).encode()


def trailer(entries: Iterable[Entry], mode: int, offset: int) -> bytes:
    """Return the listing and the footer that follow the last entry at `offset`."""
    listing = encode_listing(entries, mode)
    footer = comment(FOOTER % (offset, len(listing)), flag=b"x")
    return comment(listing) + footer + header(Entry(".", mode, type="folder")) + 2 * ZEROS


def problem_of(entry: Entry) -> str:
    """Return why an entry is invalid, as text that follows its path, or "" if it is valid."""
    path = os.fsencode(entry.path)
    parts = path.split(b"/")
    if not _NOT_NAMES.isdisjoint(parts) or b"\0" in path:
        return "does not stay in the folder"
    if len(path) > PATH_BYTES_MAX or (len(path) > 255 and max(map(len, parts)) > 255):
        return "has a name that is too long"
    if entry.size < 0 or (entry.size and entry.type != "file"):
        return "has an invalid size"
    if entry.type == "link" and not stays_inside(entry.path, entry.target):
        return "is a link out of the folder"
    return ""


def stays_inside(path: str, target: str) -> bool:
    """Return whether a symlink at `path` points into the directory, regardless of the other symlinks in it.

    `..` is allowed only at the start of the target. After a symlink, it would go up from that symlink's target.
    """
    if not target or target.startswith("/") or "\0" in target:
        return False
    parts = [part for part in target.split("/") if part not in ("", ".")]
    up = next((count for count, part in enumerate(parts) if part != ".."), len(parts))
    return up <= path.count("/") and ".." not in parts[up:]
