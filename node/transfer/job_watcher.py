"""The agent's ear for transfers. Until an order comes, nothing else of them is loaded."""

from __future__ import annotations

import asyncio
from functools import cached_property
from typing import TYPE_CHECKING

from node.transfer import job_records

if TYPE_CHECKING:
    from node.runtime.context import Core
    from node.transfer.supervisor import Shifts

LOOK_SECONDS = 0.5  # whether anything was committed; only then are the orders read


class Summons:
    """Of one agent; on its event loop."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._heard: dict[str, int] = {}  # the stamp of each order's record

    @cached_property
    def _shifts(self) -> Shifts:
        from node.transfer.supervisor import Shifts

        return Shifts(self._core)

    async def follow_orders(self) -> None:
        core, groups = self._core, -1
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            if groups == core.committer.groups:
                continue
            groups = core.committer.groups
            for record in core.manifest.below(job_records.ORDERS, job_records.ORDERS_MAX):
                if record.hlc > self._heard.get(record.name, 0) and (said := job_records.read(core, record.name)):
                    self._heard[record.name] = record.hlc
                    self._shifts.hear(record.name.removeprefix(f"{job_records.ORDERS}/"), said)
