"""Lists the current alerts, and sends a test."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.base.ipc.routes import command, owner_command

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import AlertList, AlertTest


@dataclass(frozen=True)
class AlertsHandler:
    """Handles the requests `alerts` and `alert_test`."""

    agent: Agent

    @command  # Lists the current alerts and their senders.
    async def alerts(self) -> AlertList:
        return await self.agent.alerts.current()

    @owner_command  # Sends a test alert.
    async def alert_test(self) -> AlertTest:
        why = await self.agent.alerts.send_test()
        return {"delivered": not why, "why": why}
