"""Stores which new names a user relies on, so that the next agent does not delete them as temporary names."""

import asyncio
import json

from node.context.context import DISK_ERRORS, AgentContext
from protocol.events import Acknowledged
from protocol.values import Hlc

FACT = "acknowledged"


class AcknowledgedNames:
    """Keeps `TemporaryNames.acknowledged` in the manifest."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._retry: asyncio.Task[None] | None = None

    def load(self) -> tuple[tuple[str, Hlc], ...]:
        try:
            return tuple(json.loads(self._context.manifest.fact(FACT) or "{}").items())
        except ValueError:
            return ()

    async def add(self, name: str) -> None:
        """Acknowledge a name, or all names with "". A full disk must not fail the request, so that write is retried."""
        self._context.post(Acknowledged(name))
        try:
            await self.store_acknowledged()
        except DISK_ERRORS:
            self.store_in_background()

    def store_in_background(self) -> None:
        if self._retry is None or self._retry.done():
            self._retry = self._context.spawn_persistent(self.store_acknowledged)

    async def store_acknowledged(self) -> None:
        text = json.dumps(self._context.core.temporary_names.acknowledged)
        if text != self._context.manifest.fact(FACT):
            await self._context.manifest.set_fact(FACT, text)
