"""The metadata of the snapshots of a live database or log."""

from contextlib import suppress

from protocol.retention.versions.lineage import STORE
from protocol.streams.marks import BYTES, CONTENT, is_paged, size_of
from protocol.values import Record, number_in, text_in
from storage.segments.format import SQLITE

__all__ = ["BYTES", "CONTENT", "LARGE_MARK", "MODE", "STORE", "is_paged", "mode_of", "size_of"]

MODE = "mode"  # the permission bits of the assembled file
CHECKSUM = "checksum"  # the checksum of the file's pages in hexadecimal
AWAITED_MARK = ("awaited", 1)  # a caller waits for the copies of this snapshot
# Only the stream is current. Kept copies lack this, as do small databases that releases up to 0.6.0 also copied whole.
LARGE_MARK = ("large", 1)


def mode_of(record: Record) -> int:
    """Return the permission bits for a plain file. Other bits, such as setuid, are never taken from a record."""
    mode = number_in(record.meta, MODE) if is_paged(record) else record.mode
    return 0o644 if mode is None else mode & 0o777


def checksum_of(index: Record) -> int | None:
    """Return the checksum of a snapshot's pages. Releases up to 0.6.0 record none."""
    with suppress(ValueError):
        return int(text_in(index.meta, CHECKSUM), 16)
    return None


def content_of(record: Record) -> str:
    """Return whether a plain file is a database or a log. Only the whole versions of databases are assembled."""
    return text_in(record.meta, CONTENT) if is_paged(record) else SQLITE


def file_bytes_of(record: Record) -> int:
    """Return the size of the file that a snapshot or a whole version describes."""
    return size_of(record) if is_paged(record) else record.size
