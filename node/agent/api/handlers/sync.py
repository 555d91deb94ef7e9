"""Transfers the artifacts that match a glob, a page at a time and with a priority, and reports progress."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Iterable
from dataclasses import replace
from itertools import batched
from typing import NamedTuple

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.snapshots import records_of, visible_artifacts
from node.agent.delivery.expected import PAGE
from node.agent.delivery.monitor import DOWNLOADING, GRACE_SECONDS, Gap
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.routes import Seconds, Selector, command
from node.context import procedures
from protocol import events as e
from protocol.composites import artifact_name
from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.leases.procedures import catch_up_with_peers
from protocol.links.egress import WEIGHTS
from protocol.names import PART_KIND, called, check_node, is_composite
from protocol.streams.marks import size_of
from protocol.transfers.sync_requests import ITEMS_MAX, Item, SyncRequest
from protocol.values import Record

PROGRESS_SECONDS = 0.5  # between progress rows
WRITING_SECONDS = 30.0  # for a plain file whose content is here, if no obstacle is known
WRITING_BYTES_PER_SECOND = 10e6  # a large one gets more time
LEFT_MAX = 1_000  # unfinished artifacts that are listed; `left_count` includes the rest
CATCH_UP_MS = 30_000  # outlasts a dead session, and the dial that replaces it
BEHIND = "this node could not get its peers' records, so it may lack newer artifacts; see `spore peers`"


class SyncHandler:
    """Handles the `sync` request, which starts pending uploads and downloads now."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self._catching_up = asyncio.Lock()
        self._catch_up_began = 0.0  # the start of the last completed catch-up
        self._has_caught_up = False  # its result

    @command  # Starts pending transfers, or copies artifacts to a node.
    async def sync(
        self,
        glob: Selector | None = None,
        to: str = "",  # the node to copy to
        priority: str = "",  # `low`, `normal`, `high` or `critical`; none: unchanged
        timeout_seconds: Seconds = 0.0,  # the longest wait; 0: no limit
    ) -> AsyncIterator[r.Step | r.SyncResult]:
        """Yield progress rows, then one result."""
        self._check(to, priority)
        until = time.monotonic() + (timeout_seconds or math.inf)
        behind = await self._catch_up(timeout_seconds) if to in ("", self.agent.node) else NO_REASON
        total, total_bytes = await self._count(glob)
        if glob and not total:
            raise ApiError(f"no artifact is named like {glob}; `spore ls` lists them", code=Code.NOT_FOUND)
        tally = _Tally(total, total_bytes)
        async for records in self._pages(glob):
            with self.agent.throttle.urgent({record.digest: priority for record in records} if priority else {}):
                async for row in self._page(records, to, tally, until):
                    yield row
        result = tally.result()
        if behind and not result["left_count"]:
            result["left"] = [{"name": glob or "*", "size": 0, "why": behind}]
            result["left_count"] = 1
        yield result

    async def _catch_up(self, timeout_seconds: float) -> Reason:
        """Get the peers' records, or return why that failed. A client's pipelined requests share a comparison."""
        asked = time.monotonic()
        core = self.agent.core
        try:
            async with asyncio.timeout(timeout_seconds or None), self._catching_up:
                if self._catch_up_began < asked:
                    began = time.monotonic()
                    timer = procedures.AgentTimer(self.agent)
                    procedure = catch_up_with_peers(core.streams, core.anti_entropy, timer, CATCH_UP_MS)
                    self._has_caught_up = await procedures.execute(self.agent, procedure)
                    self._catch_up_began = began
        except TimeoutError:
            return Reason(Code.TIMEOUT, f"not done in time: {BEHIND}")
        return NO_REASON if self._has_caught_up else Reason(Code.PEER_UNREACHABLE, BEHIND)

    def _check(self, to: str, priority: str) -> None:
        if to and not self.agent.core.members.is_member(check_node(to)):
            raise ApiError(f"no node {to} is known here; `spore peers` lists them", EXIT_USAGE, code=Code.UNKNOWN_NODE)
        if priority and priority not in WEIGHTS:
            raise ApiError(f"there is no priority {priority!r}; use one of {', '.join(WEIGHTS)}", EXIT_USAGE)

    async def _count(self, glob: str | None) -> tuple[int, int]:
        total = total_bytes = 0
        async for page in visible_artifacts(self.agent, glob):
            total += len(page)
            total_bytes += sum(each.size for listed in page for each in records_of(self.agent, listed.record))
        return total, total_bytes

    async def _pages(self, glob: str | None) -> AsyncIterator[tuple[Record, ...]]:
        """Yield the newest version of each matching name, as of the time at which its page is read.

        A snapshot is replaced by its parts, followed by its index.
        """
        async for page in visible_artifacts(self.agent, glob, ITEMS_MAX):
            records = [each for listed in page for each in records_of(self.agent, listed.record)]
            for batch in batched(records, ITEMS_MAX, strict=False):
                yield batch

    async def _page(self, records: tuple[Record, ...], to: str, tally: _Tally, until: float) -> AsyncIterator[r.Step]:
        is_local = to in ("", self.agent.node)
        files = {called(each.name): each for each in records if is_local and not each.name.startswith(f"{PART_KIND}/")}
        names = list(files)
        await self._gaps(files, names)  # reports unnoticed deletions, so that the event covers them
        number, future = self.agent.request()
        future.cancel()  # the core sends no answer; the loop below polls its state
        self.agent.post(e.Sync(number, records, to))
        try:
            sync = self.agent.core.sync_requests.requests[number]
            stale = await self._gaps(files, names)  # after the event, which makes deleted replicas wanted again
            while self._is_moving(sync, is_local) and time.monotonic() < until:
                yield tally.row(sync)
                await asyncio.sleep(PROGRESS_SECONDS)
            size_bytes = sum(size_of(files[name]) or files[name].size for name in stale)
            until = min(until, time.monotonic() + WRITING_SECONDS + size_bytes / WRITING_BYTES_PER_SECOND)
            gaps = await self._gaps(files, stale)
            while any(map(_may_close, gaps.values())) and time.monotonic() < until:
                yield tally.row(sync)
                await asyncio.sleep(PROGRESS_SECONDS)
                gaps = await self._gaps(files, gaps)
            tally.take(sync, stale, gaps)
            yield tally.row(None)
        finally:
            self.agent.answers.pop(number, None)
            self.agent.post(e.Cancel(number))

    async def _gaps(self, files: dict[str, Record], names: Iterable[str]) -> dict[str, Gap]:
        """Check these names in the root. A file needs only its version in `files`, or a busy one would never pass."""
        found: dict[str, Gap] = {}
        for batch in batched(names, PAGE, strict=False):
            _, gaps = await self.agent.delivery_monitor.check(batch)
            found |= {gap.name: gap for gap in gaps if gap.found.hlc < files[gap.name].hlc}
            await asyncio.sleep(0)
        return found

    def _is_moving(self, sync: SyncRequest, is_local: bool) -> bool:
        """Whether a transfer may still succeed. The core would retry a download that does not fit forever."""
        known = self.agent.delivery_monitor.gaps if is_local else {}
        gaps = (known.get(called(item.record.name)) for item in sync.items.values() if not item.ended)
        return any(gap is None or gap.why.code is not Code.DISK_FULL or _may_close(gap) for gap in gaps)


