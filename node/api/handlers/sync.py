"""Transfers the artifacts that match a glob, a page at a time and with a priority, and reports progress."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

from node.agent.agent import Agent
from node.api import responses as r
from node.ipc.errors import EXIT_USAGE, ApiError
from protocol import events as e
from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.fleet import RESERVED_KIND
from protocol.links.egress import WEIGHTS
from protocol.names import check_node
from protocol.transfers.sync_requests import ITEMS_MAX, Item, SyncRequest
from protocol.values import Record

PROGRESS_SECONDS = 0.5  # between progress rows
LEFT_MAX = 1_000  # unfinished artifacts that are listed; `left_count` includes the rest


@dataclass(frozen=True)
class SyncHandler:
    """Handles the `sync` request, which starts pending uploads and downloads now."""

    agent: Agent

    async def sync(
        self, glob: str | None, to: str, priority: str, timeout_seconds: float
    ) -> AsyncIterator[r.Step | r.SyncResult]:
        """Yield progress rows, then one result."""
        self._check(to, priority)
        total, total_bytes = await self._count(glob)
        if glob and not total:
            raise ApiError(f"no artifact is named like {glob}; `spore ls` lists them", code=Code.NOT_FOUND)
        tally = _Tally(total, total_bytes)
        until = time.monotonic() + timeout_seconds if timeout_seconds else float("inf")
        async for records in self._pages(glob):
            with self.agent.throttle.urgent({record.digest: priority for record in records} if priority else {}):
                async for row in self._page(records, to, tally, until):
                    yield row
        yield tally.result()

    def _check(self, to: str, priority: str) -> None:
        if to and check_node(to) not in (self.agent.node, *self.agent.core.members.peers):
            raise ApiError(f"no node {to} is known here; `spore peers` lists them", EXIT_USAGE, code=Code.UNKNOWN_NODE)
        if priority and priority not in WEIGHTS:
            raise ApiError(f"there is no priority {priority!r}; use one of {', '.join(WEIGHTS)}", EXIT_USAGE)

    async def _count(self, glob: str | None) -> tuple[int, int]:
        total = total_bytes = 0
        async for records in self._pages(glob):
            total += len(records)
            total_bytes += sum(record.size for record in records)
        return total, total_bytes

    async def _pages(self, glob: str | None) -> AsyncIterator[list[Record]]:
        """Yield the newest version of each matching name, as of the time at which its page is read."""
        async for page in self.agent.manifest.queries.all_artifacts(glob, ITEMS_MAX):
            if records := [listed.record for listed in page if listed.record.kind != RESERVED_KIND]:
                yield records

    async def _page(self, records: list[Record], to: str, tally: _Tally, until: float) -> AsyncIterator[r.Step]:
        number, future = self.agent.request()
        future.cancel()  # the core sends no answer; the loop below polls its state
        self.agent.post(e.Sync(number, tuple(records), to))
        try:
            sync = self.agent.core.sync_requests.requests[number]
            while not sync.ended and time.monotonic() < until:
                yield tally.row(sync)
                await asyncio.sleep(PROGRESS_SECONDS)
            tally.take(sync)
            yield tally.row(None)
        finally:
            self.agent.answers.pop(number, None)
            self.agent.post(e.Cancel(number))


class _Tally:
    """Accumulates the results of one `sync` over all pages."""

    def __init__(self, total: int, total_bytes: int) -> None:
        self.total, self.total_bytes = total, total_bytes
        self.done = self.done_bytes = self.there = self.there_bytes = 0
        self.left: list[r.Obstacle] = []
        self.left_count = 0

    def row(self, sync: SyncRequest | None) -> r.Step:
        """Build a progress row that includes the finished items of the current page."""
        items = list(sync.items.values()) if sync else []
        ended = [item for item in items if item.ended]
        waiting = next((item for item in items if not item.ended), None)
        return {
            "done": self.done + self.there + len(ended),
            "total": self.total,
            "bytes": self.done_bytes + self.there_bytes + sum(item.record.size for item in ended),
            "bytes_total": self.total_bytes,
            "why": Reason(code_in(waiting.why), f"{waiting.record.name}: {waiting.why}") if waiting else NO_REASON,
        }

    def take(self, sync: SyncRequest) -> None:
        for item in sync.items.values():
            self._take(item)

    def _take(self, item: Item) -> None:
        size = item.record.size
        if item.ended and not item.why and item.was_there:
            self.there, self.there_bytes = self.there + 1, self.there_bytes + size
        elif item.ended and not item.why:
            self.done, self.done_bytes = self.done + 1, self.done_bytes + size
        else:
            self.left_count += 1
            why = item.why if item.ended else Reason(Code.TIMEOUT, f"not done in time: {item.why}")
            self.left += [{"name": item.record.name, "size": size, "why": why}] if len(self.left) < LEFT_MAX else []

    def result(self) -> r.SyncResult:
        return {
            "result": True,
            "moved": self.done,
            "moved_bytes": self.done_bytes,
            "there": self.there,
            "there_bytes": self.there_bytes,
            "left": self.left,
            "left_count": self.left_count,
        }
