"""Async versions of the calls of `spore`: `await spore.aio.put(…)`.

Each call runs the blocking function in a dedicated thread, because a wait for replicas can take hours and would exhaust
the loop's thread pool. Cancelling the task cancels the call and the request in the agent. `progress` is called on the
event loop, and awaited if it is a coroutine function.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable, Coroutine
from concurrent import futures
from functools import partial, wraps
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, TypeVar

from spore import api
from spore.connection import TICK_SECONDS, cancelled, check_cancelled
from spore.values import OnProgress, Progress

if TYPE_CHECKING:
    from typing_extensions import ParamSpec  # `typing` has it only since Python 3.10

    Arguments = ParamSpec("Arguments")

Result = TypeVar("Result")


def _report_on(loop: asyncio.AbstractEventLoop, progress: OnProgress, update: Progress) -> None:
    """Run `progress` on the loop and wait for it, so that its exception ends the call and it never runs afterwards."""

    async def report() -> None:
        if isawaitable(result := progress(update)):
            await result

    check_cancelled()
    future = asyncio.run_coroutine_threadsafe(report(), loop)
    try:
        while not futures.wait([future], TICK_SECONDS).done:
            check_cancelled()
        future.result()
    finally:
        future.cancel()


def _as_async(function: Callable[Arguments, Result]) -> Callable[Arguments, Coroutine[Any, Any, Result]]:
    @wraps(function)
    async def awaited(*arguments: Any, **named: Any) -> Result:
        if named.get("progress"):
            named["progress"] = partial(_report_on, asyncio.get_running_loop(), named["progress"])
        outcome: futures.Future[Result] = futures.Future()
        outcome.set_running_or_notify_cancel()
        cancel = threading.Event()

        def run() -> None:
            cancelled.set(cancel.is_set)
            try:
                outcome.set_result(function(*arguments, **named))
            except BaseException as error:
                outcome.set_exception(error)

        threading.Thread(target=contextvars.copy_context().run, args=(run,), name="spore").start()
        try:
            return await asyncio.wrap_future(outcome)
        finally:
            cancel.set()

    return awaited


arrival = _as_async(api.arrival)
check_database = _as_async(api.check_database)
checksum = _as_async(api.checksum)
compare = _as_async(api.compare)
configurations = _as_async(api.configurations)
find = _as_async(api.find)
get = _as_async(api.get)
ls = _as_async(api.ls)
newest = _as_async(api.newest)
plan = _as_async(api.plan)
put = _as_async(api.put)
read = _as_async(api.read)
recommend = _as_async(api.recommend)
risk = _as_async(api.risk)
safe = _as_async(api.safe)
start = _as_async(api.start)
status = _as_async(api.status)
stop = _as_async(api.stop)
sync = _as_async(api.sync)
wait = _as_async(api.wait)
where = _as_async(api.where)
