"""An ingestion barrier: every file written before it starts is either ingested or reported when it ends.

Each safety check starts with one, because the core knows only ingested files and snapshots. Later writes are ignored.
"""

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from node.ingest.root.found import found_at
from node.ingest.root.open_logs import SOON_BYTES
from node.ingest.root.rechecks import CHANGED, reveal_writes
from node.ingest.root.watcher import Watcher
from protocol.errors import Code, Reason

if TYPE_CHECKING:
    from node.ingest.root.ingestor import Ingestor

POLL_SECONDS = 0.02  # the awaited state changes in four places, and a barrier is short
POLL_SECONDS_PER_FILE = 30e-6  # a poll lists all waiting files, and ingesting them takes ten times as long as this
POLL_SECONDS_MAX = 0.5
OLD_SECONDS = 60.0  # an open file that is idle for this long is unlikely to be closed soon
NOT_COMPARED = Reason(Code.TIMEOUT, "there was no time to check it for writes that kept its modification time")


async def ingest_barrier(
    ingestor: Ingestor, until_seconds: float, path: str = "", unfinished: bool = False, has_deadline: bool = True
) -> dict[str, Reason]:
    """Ingest all files written so far below the root (or only `path`), giving up at loop time `until_seconds`.

    Return why each remaining file or database was not ingested. With `unfinished`, also wait for open files to close.
    Only a caller that `has_deadline` waits for a member of its NFS group that is late with a database.
    In the final flush, each barrier also starts a torn copy of the open files, which stay reported.
    """
    if path and await ingestor.live.sync(path, until_seconds):  # write-through: no scan and no polling
        return ingestor.databases.troubles(path)
    if ingestor.databases.is_final_flush and not path:
        ingestor.torn.hurry()
    with ingestor.databases.awaiting(path) if has_deadline else nullcontext():
        behind = await _ingest_all_writes(ingestor, until_seconds, path, unfinished)
    troubles = ingestor.databases.troubles(path)
    if troubles and behind:  # a database is listed once, with the more specific reason
        paths = ingestor.databases.paths()
        for name in troubles.keys() & paths.keys():
            behind.pop(paths[name], None)
    return behind | troubles


async def _ingest_all_writes(
    ingestor: Ingestor, until_seconds: float, path: str, unfinished: bool
) -> dict[str, Reason]:
    """Ingest the changed files, and then those whose writes have kept their modification time."""
    began = time.monotonic()
    behind = await _not_ingested(ingestor, until_seconds, path, unfinished)
    try:
        async with asyncio.timeout_at(until_seconds):
            revealed = await reveal_writes(ingestor, path)
    except TimeoutError:
        behind = behind or {path or str(ingestor.root): NOT_COMPARED}
    else:
        if revealed or ingestor.started_watcher.revealed_at >= began:  # also by others
            behind = await _not_ingested(ingestor, until_seconds, path, unfinished)
        behind |= {each: CHANGED for each, was_touched in revealed.items() if not was_touched}
    return behind


async def _not_ingested(ingestor: Ingestor, until_seconds: float, path: str, unfinished: bool) -> dict[str, Reason]:
    asked_seconds, watcher, splits = ingestor.databases.ask(path), None, 0
    asked = time.monotonic()
    try:
        async with asyncio.timeout_at(until_seconds):
            # A config reload replaces the watcher, and a scan skips the files of a directory that is split up later.
            while watcher is None or watcher is not ingestor.watcher or splits != ingestor.folders.split_count:
                splits = ingestor.folders.split_count
                watcher = await _read(ingestor, path)
                await _await_scanned(ingestor, watcher, path, unfinished, asked, asked_seconds)
    except TimeoutError:
        behind = filter(ingestor.databases.has_changed, ingestor.databases.unanswered(asked_seconds, path))
        found = [*ingesting(ingestor, asked=asked), *behind]
        late = {each: Reason(Code.TIMEOUT, "there was no time to ingest it") for each in found if path in ("", each)}
        if watcher is None:
            late[path or str(ingestor.root)] = Reason(Code.TIMEOUT, "the deadline passed before this path was scanned")
        late |= being_written(ingestor) if unfinished else {}
        return _incomplete(ingestor, path) | late  # a directory that is late has an outdated reason
    return _incomplete(ingestor, path)


