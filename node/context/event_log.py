"""Keeps the agent's recent log events in memory for `spore events`."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from node.base.ipc.folder_names import shown
from protocol.effects import Report

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import EventRow

KEPT_MAX = 1_000  # a day of an idle agent, or minutes of a failing one; the log has the rest
WAITING_MAX = 10_000  # unread events of one follower; a slower follower loses the oldest


class EventLog:
    """Stores recent events and streams them to followers. Use it on the event loop."""

    def __init__(self, sink: Callable[[Report], None]) -> None:
        self._sink = sink
        self._kept: deque[EventRow] = deque(maxlen=KEPT_MAX)
        self._followers: dict[asyncio.Event, deque[EventRow]] = {}  # with the unread events of each

    def report(self, report: Report) -> None:
        """Log and store an event, with its record names converted to the names that users see."""
        report = replace(report, message=shown(report.message))
        self._sink(report)
        facts: EventRow = {"at": time.time(), "level": report.level, "event": report.event, "message": report.message}
        self._kept.append(facts)
        for wake, waiting in self._followers.items():
            waiting.append(facts)
            wake.set()

    async def events(self, follow: bool) -> AsyncIterator[EventRow]:
        """Yield the stored events, oldest first. With `follow`, continue with new events until the caller stops."""
        for facts in list(self._kept):
            yield facts
        if not follow:
            return
        wake = asyncio.Event()
        waiting = self._followers[wake] = deque(maxlen=WAITING_MAX)
        try:
            while True:
                while waiting:
                    yield waiting.popleft()
                wake.clear()
                await wake.wait()
        finally:
            del self._followers[wake]
