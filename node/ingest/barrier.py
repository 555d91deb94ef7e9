"""A look at what users have written: whatever lay below the root when it began is taken in when it ends, or named.

Every answer to "is it safe?" begins with one, for the core knows only what the watcher has found and what the last
snapshot of a database held. What is written later holds up nobody.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from node.ingest.found import found_at
from node.ingest.open_logs import SOON_BYTES, stays_open
from node.ingest.watcher import Watcher
from protocol.errors import Code, Reason

if TYPE_CHECKING:
    from node.ingest.ingestor import Ingestor

POLL_SECONDS = 0.02  # what is waited for changes in four places, and a look ends soon
OLD_SECONDS = 60.0  # a file that is open, and was not written for so long, is a log that nobody is about to close


async def look(ingestor: Ingestor, until_seconds: float, path: str = "", unfinished: bool = False) -> dict[str, Reason]:
    """Take in what was written up to now, below the root or at one path, until a loop time. Returns, by path or by the
    name of a database, why what was there is not taken in. `unfinished`: a file that a program is writing is waited
    for, and named."""
    return await _not_taken_in(ingestor, until_seconds, path, unfinished) | ingestor.databases.troubles(path)


async def _not_taken_in(ingestor: Ingestor, until_seconds: float, path: str, unfinished: bool) -> dict[str, Reason]:
    asked_seconds, watcher = ingestor.databases.ask(path), None
    try:
        async with asyncio.timeout_at(until_seconds):
            while watcher is None or watcher is not ingestor.watcher:  # another hosts file: what was found is forgotten
                watcher = await _read(ingestor, path)
                await _copy_open(ingestor, path, unfinished)
                waiting = {found for found in _taking_in(ingestor, unfinished) if path in ("", found)}
                while waiting or ingestor.databases.unanswered(asked_seconds, path):
                    await asyncio.sleep(POLL_SECONDS)
                    waiting &= {*_taking_in(ingestor, unfinished)}
    except TimeoutError:
        behind = filter(ingestor.databases.has_changed, ingestor.databases.unanswered(asked_seconds, path))
        found = [*_taking_in(ingestor), *behind]
        late = {each: Reason(Code.TIMEOUT, "there was no time to ingest it") for each in found if path in ("", each)}
        if watcher is None:
            late[path or str(ingestor.root)] = Reason(Code.TIMEOUT, "there was no time to read it completely")
        late |= being_written(ingestor) if unfinished else {}
        return late | _incomplete(ingestor, path)
    return _incomplete(ingestor, path)


def being_written(ingestor: Ingestor) -> dict[str, Reason]:
    """By path, the files that cannot be ingested until their programs close them."""
    open_files = _to_be_closed(ingestor.watcher) if ingestor.watcher is not None else ()
    return dict.fromkeys(open_files, Reason(Code.FILE_IN_USE, "a program is writing it; end that first"))


def _incomplete(ingestor: Ingestor, asked: str) -> dict[str, Reason]:
    """Folders that their writers have not finished: nothing of them is protected."""
    return {path: why for path, why in ingestor.folders.incomplete().items() if asked in ("", path)}


async def _read(ingestor: Ingestor, path: str) -> Watcher:
    """Find what there is now. A watcher that is replaced meanwhile cancels what it was asked: then the next one is."""
    task = asyncio.current_task()
    while True:
        async with ingestor.watching:
            watcher = ingestor.watcher
        assert watcher is not None, "the intake has started"
        ingestor.folders.look_closely()
        try:
            await (watcher.look_at(path) if path else watcher.rescan())
            return watcher
        except asyncio.CancelledError:
            if task is None or task.cancelling():
                raise


def _taking_in(ingestor: Ingestor, unfinished: bool = False) -> Iterator[str]:
    """The files that are on their way into the log, or will be once they are closed."""
    yield from ingestor.queue
    yield from ingestor.running
    yield from ingestor.changing
    yield from ingestor.folders.taking_in()
    if ingestor.watcher is not None:
        yield from (path for path in ingestor.watcher.deciding() if path not in ingestor.databases)  # they are asked
        yield from _to_be_closed(ingestor.watcher) if unfinished else ()


def _to_be_closed(watcher: Watcher) -> Iterator[str]:
    """What is of use only once its program has closed it."""
    return (path for path in watcher.being_written if not stays_open(path))


async def _copy_open(ingestor: Ingestor, asked: str, whatever_size: bool) -> None:
    """Take in what files that nobody closes have by now; a large one keeps its pace, unless the machine may end."""
    assert ingestor.watcher is not None, "the intake has started"
    paths = [path for path in ingestor.watcher.being_written if asked in ("", path) and stays_open(path)]
    for path, status in (await _statuses(ingestor, paths)).items():
        kind = ingestor.fleet().kind_of_path(path)
        if kind is not None and (whatever_size or status.st_size <= SOON_BYTES) and not ingestor.is_known(path, status):
            ingestor.queue[path] = replace(found_at(path, kind.name, status, is_open=True), final=whatever_size)
    ingestor.wake.set()


async def last_written(ingestor: Ingestor) -> float:
    """When a program last did something that may become an artifact, by the wall clock: it opened a file, or wrote."""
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
