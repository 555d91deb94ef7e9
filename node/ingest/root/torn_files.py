"""Copies the files that stay open or keep changing, such as HDF5 and LMDB files, as they are.

Such a copy may be torn, so the core records it under another name (`protocol.replication.withholding`). The file itself
stays unknown to the manifest, and so still counts as unprotected. Logs and SQLite databases have better copies.

A program may keep its newest data in a *companion*, whose name is that of another open file with one more extension.
Both are copied together. A companion that has vanished is copied as empty, or the next reader would apply it twice.
"""

import asyncio
import errno
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from posixpath import splitext

from node.base.files.stability import FileIdentity
from node.ingest.files.pacing import INCOMPLETE_SECONDS, CopyPacing
from node.ingest.root.context import IngestContext, Ingested
from node.ingest.root.found import Found
from node.ingest.root.unsettled import store_as_it_is
from node.saves.names import SAVE_ENDINGS
from node.sqlite.snapshot import open_beside_copies, open_in_root
from protocol.chunks import CHUNK_BYTES
from protocol.composites import Meta
from protocol.effects import Referenced
from protocol.errors import Reason, SporeError, code_of
from protocol.replication.withholding import COMPANION_MARK
from protocol.values import MODIFIED, NO_DIGEST, TORN_MARK, Digest
from storage.archive.tree import MODE_MASK
from storage.blobstore.access import umask_meta
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.detaching import detach
from storage.blobstore.file_io import TEMP_FILE_FLAGS, try_reflink
from storage.blobstore.ingest import Accepted
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import COARSE_TICK_NS, protect_pages
from storage.blobstore.safe_paths import discard_temp_file, signature_of
from storage.errors import FileChangingError, FileGoneError
from storage.files import FileLayer, opened, suppress_errno

WORKERS = 2  # files copied at once, so that one large file delays no other
LAST_HOLE_BYTES_MAX = 64 << 20  # a longer hole at the end is reserved address space, often a terabyte
RETRY_SECONDS = 0.25  # a file that is written during its copy is read again for this long; most writers pause
ATTEMPTS_MAX = 3  # to copy a file and its companions between two writes to that file
FAILURES_MIN = 2  # before a closed file is copied; after one failure, its program may just have finished
SAVE_STEP_BYTES = 1 << 20  # a save that grows by this much between two examinations will be whole soon
FINAL_SAVE_SECONDS_MAX = 20.0  # replaces INCOMPLETE_SECONDS in a final flush, which may last only 30 s
BLOCK_BYTES = 512  # the unit of `st_blocks`, see stat(2)


@dataclass(slots=True)
class UnsettledFile:
    """A file that is open or changing, and its last torn copy."""

    found: Found
    checked_at: float  # when its last copy began, or it was found unchanged
    size_bytes_max: int = 0
    failures: int = 0  # attempts to store it as a whole version
    has_grown_like_save: bool = False  # between the last two examinations
    is_being_saved: bool = False
    digest: Digest = NO_DIGEST
    identity: FileIdentity | None = None  # when its last copy began
    needs_pause: bool = False  # there is no room for a copy, so the next write loses the last one
    is_racy: bool = False  # a later write could have left that stat as it was
    copy_seconds: float = 0.0
    companions: dict[str, UnsettledFile] = field(default_factory=dict)


def has_left(ingestor: IngestContext, digest: Digest) -> bool:
    """Whether a torn copy is on another node or is not recorded. Until then, further copies would only pile up."""
    holders = {holding.node for holding in ingestor.manifest.holdings(digest)}
    return digest == NO_DIGEST or bool(holders - {ingestor.node}) or ingestor.is_durable(digest)


