"""How often the page asks a question: the more an answer costs, the more seldom. So a tab takes a small share of the
agent's time, with three nodes and with ten thousand."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

REST = 200  # times as long as an answer took, before the next: half a percent of a core for each question
HURRIED_REST = 20  # the same when something has happened that changes the answer
HURRIED_SECONDS = 0.2  # at least: what happens in bursts is looked at once


class Pace:
    """Of one question. `clock` measures its cost; the default counts the event loop's processor time."""

    def __init__(
        self, seconds: float, at_most: float = math.inf, clock: Callable[[], float] = time.thread_time, rest: int = REST
    ) -> None:
        self._rest = rest
        self._seconds, self._at_most, self._clock = seconds, at_most, clock
        self._ended, self._cost = -math.inf, 0.0
        self._hurried = asyncio.Event()

    def hurry(self) -> None:
        self._hurried.set()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait until the question is due, and measure what is done within."""
        await asyncio.sleep(self._left(HURRIED_SECONDS, HURRIED_REST))
        with suppress(TimeoutError):
            async with asyncio.timeout(self._left(self._seconds, self._rest)):
                await self._hurried.wait()
        self._hurried.clear()
        began = self._clock()
        try:
            yield
        finally:
            self._ended, self._cost = time.monotonic(), self._clock() - began

    def _left(self, seconds: float, rest: int) -> float:
        return max(0.0, self._ended + min(self._at_most, max(seconds, rest * self._cost)) - time.monotonic())
