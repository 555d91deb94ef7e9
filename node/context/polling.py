"""Waiting on the event loop. Periodic tasks wake together, because waking an idle process costs more than a check."""

import asyncio
import time
from contextlib import suppress

GRID_SECONDS = 1.0


def poll_time(now: float, seconds: float) -> float:
    """Return the last shared wake-up within `seconds` after a monotonic time. No check thus comes later than asked."""
    latest = now + seconds
    return latest - latest % min(seconds, GRID_SECONDS)


async def next_poll(seconds: float) -> None:
    """Sleep for at most `seconds`, and at most a second less."""
    now = time.monotonic()
    await asyncio.sleep(poll_time(now, seconds) - now)


async def wait_at_most(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until an event is set, or the time is over. None means no time limit."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