class TornFiles:
    """Schedules the torn copies of the files below the root. Methods run on the event loop."""

    def __init__(self, ingestor: IngestContext, pacing: CopyPacing, is_final_flush: Callable[[], bool]) -> None:
        self._ingestor = ingestor
        self._pacing = pacing
        self._is_final_flush = is_final_flush
        self._files: dict[str, UnsettledFile] = {}
        self._workers = asyncio.Semaphore(WORKERS)
        self._hurried_at = 0.0
        self.running: dict[str, asyncio.Event] = {}  # each is set when the copy of its path ends

    def note_unsettled(self, found: Found, unnoticed_seconds: float = 0.0, failures: int = 0) -> None:
        """Note that a file is open or has changed again, and copy it if that is due."""
        now = time.monotonic()
        is_final = self._is_final_flush()
        first_checked_at = 0.0 if is_final else now
        file = self._files.pop(found.path, None) or UnsettledFile(found, first_checked_at)
        file.failures += failures
        main_path = splitext(found.path)[0]
        if main_path in self._files and splitext(main_path)[1]:
            self._files[main_path].companions.setdefault(found.path, file)
            return
        self._files[found.path] = file
        is_save = found.path.endswith(SAVE_ENDINGS)
        since = self._pacing.unsettled_since.setdefault(found.path, now if is_save else now - unnoticed_seconds)
        file.has_grown_like_save = is_save and found.size_bytes > file.size_bytes_max + SAVE_STEP_BYTES
        save_seconds_max = FINAL_SAVE_SECONDS_MAX if is_final else INCOMPLETE_SECONDS
        file.is_being_saved = file.has_grown_like_save and now - since < save_seconds_max
        if file.needs_pause and found.mtime_ns == file.found.mtime_ns:
            file.checked_at = 0.0
        file.found = found
        file.size_bytes_max = max(file.size_bytes_max, found.size_bytes)
        self._copy_if_due(file)

    def note_settled(self, path: str) -> None:
        """Note that a file is whole, is gone, or gets other copies. A log whose stream fails stays until the exit."""
        file = self._files.pop(path, None)
        if file and file.found.is_open:
            self._files[path] = file
        self._pacing.note_settled(path)

    def hurry(self) -> None:
        """Copy each changed file once without a pause, smallest first, because the machine is about to stop."""
        self._hurried_at = time.monotonic()
        for file in sorted(self._files.values(), key=lambda file: file.size_bytes_max):
            self._copy_if_due(file)

    def copy_seconds(self) -> float:
        """Estimate how long `hurry` takes to copy the files."""
        return sum(file.copy_seconds for file in self._files.values())

    def _copy_if_due(self, file: UnsettledFile) -> None:
        path = file.found.path
        is_due = not self._pacing.wait_seconds(path) and has_left(self._ingestor, file.digest)
        is_hurried = file.checked_at < self._hurried_at
        if (is_due or is_hurried) and not (file.is_being_saved or path in self.running):
            self.running[path] = asyncio.Event()
            self._ingestor.spawn(self._copy_if_changed(file))

    async def _copy_if_changed(self, main: UnsettledFile) -> None:
        path = main.found.path
        try:
            async with self._workers:
                files = [main, *main.companions.values()]
                if not await asyncio.to_thread(any, map(self._is_unsettled, files)):
                    return  # it stays due, in case its program opens it again
                main.checked_at = time.monotonic()
                if await self._have_changed(files) and path in self._files:
                    with self._pacing.copying(path):
                        await self._copy_together(main)
                    main.copy_seconds = time.monotonic() - main.checked_at
        except FileNotFoundError:
            return  # the watcher reports that it is gone
        except FileChangingError:
            main.needs_pause = True
        except (SporeError, OSError) as error:
            why = Reason(code_of(error), f"{path} is open or changing, and could not be copied: {error}")
            self._ingestor.report_once(path, "error", "not_accepted", why)
        finally:
            self.running.pop(path).set()
        if main.checked_at < self._hurried_at and path in self._files:
            self._copy_if_due(main)

    def _is_unsettled(self, file: UnsettledFile) -> bool:
        """Whether a file may still be open, or gets no whole version. The watcher can be late with a close. Blocks."""
        path = self._ingestor.root / file.found.path
        with suppress(OSError), open_beside_copies(path) as (fd, _):
            return file.failures >= FAILURES_MIN or writer_of(fd) is not OpenState.NONE
        return os.path.lexists(path)

    async def _have_changed(self, files: list[UnsettledFile]) -> bool:
        ingestor = self._ingestor
        hides_writes = ingestor.started_watcher.hides_writes
        catalog = ingestor.manifest.thread_catalog

        def has_changed(file: UnsettledFile) -> bool:
            try:
                status = os.lstat(ingestor.root / file.found.path)
            except FileNotFoundError:
                return file.identity is not None
            is_recorded = not status.st_size or catalog.sharers(file.digest)
            is_copied = is_recorded and not file.is_racy and file.identity == FileIdentity.of(status)
            is_stored = is_copied or ingestor.is_known(file.found.path, status)
            return stat.S_ISREG(status.st_mode) and (hides_writes or not is_stored)

        return await asyncio.to_thread(any, map(has_changed, files))

    async def _copy_together(self, main: UnsettledFile) -> None:
        """Copy a file and then its companions. Repeat if the program has moved data into the file meanwhile."""
        ingestor = self._ingestor
        await ingestor.wait_for_space()
        for _ in range(ATTEMPTS_MAX):
            await self._copy(main, (TORN_MARK,))
            for companion in list(main.companions.values()):
                await self._copy(companion, (TORN_MARK, COMPANION_MARK))
            status = await asyncio.to_thread(os.lstat, ingestor.root / main.found.path)
            if not main.companions or main.identity == FileIdentity.of(status):
                break
        await ingestor.committed()
        await asyncio.to_thread(ingestor.sources.sync, ingestor.root, [main.found.path, *main.companions])

    async def _copy(self, file: UnsettledFile, meta: Meta) -> None:
        ingestor = self._ingestor
        name = ingestor.group.name_of(file.found.kind, file.found.path)
        began_ns = time.time_ns()
        is_final = self._is_final_flush() and not file.has_grown_like_save
        try:
            copy = partial(copy_as_it_is, ingestor.blobstore, file.found.path, is_final)
            accepted, file.identity = await asyncio.to_thread(copy)
            file.needs_pause = isinstance(accepted.source, Referenced)
            file.is_racy = began_ns - file.identity.mtime_ns < COARSE_TICK_NS
        except FileGoneError:
            accepted = await asyncio.to_thread(ingestor.blobstore.accept_bytes, b"")
            file.identity = None
        if accepted.size or (COMPANION_MARK in meta and file.digest != NO_DIGEST):
            file.digest = accepted.digest
            ingestor.put(name, Ingested(accepted, meta=meta), True)


