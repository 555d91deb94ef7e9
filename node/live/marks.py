"""The metadata of the snapshots of a live database or log."""

from __future__ import annotations

from protocol.composites import is_index
from protocol.fleet import WATCH_KIND
from protocol.values import Record, number_in, text_in

CONTENT = "pages"  # "sqlite" or "log"
BYTES = "size"  # the size of the assembled file
MODE = "mode"  # its permission bits
STORE = "store"  # the beginning of the writer's store id, which tells a replacement machine from its predecessor
LARGE_MARK = ("large", 1)  # the file has no whole versions, so its holders assemble it


def is_paged(record: Record) -> bool:
    """Whether a record is a snapshot of a live database or log. A guest's scope assumes that a watch is never one."""
    return bool(text_in(record.meta, CONTENT)) and is_index(record.name) and record.kind != WATCH_KIND


def size_of(index: Record) -> int:
    return number_in(index.meta, BYTES) or 0


def mode_of(index: Record) -> int:
    mode = number_in(index.meta, MODE)
    return 0o644 if mode is None else mode & 0o777
