"""An agent whose manifest cannot be read any more can decide nothing: it says so once, and ends when that lasts.

While it lived on, the others would count its copies and wait for its answers. All that it accepted is in the log on
that disk, or with other nodes; a start is refused in a sentence until the disk works.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from protocol.effects import Report
from storage.manifest.lookups import ManifestReader, connect_reader

PATIENCE_SECONDS = 30.0  # a controller that resets, or a path that fails over, takes less
QUIET_SECONDS = 10.0  # without a failure: while there are any, `look` reads every few seconds
LOOK_SECONDS_MAX = 5.0  # a disk that does not answer at all fails too; below `QUIET_SECONDS`


@dataclass(slots=True)
class Unreadable:
    """Told of each failure with the steady time; asked now and then whether it has lasted too long."""

    folder: Path
    report: Callable[[Report], None]
    since: float = 0.0
    last: float = float("-inf")

    def failed(self, problem: Exception, now: float) -> None:
        if now - self.last > QUIET_SECONDS:
            self.since = now
            why = f"the manifest below {self.folder} cannot be read ({problem}): check the disk"
            then = f"the agent ends if this lasts for {PATIENCE_SECONDS:g} s"
            self.report(Report("error", "disk_failed", f"{why}; {then}"))
        self.last = now

    async def look(self, writes: bool = True) -> None:
        """After a failure to read, or to write (not `writes`), read on purpose: the core may not need to for minutes,
        or be answered from memory."""
        if writes and time.monotonic() - self.last > QUIET_SECONDS:
            return
        try:
            async with asyncio.timeout(LOOK_SECONDS_MAX):
                await asyncio.to_thread(_read, self.folder / "manifest.db")
        except (sqlite3.Error, TimeoutError) as error:
            self.failed(error, time.monotonic())

    async def readable(self) -> bool:
        """Whether the manifest can be read now."""
        before = self.last
        await self.look(writes=False)
        return self.last == before

    def too_long(self) -> bool:
        return self.last - self.since > PATIENCE_SECONDS


def _read(manifest: Path) -> None:
    """Over a connection of its own: one that is open may answer from memory."""
    with closing(connect_reader(manifest)) as connection:
        ManifestReader(connection).members()
