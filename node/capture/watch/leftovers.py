"""Ends the watch of an attempt that was killed together with its agent.

Such a watch must store the attempt's last saves. It must not store what the machine's set-up copies into the directory
afterwards, because that would become the run's newest snapshot.
"""

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from node.capture.watch.registry import Registration
from node.capture.watch.threads import in_thread
from node.context.context import AgentContext
from protocol.effects import Report
from protocol.errors import Code, Reason
from protocol.streams import order
from protocol.streams.lease_record import RESULT_LEAD

if TYPE_CHECKING:
    from node.capture.watch.watch import Watch

CHECK_SECONDS = 5.0  # a hung mount must not delay the agent's start for longer
SUPERSEDED_SECONDS = 10.0  # between checks whether the run has gone on elsewhere
SNAPSHOT_SECONDS = 3600.0


def has_attempt(context: AgentContext, registration: Registration) -> bool:
    """Whether a live `spore run` uses a directory."""
    from node.saves import attempts

    return attempts.is_live(context.directory, registration.name, registration.path)


def is_left_over(context: AgentContext, registration: Registration) -> bool:
    """Whether a watch was begun by a `spore run` that no longer exists."""
    return registration.is_attempt and not has_attempt(context, registration)


def is_superseded(context: AgentContext, registration: Registration) -> bool:
    """Whether a run has gone on without a directory whose `spore run` was killed while the agent kept running."""
    if not registration.is_attempt:
        return False
    view = context.core.streams
    is_outranked = order.highest_generation(view, registration.name) > registration.generation + RESULT_LEAD
    return is_outranked and is_left_over(context, registration)


async def was_overwritten(context: AgentContext, registration: Registration) -> bool:
    """Whether another program has written a checkpoint since the attempt ended. Logs a warning if so.

    If the check does not end in time, the answer is no, so that the attempt's last saves are still stored.
    """
    from node.saves import attempts

    check = partial(
        attempts.later_checkpoint,
        context.directory,
        registration.name,
        registration.path,
        registration.checkpoint_globs,
    )
    try:
        path = await asyncio.wait_for(in_thread(check), CHECK_SECONDS)
    except TimeoutError:
        return False
    if path is not None:
        why = f"{path} was written after the run {registration.name} had ended; `spore run` continues the run"
        context.report(Report("warning", "watch_stalled", f"{registration.path} is no longer watched: {why}"))
    return path is not None


async def store_last_saves(context: AgentContext, watch: Watch) -> bool:
    """Take a snapshot, and return whether it has all files, if only as `NAME~incomplete`."""
    until = context.loop.time() + SNAPSHOT_SECONDS
    behind = await watch.snapshot_now(until, {Code.QUEUED: until, Code.FILE_CHANGING: until})
    if behind:
        behind = await watch.snapshot_now(until, {Code.QUEUED: until}, unstored=behind)
    return not without_incomplete(behind)


def without_incomplete(pending: dict[str, Reason]) -> dict[str, Reason]:
    """Drop the saves that nobody will complete. The verifier reports their files until they have copies."""
    return {path: why for path, why in pending.items() if why.code is not Code.CHECKPOINT_INCOMPLETE}
