"""Ends or restarts the watches whose snapshots were deleted while this node was down or cut off.

The watch of a dead attempt ends. Any other watch has a directory that a user relies on, so it starts a new history.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from node.base.ipc.errors import ApiError
from node.capture.watch import leftovers
from node.capture.watch.deletions import is_deleted
from node.capture.watch.registry import Registration
from node.context import procedures
from node.context.context import AgentContext
from node.context.polling import next_poll
from protocol.effects import Report
from protocol.leases.procedures import catch_up
from protocol.streams import order
from protocol.streams.summary import Summary, stream_of
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.capture.watch.watch import Watch

CHECK_SECONDS = 1.0
CATCH_UP_MS = 2_000  # well within a final flush, because the directory gets no snapshot meanwhile
STEM_CHARACTERS_MAX = 40  # of the old name in a new one, which must stay within the limit on names


async def replace_when_deleted(
    context: AgentContext,
    watch: Watch,
    active: Mapping[str, Watch],
    replace: Callable[[Watch, Registration | None], Awaitable[None]],
) -> None:
    """Run for as long as a watch is active, and end or replace it once `spore rm` has deleted its line of snapshots.

    The watch could commit nothing further, so its directory would stay unprotected.
    """
    view = context.core.streams
    old = watch.registration
    while active.get(old.name) is watch:
        if is_deleted(view, old, watch.writer.head):
            # A deletion can arrive before the snapshots of the name's next owner, or before its own undoing.
            await procedures.execute(context, catch_up(view, procedures.AgentTimer(context), CATCH_UP_MS))
        if active.get(old.name) is watch and is_deleted(view, old, watch.writer.head):
            new = _successor(context, watch)
            with suppress(ApiError, StoreError):  # the registry was not saved; the next start finds the deletion again
                await replace(watch, new)
            outcome = f"is watched again as {new.name}" if new else "is no longer watched"
            message = f"{old.path} {outcome}, because `spore rm` has deleted the snapshots of {old.name}"
            context.report(Report("warning", "watch_deleted", message))
        await next_poll(CHECK_SECONDS)


def _successor(context: AgentContext, watch: Watch) -> Registration | None:
    """Return the registration that protects a directory from now on, with a new history, or None if none should.

    A dead attempt gets none. If another directory has taken the name since the deletion, a live attempt gets none
    either, and any other watch gets a new name, so that it does not displace that directory's snapshots.
    """
    view = context.core.streams
    old = watch.registration
    if leftovers.is_left_over(context, old):
        return None
    lines = {Summary.of(index).line for index in order.snapshots_of(view, old.name)}
    is_name_taken = not all(view.trash.is_line_deleted(stream_of(old.name), line) for line in lines)
    if is_name_taken and old.is_attempt:
        return None  # `spore run` fails, because it has lost its lease or its watch
    new = Registration(old.name, old.path, generation=old.generation, job_ns=old.job_ns, named=old.named)
    new.continue_watch(old)
    if is_name_taken:
        stem = old.name[:STEM_CHARACTERS_MAX].rstrip("/.")
        new.name = f"{stem}-{new.id[:6]}"
        new.series = new.name
    return new
