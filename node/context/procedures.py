"""Executes the procedures of `protocol.streams` on the agent's event loop."""

import asyncio
import time
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, cast

from node.base.ipc.errors import ApiError
from protocol.events import Declare
from protocol.leases.procedures import Procedure
from protocol.values import Record

if TYPE_CHECKING:
    from node.context.context import AgentContext


@dataclass(frozen=True, slots=True)
class AgentTimer:
    context: AgentContext
    poll_ms: int = 25

    def now_ms(self) -> int:
        return self.context.now_ms()

    def elapsed_ms(self) -> int:
        return int(time.monotonic() * 1000)


async def execute[T](context: AgentContext, procedure: Procedure[T]) -> T:
    """Return a procedure's result. Raises ApiError if one of its writes fails."""
    answer: Record | None = None
    while True:
        try:
            step = procedure.send(answer)
        except StopIteration as end:
            return cast(T, end.value)
        answer = None
        if isinstance(step, int):
            await asyncio.sleep(step / 1000)
        elif isinstance(step, Declare):
            answer = await declare(context, step)
        else:
            context.post(step)


async def declare(context: AgentContext, event: Declare) -> Record | None:
    """Commit a control record. Raises ApiError."""
    answer = await context.ask(lambda number: replace(event, request=number))
    if answer.error:
        raise ApiError(answer.error)
    return answer.record
