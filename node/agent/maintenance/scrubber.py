"""The scrubber verifies every local copy once within the period that the hosts file sets.

The blob store quarantines a file that does not match its digest, and the core fetches it from another holder. A file
that revalidation compared only in part is verified first, because until then it confirms no copy to other nodes. The
schedule is not replicated. Files are read at a bounded rate, bypassing the page cache, in a thread that stops with the
agent.

The reads are spread evenly because a cluster has no common night. The page cache would hide corruption on the disk.
"""

import asyncio
import threading
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from protocol.effects import Report
from protocol.errors import Code, SporeError
from protocol.maintenance.scrub_round import DAY_MS, Round, decoded, rate_bytes_per_second, wait_ms
from protocol.values import Place

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import ScrubStatus
    from node.context.context import AgentContext

FACT = "scrub"
PAGE = 200  # places looked up at once
COUNTS_PER_ROUND = 100  # at most; a count reads all places
SAVE_SECONDS = 60.0  # between saves of the position; a restart repeats at most a minute of work
LATER_SECONDS = 10.0  # before a retry after an error


class _StoppedError(SporeError):
    """Interrupts the read of a file when the agent stops."""

    code = Code.CANCELLED


class Scrubber:
    """Periodically rereads and verifies every local copy, until it is cancelled."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._round = Round(context.now_ms())
        self._total_bytes = 0
        self._files_until_count = 0
        self._through_ms: int | None = None  # when the last round of this run finished
        self._saved = time.monotonic()
        self._stopping = threading.Event()

    def facts(self) -> ScrubStatus:
        """Report the progress of the current pass over all local copies, for `spore status`."""
        return {
            "period_seconds": round(self._period_ms() / 1000, 3),
            "round_seconds": round((self._context.now_ms() - self._round.began_ms) / 1000, 1),
            "bytes_done": self._round.done_bytes,
            "bytes_total": self._total_bytes,
            "damaged": self._context.damaged,
            "last_round_ended_ms": self._through_ms,
        }

    async def run(self) -> None:
        self._round = decoded(self._context.manifest.fact(FACT)) or self._round
        try:
            while True:
                try:
                    await self._step()
                except Exception as error:
                    self._context.report(
                        Report("warning", "not_scrubbed", f"the scrub failed and will be retried: {error}")
                    )
                    await asyncio.sleep(LATER_SECONDS)
        finally:
            self._stopping.set()

    def _period_ms(self) -> float:
        return self._context.routing.scrub_days * DAY_MS

    async def _step(self) -> None:
        """Verify one page of files, each when it is due. After the last page, wait for the next round."""
        queries = self._context.manifest.queries
        self._files_until_count -= PAGE
        if self._files_until_count <= 0:
            file_count, self._total_bytes = await queries.count_places()
            self._files_until_count = file_count // COUNTS_PER_ROUND
        if self._round.through:
            await self._wait_for_turn()
            self._round = Round(self._context.now_ms())
        page = await queries.places(self._round.after, PAGE)
        for place in page:
            await self._wait_for_turn()
            await self._scrub(place)
        if not page:
            await self._end_round()

    async def _wait_for_turn(self) -> None:
        while True:
            await self._read_doubted()
            wait = wait_ms(self._round, self._context.now_ms(), self._period_ms(), self._total_bytes)
            if not wait:
                return
            await asyncio.sleep(wait / 1000)

    async def _read_doubted(self) -> None:
        while (place := self._context.blobstore.revalidator.next_sampled()) is not None:
            await self._read(place)

    async def _read(self, place: Place) -> None:
        rate = rate_bytes_per_second(self._period_ms(), self._total_bytes)
        await asyncio.to_thread(self._context.blobstore.verify, place, lambda count: self._pace(count / rate))

    async def _scrub(self, place: Place) -> None:
        await self._read(place)
        done = self._round.done_bytes + place.size
        self._round = replace(self._round, done_bytes=done, after=place.path)
        if time.monotonic() - self._saved > SAVE_SECONDS:
            await self._save()

    def _pace(self, seconds: float) -> None:
        """Throttle the reading thread, which calls this after each block."""
        if self._stopping.wait(seconds):
            raise _StoppedError

    async def _end_round(self) -> None:
        self._through_ms = self._context.now_ms()
        if self._round.done_bytes:
            seconds = (self._through_ms - self._round.began_ms) / 1000
            message = f"all local copies were verified, {self._round.done_bytes} bytes in {seconds:.0f} s"
            self._context.report(Report("info", "scrubbed", message))
        self._round = replace(self._round, after="", through=True)
        await self._save()

    async def _save(self) -> None:
        self._saved = time.monotonic()
        await self._context.manifest.set_fact(FACT, self._round.encoded())
