"""Handles `page`. The daemon owns the dashboard."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from node.base.ipc.json_types.nodes import DashboardClosed, DashboardUrl
from node.base.ipc.routes import command

Page = Callable[[bool, int], Awaitable[DashboardUrl | DashboardClosed]]


@dataclass(frozen=True, slots=True)
class DashboardHandler:
    ask: Page | None

    @command  # Creates a dashboard URL with the caller's rights.
    async def page(
        self,
        user: int,
        close: bool = False,  # revoke the URLs instead
    ) -> DashboardUrl | DashboardClosed:
        assert self.ask is not None
        return await self.ask(close, user)
