"""Compares a holder's plain file with a snapshot, and writes the pages that differ. Everything here blocks.

A database also has a *checksum*, which ignores the header fields that SQLite changes without changing any data. It
tells a replica that was only read, or switched to WAL mode, from one that a user has edited. It is a sum over the
pages, so an update adjusts it without reading the unchanged ones.
"""

import os
import time
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import chain

from node.replicas.live.replica_notes import ChangedByUserError, Note
from node.replicas.live.transactions import Pages, Transaction
from node.replicas.live.whole_pages import WholePages
from node.sqlite.header import (
    CHANGE_COUNTER,
    FORMAT_VERSIONS,
    SCHEMA_COOKIE,
    SIZE_IN_PAGES,
    SQLITE_VERSION,
    VALID_FOR,
    change_counter_of,
)
from node.sqlite.pages import PageSet
from node.sqlite.snapshot import SnapshotStoppedError
from storage.blobstore.mappings import tick_of
from storage.files import FileLayer
from storage.segments.assembly import Assembly
from storage.segments.format import CHECKSUM_MASK, checksum_term, page_hash

COUNTER_STEP = 0x9E3779B1  # releases up to 0.5.0 added this to the change counter in each update; SQLite adds 1
KEPT_PAGES_MAX = 256  # in memory between the comparison and the commit: usually 1 MiB, and at most 16
_FIELDS_WITHOUT_DATA = (FORMAT_VERSIONS, CHANGE_COUNTER, SIZE_IN_PAGES, SCHEMA_COOKIE, VALID_FOR, SQLITE_VERSION)

Content = Assembly | WholePages
Stop = Callable[[], bool]


@dataclass(frozen=True, slots=True)
class Changes:
    """The differences between a database and a snapshot."""

    first_page: bytes  # its new content; every update writes it, for its counters
    others: array[int]  # the numbers of the other pages that differ
    checksum_change: int
    kept: list[bytes]  # the new content of the first of those pages

    def __bool__(self) -> bool:
        return bool(self.others or self.checksum_change)


def write_runs(runs: Iterator[tuple[int, bytearray]], fd: int, stop: Stop) -> None:
    """Write pairs of an offset and content to a new file, which needs no lock or journal because nobody reads it."""
    for offset, content in runs:
        _check(stop)
        FileLayer().pwrite(fd, content, offset)


def extends_log(content: Content, fd: int, size: int, stop: Stop) -> bool:
    """Whether a snapshot begins with the first `size` bytes of a log, and is no shorter than that file."""
    for offset, run in content.runs():
        _check(stop)
        if offset >= size:
            break
        known = run[: size - offset]
        if os.pread(fd, len(known), offset) != known:
            return False
    return content.size >= os.fstat(fd).st_size


def append_to_log(content: Content, fd: int, size: int, stop: Stop) -> None:
    """Write the bytes of a snapshot that follow a log's first `size`. A log needs no lock and no journal."""
    new_runs = ((max(offset, size), run[max(0, size - offset) :]) for offset, run in content.runs())
    write_runs(new_runs, fd, stop)


def verified_checksum(database: Transaction, note: Note, stop: Stop) -> int:
    """Return a replica's checksum, or raise ChangedByUserError. The file is read only if its signature has changed."""
    is_untouched = database.signature == note.signature and not note.updating
    if note.checksum is None:
        if not (is_untouched or (note.updating and _has_no_commit_since(database, note.counter))):
            raise ChangedByUserError
        return stable_checksum(database, stop)
    if is_untouched:
        return note.checksum
    checksum = stable_checksum(database, stop)
    if checksum not in (note.checksum, note.next_checksum):
        raise ChangedByUserError(replace(note, checksum=checksum).finished(database.signature))
    return checksum


def stable_checksum(database: Transaction, stop: Stop) -> int:
    """Return a database's checksum, which holds for as long as the file keeps its signature.

    Two writes within one tick of the file system's clock get the same time, so the read begins after that tick.
    """
    time.sleep(tick_of(database.signature.ctime_ns) / 1e9)
    return checksum_of(database, stop)


def checksum_of(database: Transaction, stop: Stop, first_page: int = 0) -> int:
    """Read a database from a page to its end, and return the checksum of those pages."""
    total = 0
    for page in range(first_page, database.file_pages):
        _check(stop)
        total += _term(page, database.read(page))
    return total & CHECKSUM_MASK


