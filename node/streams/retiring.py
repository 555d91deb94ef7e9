"""Posts the events that protect and retire snapshots, and logs each decision with its rule."""

from collections.abc import Collection, Sequence

from node.context.context import AgentContext
from node.streams.history import RetiredCounts, retired_among
from node.streams.writer import ask_all
from protocol.effects import Report
from protocol.events import Declare
from protocol.holds import explanation, held_snapshot
from protocol.retention.watch_retention import content_of
from protocol.streams.skipping import SKIPPED
from protocol.streams.summary import Summary, snapshot_id
from protocol.values import Record

NO_RULE = "it is not one of the last saves, and neither its age, a protection nor a hold keeps it"
ABANDONED = "the run has continued without it, and no protection keeps it"


async def decide(context: AgentContext, stream: str, events: Sequence[Declare]) -> None:
    """Post the events that record or release protections. Raises StreamError."""
    await ask_all(context, events)
    for event in events:
        if (snapshot := held_snapshot(event.name)) is None:
            continue
        fields, what = dict(event.meta), f"snapshot {snapshot[1]} of {stream}"
        if "released" in fields:
            message = f"{what} is no longer protected, because other snapshots with more progress are kept"
            context.report(Report("info", "snapshot_released", message))
        else:
            message = f"{what} is protected for seven days, because {explanation(str(fields['cause']))}"
            context.report(Report("warning", "snapshot_protected", message))


async def retire(
    context: AgentContext,
    stream: str,
    events: Sequence[Declare],
    rule: str,
    skipped: Collection[Record] = (),
    counts: RetiredCounts | None = None,
) -> None:
    """Post a watched directory's retirements. Snapshots that differ only in logs from a kept one are debug events.

    With `counts`, so are the snapshots without a checkpoint, which are counted there. Raises StreamError.
    """
    if not events:
        return
    view = context.core.streams
    before = view.snapshots(stream)
    await ask_all(context, events)
    contents = set(map(content_of, view.snapshots(stream)))
    for index in retired_among(context, stream, before):
        message = f"retired snapshot {_described(index)} of {stream}: {SKIPPED if index in skipped else rule}"
        level = "info"
        if content_of(index) in contents:
            level = "debug"
        elif counts is not None and not Summary.of(index).checkpoint:
            level = "debug"
            counts.add("that no rule keeps")
        context.report(Report(level, "snapshot_retired", message))


def _described(index: Record) -> str:
    checkpoint = Summary.of(index).checkpoint
    return f"{snapshot_id(index)} ({checkpoint})" if checkpoint else snapshot_id(index)