def _may_close(gap: Gap) -> bool:
    """Whether it is worth waiting for a file: it has no known obstacle, or a very recent one."""
    return gap.why.code in (*DOWNLOADING, Code.UNSPECIFIED) or gap.seconds < GRACE_SECONDS


class _Outcome(NamedTuple):
    size: int
    was_there: bool
    why: Reason  # why it was not transferred


class _Tally:
    """Accumulates the results of one `sync` over all pages."""

    def __init__(self, total: int, total_bytes: int) -> None:
        self.total, self.total_bytes = total, total_bytes
        self.done = self.done_bytes = self.there = self.there_bytes = 0
        self.left: list[r.Obstacle] = []
        self.left_count = 0
        self._streams: dict[str, _Outcome] = {}  # of the parts so far

    def row(self, sync: SyncRequest | None) -> r.Step:
        """Build a progress row that includes the finished items of the current page."""
        items = list(sync.items.values()) if sync else []
        ended = [item for item in items if item.ended]
        waiting = next((item for item in items if not item.ended), None)
        return {
            "done": self.done + self.there + sum(not is_composite(item.record.name) for item in ended),
            "total": self.total,
            "bytes": self.done_bytes + self.there_bytes + sum(item.record.size for item in ended),
            "bytes_total": self.total_bytes,
            "why": Reason(code_in(waiting.why), f"{waiting.record.name}: {waiting.why}") if waiting else NO_REASON,
        }

    def take(self, sync: SyncRequest, stale: dict[str, Gap], gaps: dict[str, Gap]) -> None:
        """Count a page. `stale` has the files that the root lacked before it, and `gaps` those that it still lacks."""
        for item in sync.items.values():
            name = called(item.record.name)
            outcome = replace(item, was_there=item.was_there and name not in stale)
            if (gap := gaps.get(name)) and (not item.why or gap.why.code is Code.DISK_FULL):
                code = Code.IO_ERROR if gap.why.code is Code.FILE_MISSING else gap.why.code  # clients act on that code
                outcome.why = Reason(code, f"{gap.path} is {gap.state}: {gap.why}")
                outcome.ended = True
            self._take(outcome)

    def _take(self, item: Item) -> None:
        name = artifact_name(item.record.name)
        why = item.why if item.ended else Reason(Code.TIMEOUT, f"not done in time: {item.why}")
        if is_composite(item.record.name):
            size, was_there, before = self._streams.get(name, _Outcome(0, True, NO_REASON))
            self._streams[name] = _Outcome(size + item.record.size, was_there and item.was_there, before or why)
        else:
            self._count(name, _Outcome(item.record.size, item.was_there, why))

    def _count(self, name: str, outcome: _Outcome) -> None:
        size, was_there, why = outcome
        if why:
            self.left_count += 1
            self.left += [{"name": name, "size": size, "why": why}] if len(self.left) < LEFT_MAX else []
        elif was_there:
            self.there, self.there_bytes = self.there + 1, self.there_bytes + size
        else:
            self.done, self.done_bytes = self.done + 1, self.done_bytes + size

    def result(self) -> r.SyncResult:
        while self._streams:
            self._count(*self._streams.popitem())
        return {
            "result": True,
            "moved": self.done,
            "moved_bytes": self.done_bytes,
            "there": self.there,
            "there_bytes": self.there_bytes,
            "left": self.left,
            "left_count": self.left_count,
        }