def _term(page: int, content: bytes) -> int:
    """Return a page's share of the checksum."""
    if page == 0:
        masked = bytearray(content)
        for field in _FIELDS_WITHOUT_DATA:
            masked[field] = bytes(field.stop - field.start)
        content = bytes(masked)
    return checksum_term(page, page_hash(content))


def _has_no_commit_since(database: Transaction, counter: int) -> bool:
    """Whether a database that had this change counter has had only an update by a release up to 0.5.0 since."""
    increase = (change_counter_of(database.read(0)) - counter) & 0xFFFFFFFF
    return increase in (0, COUNTER_STEP)


def find_changes(content: Content, database: Transaction, stop: Stop) -> Changes:
    """Compare a database with a snapshot of the same page size."""
    first_page = database.read(0)
    others = array("I")
    kept: list[bytes] = []
    checksum_change = -checksum_of(database, stop, first_page=content.description.file_pages)  # the pages to cut off
    for page, new in _pages(content, stop):
        if page < database.file_pages:
            old = database.read(page)
            if old == new:
                continue
            checksum_change -= _term(page, old)
        checksum_change += _term(page, new)
        if page == 0:
            first_page = new
        else:
            others.append(page)
            if len(kept) < KEPT_PAGES_MAX:
                kept.append(new)
    return Changes(first_page, others, checksum_change & CHECKSUM_MASK, kept)


def reaches_snapshot(changes: Changes, content: Content, checksum: int, header_term: int) -> bool:
    """Whether changes that give a database this checksum make all its pages those of a snapshot.

    A snapshot's own checksum also covers the header fields without data. `header_term` is their share of it before the
    changes, and holds unless `content` has a new first page.
    """
    assert isinstance(content, Assembly), "only a snapshot has the checksum of its pages"
    if hashed := content.first_page_hash():
        header_term = checksum_term(0, hashed) - _term(0, changes.first_page)
    return (checksum + header_term) & CHECKSUM_MASK == content.description.checksum


def apply(changes: Changes, content: Content, database: Transaction, stop: Stop, *, to_wal_mode: bool = False) -> None:
    """Commit the changes to a locked database. Their pages are read a second time if they did not fit memory."""
    file_pages = content.description.file_pages
    first_page = _with_new_counters(changes.first_page, database.read(0), file_pages)
    if to_wal_mode:
        first_page[FORMAT_VERSIONS] = b"\2\2"
    others: Pages = zip(changes.others, changes.kept, strict=True)
    if len(changes.kept) < len(changes.others):
        wanted = PageSet()
        wanted.update(changes.others)
        others = ((page, new) for page, new in _pages(content, stop) if page in wanted)
    database.commit(array("I", [0]) + changes.others, chain([(0, bytes(first_page))], others), file_pages)


def _pages(content: Content, stop: Stop) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the content of each page of a snapshot, in file order."""
    page_bytes = content.description.page_bytes
    for offset, run in content.runs():
        _check(stop)
        pages = bytes(run)
        for at in range(0, len(pages), page_bytes):
            yield (offset + at) // page_bytes, pages[at : at + page_bytes]


def _check(stop: Stop) -> None:
    if stop():
        raise SnapshotStoppedError("the update of the replica was cancelled")


def _with_new_counters(new: bytes, old: bytes, file_pages: int) -> bytearray:
    """Return a database's new first page, with counters that make open connections drop their cached pages and schema.

    The source's own counters do not suffice. A commit in WAL mode need not advance the change counter, and a recreated
    database can repeat the schema cookie. The replica keeps its journal mode.
    """
    page = bytearray(new)
    page[FORMAT_VERSIONS] = old[FORMAT_VERSIONS]
    page[CHANGE_COUNTER] = _incremented(old[CHANGE_COUNTER])
    page[VALID_FOR] = page[CHANGE_COUNTER]
    page[SCHEMA_COOKIE] = _incremented(old[SCHEMA_COOKIE])
    page[SIZE_IN_PAGES] = file_pages.to_bytes(4)
    return page


def _incremented(counter: bytes) -> bytes:
    """Add 1 to one of the header's 32-bit counters, which wrap around."""
    return ((int.from_bytes(counter) + 1) & 0xFFFFFFFF).to_bytes(4)
