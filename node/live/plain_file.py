"""Writes the plain file that a holder assembles from a stream, and updates it in place. Everything here blocks.

A database is updated as SQLite itself would: under its locks, and with a rollback journal. A program that has it open
therefore sees each snapshot as one transaction, and SQLite undoes an update that a crash has interrupted.
"""

from __future__ import annotations

import os
import sqlite3
import time
from array import array
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

from node.host.atomic_files import fsync_folder
from node.ingest.pages import PageSet
from node.ingest.sqlite import journal, locks
from node.ingest.sqlite.snapshot import HEADER_BYTES, SnapshotStoppedError
from storage.segments.assembly import Assembly
from storage.segments.format import SQLITE

READERS_SECONDS = 0.5  # how long new readers are held up while the current ones finish
READERS_POLL_SECONDS = 0.002
SCHEMA_COOKIE, SIZE_IN_PAGES, VALID_FOR = slice(40, 44), slice(28, 32), slice(92, 96)
COUNTER_STEP = 0x9E3779B1  # SQLite adds 1 to the change counter, so the counter tells our update from a user's commits


def write_runs(runs: Iterator[tuple[int, bytearray]], fd: int, stop: Callable[[], bool]) -> None:
    for offset, content in runs:
        if stop():
            raise SnapshotStoppedError("the assembly was cancelled")
        _write(fd, content, offset)


def page_bytes_of(fd: int) -> int:
    stated = int.from_bytes(os.pread(fd, 2, 16))
    return 1 << 16 if stated == 1 else stated


def counter_of(fd: int) -> int:
    return int.from_bytes(os.pread(fd, HEADER_BYTES, 0)[journal.CHANGE_COUNTER])


def has_no_commit_since(fd: int, counter: int) -> bool:
    """Whether a database that had this change counter has had at most one update since, and no other commit."""
    return (counter_of(fd) - counter) & 0xFFFFFFFF in (0, COUNTER_STEP)


def reserve(fd: int) -> bool:
    """Keep other writers out of a database until `fd` is closed. Return False if one has begun a transaction."""
    return locks.try_lock(fd, locks.RESERVED)


def recover(path: Path) -> None:
    """Let SQLite roll back an update that a crash has interrupted."""
    if os.path.lexists(f"{path}-journal"):
        with suppress(sqlite3.Error), closing(sqlite3.connect(path, timeout=0)) as connection:
            connection.execute("PRAGMA schema_version").fetchall()


def update(assembly: Assembly, path: Path, fd: int, stop: Callable[[], bool]) -> bool:
    """Write the pages that differ. Return False if readers kept a database locked. Closing `fd` releases the locks."""
    if assembly.description.content != SQLITE:
        for offset, content in _runs(assembly, stop):
            if os.pread(fd, len(content), offset) != content:
                _write(fd, content, offset)
        os.ftruncate(fd, assembly.size)
        os.fsync(fd)
        return True
    if not reserve(fd) or _is_hot(path):
        return False
    page_bytes = assembly.description.page_bytes
    changed, first = array("I"), os.pread(fd, page_bytes, 0)
    for page, content in _pages(assembly, stop):
        if not page:
            first = bytes(content)
        elif os.pread(fd, page_bytes, page * page_bytes) != content:
            changed.append(page)
    _write_journal(path, fd, changed, page_bytes, assembly.description.file_pages)
    if not _lock_out_readers(fd):
        os.unlink(f"{path}-journal")
        return False
    wanted = PageSet()
    wanted.update(changed)
    _write(fd, _first_page(first, os.pread(fd, page_bytes, 0), assembly.description.file_pages), 0)
    for page, content in _pages(assembly, stop) if changed else ():
        if page in wanted:
            _write(fd, content, page * page_bytes)
    os.ftruncate(fd, assembly.size)
    os.fsync(fd)
    os.unlink(f"{path}-journal")
    fsync_folder(path.parent)
    return True


def _is_hot(path: Path) -> bool:
    try:
        with open(f"{path}-journal", "rb") as file:
            return journal.is_active(file.fileno())
    except FileNotFoundError:
        return False


def _runs(assembly: Assembly, stop: Callable[[], bool]) -> Iterator[tuple[int, bytearray]]:
    for run in assembly.runs():
        if stop():
            raise SnapshotStoppedError("the update was cancelled")
        yield run


def _pages(assembly: Assembly, stop: Callable[[], bool]) -> Iterator[tuple[int, bytearray]]:
    page_bytes = assembly.description.page_bytes
    for offset, content in _runs(assembly, stop):
        for at in range(0, len(content), page_bytes):
            yield (offset + at) // page_bytes, content[at : at + page_bytes]


def _write(fd: int, content: bytes | bytearray, offset: int) -> None:
    done = 0
    while done < len(content):
        done += os.pwrite(fd, memoryview(content)[done:], offset + done)


def _write_journal(path: Path, fd: int, changed: array[int], page_bytes: int, new_pages: int) -> None:
    status = os.fstat(fd)
    old_pages, lock_page = status.st_size // page_bytes, locks.PENDING[0] // page_bytes
    numbers = (page for pages in ((0,), changed, range(new_pages, old_pages)) for page in pages)
    # SQLite takes a record of the lock page for the end of the journal.
    kept = (page for page in numbers if page < old_pages and page != lock_page)
    originals = ((page, os.pread(fd, page_bytes, page * page_bytes)) for page in kept)
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        with open(os.open(f"{path}-journal", flags, status.st_mode & 0o777), "wb") as file:
            file.writelines(journal.journal_of(originals, page_bytes, old_pages))
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        Path(f"{path}-journal").unlink(missing_ok=True)
        raise
    fsync_folder(path.parent)


def _lock_out_readers(fd: int) -> bool:
    until = time.monotonic() + READERS_SECONDS
    while not (locks.try_lock(fd, locks.PENDING) and locks.try_lock(fd, locks.SHARED)):
        if time.monotonic() > until:
            return False
        time.sleep(READERS_POLL_SECONDS)
    return True


def _first_page(new: bytes, old: bytes, file_pages: int) -> bytearray:
    """Return the first page, with counters that make open connections drop their cached pages and schema."""
    page = bytearray(new)
    page[journal.CHANGE_COUNTER] = page[VALID_FOR] = _next(old[journal.CHANGE_COUNTER], COUNTER_STEP)
    page[SIZE_IN_PAGES] = file_pages.to_bytes(4)
    if new[HEADER_BYTES:] != old[HEADER_BYTES:] and new[SCHEMA_COOKIE] == old[SCHEMA_COOKIE]:
        page[SCHEMA_COOKIE] = _next(old[SCHEMA_COOKIE])  # a recreated database can have the same cookie
    return page


def _next(counter: bytes, step: int = 1) -> bytes:
    return ((int.from_bytes(counter) + step) & 0xFFFFFFFF).to_bytes(4)
