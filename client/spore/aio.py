"""The calls of `spore`, to be awaited: `await spore.aio.put(…)`.

Each is the very same function, run in a thread of its own: a wait for copies may take hours, and would keep a thread
from the loop's few. Cancelling the task ends the call and the agent's request. `progress` is called on the loop,
and awaited if it is a coroutine function.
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
from spore.connection import TICK_SECONDS, abandoned, heed
from spore.values import Progress, Told

if TYPE_CHECKING:
    from typing_extensions import ParamSpec  # type checkers know it; `typing` has it since Python 3.10

    Arguments = ParamSpec("Arguments")

Result = TypeVar("Result")


def _tell_on(loop: asyncio.AbstractEventLoop, progress: Told, said: Progress) -> None:
    """The call waits for it, so that what it raises ends the call, and nothing is told after the call's end."""

    async def tell() -> None:
        if isawaitable(result := progress(said)):
            await result

    heed()
    telling = asyncio.run_coroutine_threadsafe(tell(), loop)
    try:
        while not futures.wait([telling], TICK_SECONDS).done:
            heed()
        telling.result()
    finally:
        telling.cancel()


def _twin(function: Callable[Arguments, Result]) -> Callable[Arguments, Coroutine[Any, Any, Result]]:
    @wraps(function)
    async def awaited(*arguments: Any, **named: Any) -> Result:
        if named.get("progress"):
            named["progress"] = partial(_tell_on, asyncio.get_running_loop(), named["progress"])
        outcome: futures.Future[Result] = futures.Future()
        outcome.set_running_or_notify_cancel()
        given_up = threading.Event()

        def run() -> None:
            abandoned.set(given_up.is_set)
            try:
                outcome.set_result(function(*arguments, **named))
            except BaseException as error:
                outcome.set_exception(error)

        threading.Thread(target=contextvars.copy_context().run, args=(run,), name="spore").start()
        try:
            return await asyncio.wrap_future(outcome)
        finally:
            given_up.set()

    return awaited


check_database = _twin(api.check_database)
checksum = _twin(api.checksum)
compare = _twin(api.compare)
configurations = _twin(api.configurations)
find = _twin(api.find)
get = _twin(api.get)
ls = _twin(api.ls)
newest = _twin(api.newest)
plan = _twin(api.plan)
put = _twin(api.put)
read = _twin(api.read)
recommend = _twin(api.recommend)
risk = _twin(api.risk)
safe = _twin(api.safe)
start = _twin(api.start)
status = _twin(api.status)
stop = _twin(api.stop)
sync = _twin(api.sync)
wait = _twin(api.wait)
where = _twin(api.where)
