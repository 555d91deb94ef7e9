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

if TYPE_CHECKING:
    from node.ingest.ingestor import Intake

POLL_SECONDS = 0.02  # what is waited for changes in four places, and a look ends soon
OLD_SECONDS = 60.0  # a file that is open, and was not written for so long, is a log that nobody is about to close


async def look(intake: Intake, until_seconds: float, path: str = "", unfinished: bool = False) -> dict[str, str]:
    """Take in what was written up to now, below the root or at one path, until a loop time. Returns, by path or by the
    name of a database, why what was there is not taken in. `unfinished`: a file that a program is writing is waited
    for, and named."""
    return await _not_taken_in(intake, until_seconds, path, unfinished) | intake.databases.troubles(path)


async def _not_taken_in(intake: Intake, until_seconds: float, path: str, unfinished: bool) -> dict[str, str]:
    asked_seconds, watcher = intake.databases.ask(path), None
    try:
        async with asyncio.timeout_at(until_seconds):
            while watcher is None or watcher is not intake.watcher:  # another hosts file: what was found is forgotten
                watcher = await _read(intake, path)
                await _copy_open(intake, path, unfinished)
                waiting = {found for found in _taking_in(intake, unfinished) if path in ("", found)}
                while waiting or intake.databases.unanswered(asked_seconds, path):
                    await asyncio.sleep(POLL_SECONDS)
                    waiting &= {*_taking_in(intake, unfinished)}
    except TimeoutError:
        behind = filter(intake.databases.has_changed, intake.databases.unanswered(asked_seconds, path))
        found = [*_taking_in(intake), *behind]
        late = {each: "there was no time to take it in" for each in found if path in ("", each)}
        if watcher is None:
            late[path or str(intake.root)] = "there was no time to read it completely"
        late |= being_written(intake) if unfinished else {}
        return late | _incomplete(intake, path)
    return _incomplete(intake, path)


def being_written(intake: Intake) -> dict[str, str]:
    """By path, the files that cannot be ingested until their programs close them."""
    open_files = _to_be_closed(intake.watcher) if intake.watcher is not None else ()
    return dict.fromkeys(open_files, "a program is writing it; end that first")


def _incomplete(intake: Intake, asked: str) -> dict[str, str]:
    """Folders that their writers have not finished: nothing of them is protected."""
    return {path: why for path, why in intake.folders.incomplete().items() if asked in ("", path)}


async def _read(intake: Intake, path: str) -> Watcher:
    """Find what there is now. A watcher that is replaced meanwhile cancels what it was asked: then the next one is."""
    task = asyncio.current_task()
    while True:
        async with intake.watching:
            watcher = intake.watcher
        assert watcher is not None, "the intake has started"
        intake.folders.look_closely()
        try:
            await (watcher.look_at(path) if path else watcher.rescan())
            return watcher
        except asyncio.CancelledError:
            if task is None or task.cancelling():
                raise


def _taking_in(intake: Intake, unfinished: bool = False) -> Iterator[str]:
    """The files that are on their way into the log, or will be once they are closed."""
    yield from intake.queue
    yield from intake.running
    yield from intake.changing
    yield from intake.folders.taking_in()
    if intake.watcher is not None:
        yield from (path for path in intake.watcher.deciding() if path not in intake.databases)  # they are asked
        yield from _to_be_closed(intake.watcher) if unfinished else ()


def _to_be_closed(watcher: Watcher) -> Iterator[str]:
    """What is of use only once its program has closed it."""
    return (path for path in watcher.being_written if not stays_open(path))


async def _copy_open(intake: Intake, asked: str, whatever_size: bool) -> None:
    """Take in what files that nobody closes have by now; a large one keeps its pace, unless the machine may end."""
    assert intake.watcher is not None, "the intake has started"
    paths = [path for path in intake.watcher.being_written if asked in ("", path) and stays_open(path)]
    for path, status in (await _statuses(intake, paths)).items():
        kind = intake.fleet().kind_of_path(path)
        if kind is not None and (whatever_size or status.st_size <= SOON_BYTES) and not intake.is_known(path, status):
            intake.queue[path] = replace(found_at(path, kind.name, status, is_open=True), final=whatever_size)
    intake.wake.set()


async def last_written(intake: Intake) -> float:
    """When a program last did something that may become an artifact, by the wall clock: it opened a file, or wrote."""
    changes = [status.st_mtime for status in (await _statuses(intake, list(being_written(intake)))).values()]
    now = time.time()
    return max([intake.put_at, *(now if now - changed < OLD_SECONDS else changed for changed in changes)])


async def _statuses(intake: Intake, paths: list[str]) -> dict[str, os.stat_result]:
    """Stat the files that still exist. This runs in a thread, because the root may hang."""

    def read() -> dict[str, os.stat_result]:
        found = {}
        for path in paths:
            with suppress(OSError):
                found[path] = os.stat(intake.root / path)
        return found

    return await asyncio.to_thread(read) if paths else {}