async def _await_scanned(
    ingestor: Ingestor, watcher: Watcher, path: str, unfinished: bool, asked: float, asked_seconds: float
) -> None:
    """Wait for the files that a scan has queued. Copy each open log, as soon as the watcher has found it open.

    An incomplete directory delays nothing. If it is completed during the wait for other files, it is awaited too.
    """
    queued = (*ingesting(ingestor, unfinished, asked), *_open_logs(ingestor), *ingestor.folders.incomplete())
    waiting = {found for found in queued if path in ("", found)}
    copied: set[str] = set()
    while True:
        while logs := waiting.intersection(_open_logs(ingestor)) - copied:
            copied |= logs
            await _copy_open(ingestor, sorted(logs), unfinished)
        under_way = waiting.intersection(ingesting(ingestor, unfinished, asked))
        waiting = under_way | waiting.intersection(ingestor.folders.incomplete())
        if not (under_way or ingestor.databases.unanswered(asked_seconds, path)):
            return
        watcher.candidates.end_gathering()  # an awaited file may have arrived during the scan
        await asyncio.sleep(min(POLL_SECONDS + len(waiting) * POLL_SECONDS_PER_FILE, POLL_SECONDS_MAX))


def being_written(ingestor: Ingestor) -> dict[str, Reason]:
    """Return the files that cannot be ingested until their programs close them."""
    open_files = _to_be_closed(ingestor.watcher) if ingestor.watcher is not None else ()
    return dict.fromkeys(open_files, Reason(Code.FILE_IN_USE, "a program is writing it; stop that program first"))


def _incomplete(ingestor: Ingestor, asked: str) -> dict[str, Reason]:
    """Return the incomplete checkpoint directories. No file in them is protected."""
    return {path: why for path, why in ingestor.folders.incomplete().items() if asked in ("", path)}


async def _read(ingestor: Ingestor, path: str) -> Watcher:
    """Scan the root or one path. If a reload replaces the watcher and cancels the scan, retry with the new one."""
    task = asyncio.current_task()
    while True:
        async with ingestor.watching:
            watcher = ingestor.started_watcher
        ingestor.folders.recheck_all()
        try:
            await (watcher.look_at(path) if path else watcher.rescan())
            return watcher
        except asyncio.CancelledError:
            if task is None or task.cancelling():
                raise


def ingesting(ingestor: Ingestor, unfinished: bool = False, asked: float | None = None) -> Iterator[str]:
    """Yield the files that are being ingested and, with `unfinished`, those that wait to be closed.

    `asked` is the monotonic time of the caller's request, if it has made one.
    """
    yield from ingestor.queue
    yield from ingestor.running
    yield from ingestor.changing
    yield from ingestor.folders.ingesting(asked)
    watcher = ingestor.started_watcher
    yield from (path for path in watcher.deciding() if path not in ingestor.databases)  # see `ask`
    if unfinished:
        yield from _to_be_closed(watcher)


def _to_be_closed(watcher: Watcher) -> Iterator[str]:
    """Yield the files still open for writing, except logs, which are copied while open, and empty files."""
    return (path for path in watcher.being_written if path not in watcher.logs and path not in watcher.empty)


def _open_logs(ingestor: Ingestor) -> list[str]:
    watcher = ingestor.started_watcher
    return [path for path in watcher.being_written if path in watcher.logs]


async def _copy_open(ingestor: Ingestor, paths: list[str], whatever_size: bool) -> None:
    """Queue a copy of each changed open log. Logs over `SOON_BYTES` are skipped unless `whatever_size` is set."""
    for path, status in (await _statuses(ingestor, paths)).items():
        kind = ingestor.fleet().kind_of_path(path)
        if (
            kind is None
            or ingestor.is_known(path, status)
            or await asyncio.to_thread(ingestor.is_growing_replica, path)
        ):
            continue
        found = replace(found_at(path, kind.name, status, is_open=True), final=whatever_size)
        if not ingestor.live.offer(found) and (whatever_size or status.st_size <= SOON_BYTES):
            ingestor.queue[path] = found
    ingestor.wake.set()


async def last_written(ingestor: Ingestor) -> float:
    """Return the Unix time of the last ingestion or write to an open file; a write within a minute counts as now."""
    changes = [status.st_mtime for status in (await _statuses(ingestor, list(being_written(ingestor)))).values()]
    now = time.time()
    return max([ingestor.put_at, *(now if now - changed < OLD_SECONDS else changed for changed in changes)])


async def _statuses(ingestor: Ingestor, paths: list[str]) -> dict[str, os.stat_result]:
    """Stat the files that still exist. This runs in a thread, because the root may hang."""

    def read() -> dict[str, os.stat_result]:
        found = {}
        for path in paths:
            with suppress(OSError):
                found[path] = os.stat(ingestor.root / path)
        return found

    return await asyncio.to_thread(read) if paths else {}
