"""Passes requests to the loop of a watch, and interrupts its sleep. Everything here runs on the event loop."""

import asyncio
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field


@dataclass(slots=True)
class Request:
    """Somebody waits for the next update."""

    needs_full_scan: bool = False
    has_writer_ended: bool = False  # no command is writing, so no file has to settle
    has_writer_succeeded: bool = False  # nothing will complete a checkpoint that seems incomplete
    unstored: Collection[str] = ()  # see `Settings`
    done: asyncio.Event = field(default_factory=asyncio.Event)


class Inbox:
    """The requests that wait for the next update of one watch."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.is_stopping = False  # the thread of an update reads this too
        self._wake = asyncio.Event()

    def submit(self, request: Request) -> None:
        self.requests.append(request)
        self.wake()

    def take_requests(self) -> list[Request]:
        """Hand the requests to an update that is about to begin. A later request needs a later update."""
        requests = self.requests
        self.requests = []
        return requests

    def stop(self) -> None:
        self.is_stopping = True
        self.wake()

    def wake(self) -> None:
        self._wake.set()

    async def sleep_until(self, when: float) -> None:
        """Sleep until a monotonic time or the next `wake`. Return at once if a request waits or the watch stops."""
        self._wake.clear()
        if self.requests or self.is_stopping or when <= time.monotonic():
            return
        with suppress(TimeoutError):
            await asyncio.wait_for(self._wake.wait(), when - time.monotonic())