def copy_as_it_is(blobstore: BlobStore, path: str, is_final: bool = False) -> tuple[Accepted, FileIdentity]:
    """Store a file's current content, without its holes. Also return its stat before the copy. Blocks.

    The program's locks are not affected, because POSIX locks belong to a process, and flock(2) locks to a descriptor.
    """
    root = blobstore.store.root
    with open_in_root(root, path) as (fd, status):
        data_bytes = min(status.st_size, status.st_blocks * BLOCK_BYTES)

        def link() -> Accepted | None:
            is_sparse = status.st_size - data_bytes > max(data_bytes, LAST_HOLE_BYTES_MAX)  # holes would be sent too
            return None if is_sparse else blobstore.hold_open_file(fd, path, signature_of(status))

        detach(fd)
        protect_pages(fd)
        accepted = store_as_it_is(blobstore.space, data_bytes, is_final, partial(_copy_file, blobstore, fd), link)
    meta: Meta = ((MODIFIED, status.st_mtime_ns), *umask_meta(root, root / path))
    return replace(accepted, mode=status.st_mode & MODE_MASK, meta=meta), FileIdentity.of(status)


def _copy_file(blobstore: BlobStore, fd: int) -> Accepted:
    files = FileLayer()
    temp_file = blobstore.temp_file()
    try:
        with opened(files, temp_file, TEMP_FILE_FLAGS) as target_fd:
            _copy_between_writes(files, fd, target_fd)
        return blobstore.accept_temp_file(temp_file)
    finally:
        discard_temp_file(files, temp_file)


def _copy_between_writes(files: FileLayer, fd: int, target_fd: int) -> None:
    """Copy a file from front to back, and again if it was written meanwhile and there is time."""
    until = time.monotonic() + RETRY_SECONDS
    while True:
        before = files.fstat(fd)
        is_cloned = try_reflink(files, fd, target_fd)
        end = 0
        for start, end in _extents(fd, before.st_size):
            for offset in () if is_cloned else range(start, end, CHUNK_BYTES):
                files.pwrite(target_fd, files.pread(fd, min(CHUNK_BYTES, end - offset), offset), offset)
        keeps_size = 0 < before.st_size - end <= LAST_HOLE_BYTES_MAX
        files.ftruncate(target_fd, before.st_size if keeps_size else end)
        if FileIdentity.of(files.fstat(fd)) == FileIdentity.of(before) or time.monotonic() > until:
            return
        files.ftruncate(target_fd, 0)


def _extents(fd: int, size_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges that have data. The last may end beyond `size_bytes`: the header can refer to new data."""
    end = 0
    with suppress_errno(errno.ENXIO):  # no data follows
        while end <= size_bytes:
            start = os.lseek(fd, end, os.SEEK_DATA)
            end = os.lseek(fd, start, os.SEEK_HOLE)
            yield start, end
