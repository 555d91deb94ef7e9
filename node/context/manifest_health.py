"""Detects an unreadable manifest. The agent logs the failure once, and exits if it persists.

If the agent kept running, other nodes would count its copies and wait for its responses. All accepted data is in the
WAL on that disk, or on other nodes. The agent refuses to start until the disk works again.
"""

import asyncio
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from protocol.effects import Report
from storage.manifest.lookups import ManifestReader, connect_reader

PATIENCE_SECONDS = 30.0  # a controller reset or a path failover takes less
QUIET_SECONDS = 10.0  # without a failure, the outage is over; during one, the manifest is read every few seconds
PROBE_SECONDS_MAX = 5.0  # a read that takes longer counts as a failure; less than `QUIET_SECONDS`


@dataclass(slots=True)
class ManifestHealth:
    """Tracks the first and the last read failure of an outage, in monotonic time."""

    folder: Path
    report: Callable[[Report], None]
    since: float = 0.0
    last: float = float("-inf")

    def failed(self, problem: Exception, now: float) -> None:
        if now - self.last > QUIET_SECONDS:
            self.since = now
            why = f"the manifest below {self.folder} cannot be read ({problem}): check the disk"
            then = f"the agent exits if this lasts for {PATIENCE_SECONDS:g} s"
            self.report(Report("error", "disk_failed", f"{why}; {then}"))
        self.last = now

    async def probe(self, writes: bool = True) -> None:
        """Try to read the manifest if a read failed recently, or if writes fail (`writes` is False).

        The core may not read from the disk for minutes, so its failures alone do not show whether an outage continues.
        """
        if writes and time.monotonic() - self.last > QUIET_SECONDS:
            return
        try:
            async with asyncio.timeout(PROBE_SECONDS_MAX):
                await asyncio.to_thread(_read, self.folder / "manifest.db")
        except (sqlite3.Error, TimeoutError) as error:
            self.failed(error, time.monotonic())

    async def readable(self) -> bool:
        """Whether the manifest can be read now."""
        before = self.last
        await self.probe(writes=False)
        return self.last == before

    def too_long(self) -> bool:
        return self.last - self.since > PATIENCE_SECONDS


def _read(manifest: Path) -> None:
    """Read through a new connection, because an open one may answer from its cache."""
    with closing(connect_reader(manifest)) as connection:
        ManifestReader(connection).members()
