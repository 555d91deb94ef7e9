"""Runs the work that reads watched directories."""

import asyncio
from collections.abc import Callable

from node.base.host.daemon_calls import start_call


async def in_thread[*Arguments, T](work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Run blocking work in a daemon thread, so that a hung mount occupies no shared thread and delays no exit."""
    return await asyncio.wrap_future(start_call("spore-watch", work, *arguments))
