"""Polls expensive queries less often, so that the dashboard uses little CPU in a cluster of any size."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from node.base.host.deadlines import seconds_until
from node.context.polling import wait_at_most

REST = 200  # the pause is this many times the query's cost: half a percent of a core per query
HURRIED_REST = 20  # the same factor after an event that changes the result
HURRIED_SECONDS = 0.2  # minimum pause, which coalesces a burst of events


class PollRate:
    """Schedules one query. `clock` measures its cost, by default as the CPU time of the event loop's thread."""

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
        """Wait until the query is due, and measure the cost of the body."""
        await asyncio.sleep(self._left(HURRIED_SECONDS, HURRIED_REST))
        await wait_at_most(self._hurried, self._left(self._seconds, self._rest))
        self._hurried.clear()
        began = self._clock()
        try:
            yield
        finally:
            self._ended, self._cost = time.monotonic(), self._clock() - began

    def _left(self, seconds: float, rest: int) -> float:
        return seconds_until(self._ended + min(self._at_most, max(seconds, rest * self._cost)))
