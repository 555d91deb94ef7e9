"""Lists the current alerts, and sends a test."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from node.agent.agent import Agent

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import AlertList, AlertTest


@dataclass(frozen=True)
class AlertsHandler:
    """Handles the requests `alerts` and `alert_test`."""

    agent: Agent

    async def alerts(self) -> AlertList:
        return await self.agent.alerts.current()

    async def alert_test(self) -> AlertTest:
        why = await self.agent.alerts.send_test()
        return {"delivered": not why, "why": why}
