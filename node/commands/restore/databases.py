"""Downloads a live database or log for `spore get`, from its segments straight into the destination.

Each segment is read once, the newest first, because the writer prunes those soonest. Only its pages that no newer
segment replaces are written. A mark beside the file says how far each segment has come, and stays valid for later
snapshots, in which a segment can only have fewer current pages. The snapshot's checksum verifies the whole file.
"""

import os
import shutil
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from blake3 import blake3

from node.capture.watch.content import blocks
from node.commands.restore.source import ShownSource, Source
from node.commands.restore.staging import CREATE
from node.commands.restore.threads import PARTS_AT_ONCE, in_threads
from node.commands.workflows.free_space import require_space
from storage import presence
from storage.files import FileLayer
from storage.portable.attributes import set_mode
from storage.portable.descriptors import open_descriptor
from storage.portable.destination import Block, save_file
from storage.portable.errors import DamagedError
from storage.portable.sqlite_files import SQLITE_MAGIC
from storage.segments.assembly import FORMAT_VERSIONS, Selection, select_pages
from storage.segments.format import CHECKSUM_MASK, SQLITE, Description, checksum_term, page_hash
from storage.snapshots.index import Part

CONTENT = "content"  # the file that is being assembled; each mark is named by its segment's digest
MARK_BYTES = 8


@dataclass(frozen=True, slots=True)
class _Ranges:
    """Reads ranges of one segment from the agent."""

    source: Source
    part: Part

    @property
    def size(self) -> int:
        return self.part.size

    def read_into(self, view: memoryview, offset: int) -> int:
        done = 0
        for block in self.source.blocks(self.part, offset, offset + len(view)) if view else ():
            view[done : done + len(block)] = block
            done += len(block)
        return done


_Table = Selection[_Ranges]


def save_database(source: ShownSource, header: dict[str, Any], work: Path, target: Path) -> dict[str, Any]:
    """Create the file of a `get` response that lists segments, and return the fields that the response lacks.

    The file is assembled below `work`. Raises SporeError, FileError and OSError.
    """
    kept = work / "segments"
    segments = [_Ranges(source, Part(bytes.fromhex(digest), size)) for digest, size in header["segments"]]
    with ThreadPoolExecutor(PARTS_AT_ONCE) as threads:
        tables = select_pages(segments, map_blobs=threads.map)
    description = tables[0].segment.description
    facts: dict[str, Any] = {"size": description.size}

    def write(path: Path, checks: Iterator[Block], mode: int, *, sync: bool) -> None:
        list(checks)  # raises if the destination may not be replaced
        facts["blake3"] = _assemble(source, tables, kept, mode)
        (kept / CONTENT).rename(path)
        shutil.rmtree(kept)

    start = SQLITE_MAGIC if description.content == SQLITE else b""
    save_file(target, iter([start]), header["mode"], write=write)
    return facts


def _assemble(source: ShownSource, tables: Sequence[_Table], kept: Path, mode: int) -> str:
    """Write, verify and sync the file, and return its BLAKE3. If kept bytes are damaged, begin again."""
    description, path = tables[0].segment.description, kept / CONTENT
    while True:
        is_resumed = presence.exists(path)
        if not is_resumed:
            shutil.rmtree(kept, ignore_errors=True)
        kept_bytes = path.stat().st_blocks * 512 if is_resumed else 0
        require_space(kept.parent.parent, description.size - kept_bytes, source.name)
        kept.mkdir(exist_ok=True)
        with open_descriptor(path, CREATE, mode & 0o777 | 0o600) as fd:
            failed = threading.Event()
            with source.showing(sum(table.blob.part.size for table in tables)):
                in_threads(partial(_copy, source, kept, fd, failed), tables, failed)
            if plain_hash := finish_file(fd, description):
                set_mode(fd, os.fstat(fd).st_mode & (mode | 0o400))
                os.fsync(fd)
                return plain_hash
        shutil.rmtree(kept)
        if not is_resumed:
            raise DamagedError(f"{source.name} does not match its checksum; run `spore verify`", "checksum_mismatch")


def _copy(source: Source, kept: Path, fd: int, failed: threading.Event, table: _Table) -> None:
    """Write a segment's current pages, from its mark on. Runs in a thread."""
    mark = kept / table.blob.part.digest.hex()
    page_bytes = table.segment.description.page_bytes
    pages = np.full(table.segment.description.count, -1)  # by slot; -1 stands for a page that was replaced
    pages[table.slots] = table.pages
    slot = 0
    with suppress(FileNotFoundError):
        slot = int.from_bytes(mark.read_bytes()[:MARK_BYTES])
    needed = np.flatnonzero(pages[slot:] >= 0)
    if failed.is_set() or not len(needed):
        return
    end, slot = slot + int(needed[-1]) + 1, slot + int(needed[0])
    rest = b""
    with (
        open_descriptor(mark, CREATE) as mark_fd,
        closing(source.blocks(table.blob.part, slot * page_bytes, end * page_bytes)) as received,
    ):
        for block in received:
            if failed.is_set():
                return
            content = memoryview(rest + block if rest else block)
            count = len(content) // page_bytes
            _write_pages(fd, pages[slot : slot + count], content, page_bytes)
            rest = bytes(content[count * page_bytes :])
            slot += count
            os.pwrite(mark_fd, slot.to_bytes(MARK_BYTES), 0)


def _write_pages(fd: int, pages: np.ndarray, content: memoryview, page_bytes: int) -> None:
    """Write each run of consecutive current pages with one call."""
    slots = np.flatnonzero(pages >= 0)
    breaks = np.flatnonzero((np.diff(slots) != 1) | (np.diff(pages[slots]) != 1)) + 1
    for run in np.split(slots, breaks) if len(slots) else ():
        run_content = content[run[0] * page_bytes : (run[-1] + 1) * page_bytes]
        FileLayer().pwrite(fd, run_content, int(pages[run[0]]) * page_bytes)


def finish_file(fd: int, description: Description) -> str:
    """Check the pages, and give the file its size and header. Return its BLAKE3, or "" if the check fails.

    As in `Assembly`, a database's header says that it has a rollback journal.
    """
    page_bytes, hasher = description.page_bytes, blake3()
    checksum = offset = 0
    os.ftruncate(fd, description.file_pages * page_bytes)
    for block in blocks(fd, 0, description.file_pages * page_bytes):
        content = memoryview(bytearray(block))
        for at in range(0, len(content), page_bytes):
            checksum += checksum_term((offset + at) // page_bytes, page_hash(content[at : at + page_bytes]))
        if offset == 0 and description.content == SQLITE:
            content[FORMAT_VERSIONS] = b"\1\1"
        hasher.update(content[: description.size - offset])
        offset += len(content)
    if checksum & CHECKSUM_MASK != description.checksum:
        return ""
    if description.size and description.content == SQLITE:
        os.pwrite(fd, b"\1\1", FORMAT_VERSIONS.start)
    os.ftruncate(fd, description.size)
    return hasher.hexdigest()
