"""Observes a `wait` request: it logs a wait that makes no progress, and ends one that no store can satisfy."""

import asyncio
import sqlite3
import time
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from node.agent.agent import Agent
from node.agent.api.handlers.policy import PolicyHandler
from node.agent.api.handlers.progress import ProgressHandler
from node.agent.api.snapshots import newest_record, pieces_of
from node.base.ipc.errors import ApiError
from node.capture.watch.shares.registry import pause_after
from protocol.effects import Report
from protocol.errors import Code, Reason
from protocol.names import called
from protocol.streams.durability import Demand, copies_at_most
from protocol.values import Record, StoreId

STALL_SECONDS = 30.0  # without a received byte; also the time between two reports
CHECK_SECONDS_MIN = 0.25  # between checks whether more copies can come


@dataclass(frozen=True)
class WaitMonitor:
    """Runs the steps of one request."""

    agent: Agent
    policy: PolicyHandler
    progress: ProgressHandler
    name: str
    demand: Demand

    async def run[Result](self, step: Reason, work: Coroutine[Any, Any, Result], give_up: bool = False) -> Result:
        """Return the result of a step. With `give_up`, raise ApiError once no more copies can come."""
        observers = [self._report_stalls(step), *([self._give_up()] if give_up else [])]
        tasks = [asyncio.create_task(each) for each in observers]
        working = asyncio.create_task(work)
        try:
            with self.progress.during(self.name, step):
                done, _ = await asyncio.wait([working, *tasks], return_when=asyncio.FIRST_COMPLETED)
            if working not in done:
                done.pop().result()  # an observer ends only with an exception
            return working.result()
        finally:
            for task in (working, *tasks):
                task.cancel()

    async def _report_stalls(self, step: Reason) -> None:
        began = time.monotonic()
        bytes_before = 0
        while True:
            await asyncio.sleep(STALL_SECONDS)
            try:
                progress = await self.progress.progress(self.name, self.demand.copies)
                bytes_done, why = progress["bytes_done"], progress["why"]
            except ApiError, sqlite3.Error:  # it has no version yet, or that cannot be read now
                bytes_done, why = 0, step
            if bytes_done == bytes_before:
                seconds = time.monotonic() - began
                message = f"the wait for {called(self.name)} makes no progress after {seconds:.0f} s: {why}"
                self.agent.report(Report("warning", "wait_stalled", message))
            bytes_before = bytes_done

    async def _give_up(self) -> None:
        began = time.monotonic()
        while True:
            await asyncio.sleep(max(CHECK_SECONDS_MIN, pause_after(began)))
            with suppress(sqlite3.Error):  # the next check reads again
                self._require_stores()

    def _require_stores(self) -> None:
        """Raise ApiError if the newest version lacks copies that cannot come."""
        view = self.agent.core.streams
        if (newest := newest_record(self.agent, self.name)) is None:
            return
        records = pieces_of(self.agent, newest)
        if records is None or (copies := copies_at_most(view, records, self.demand, self._planned)) is None:
            return
        needed = self.demand.copies or view.ctx.min_copies(newest)
        has = f"{copies} of {needed} receipts" if copies < needed else "copies only on nodes that may fail together"
        message = f"{called(self.name)} has {has}, and no other store can accept it now; it stays accepted here"
        raise ApiError(message, code=Code.NOT_ENOUGH_NODES)

    def _planned(self, record: Record) -> list[StoreId]:
        kind = self.agent.fleet.kind_of(record.name)
        return [holder.store for holder in self.policy.plan_of(record, kind).holders] if kind is not None else []
