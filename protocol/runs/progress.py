"""Finds a run's newest checkpoint and its newest durable one, and why they differ, from the records that a node has."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from zlib import crc32

from protocol.clock import stamp_ms
from protocol.errors import NO_REASON, Code, Reason
from protocol.replication.pending import PendingReplication
from protocol.retention import save_rollback
from protocol.run_states import DIRECTORY
from protocol.shares.saves import Save
from protocol.steps import step_of
from protocol.streams import order
from protocol.streams.summary import Summary, stream_of
from protocol.streams.view import StreamView
from protocol.values import Record

RECORDS_EXPLAINED_MAX = 64  # the parts of one snapshot nearly always wait for the same reason
# With these reasons, data is on its way. Any other reason stays until somebody acts or a node returns.
MOVING = (Code.IN_PROGRESS, Code.QUEUED, Code.RATE_LIMITED, Code.UNDER_REPLICATED, Code.CHECKPOINT_INCOMPLETE)
UPLOADING = Reason(Code.IN_PROGRESS, "the upload has not finished")

IsDurable = Callable[[Record], bool]


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """One save of a run. `name` is empty if only the writer's report has it."""

    name: str
    step: int | None
    saved_ms: int
    size_bytes: int
    mark: str  # the same in every snapshot that has this save as its newest


@dataclass(frozen=True, slots=True)
class Progress:
    """`durable` has had its copies, and can be restored now without its writer."""

    is_known: bool = False  # the run has a snapshot or a save
    current: Checkpoint | None = None
    durable: Checkpoint | None = None
    waiting: tuple[Record, ...] = ()  # the current indexes that lack copies
    behind_ms: int = 0  # the time of the oldest known change that has never had its copies, or 0
    kept_ms: int = 0  # while a snapshot waits: the time of the newest one that has had its copies
    unfinished: Save | None = None  # a later save of several hosts that is not whole
    hosts: int = 1


def progress_of(view: StreamView, run: str, is_durable: IsDurable) -> Progress:
    """Describe all directories of a run. The checkpoints are those of the first that has any."""
    stream = stream_of(run)
    others = [name for name in view.names(stream, shared=False) if name.startswith(stream + DIRECTORY)]
    parts = [_of_saves(view, stream, is_durable)]
    parts += [_of_directory(view, name, is_durable) for name in (stream, *others)]
    leading = next((part for part in parts if part.current is not None), parts[0])
    durable = leading.durable
    if durable is None and leading is parts[0]:
        durable = parts[1].durable  # the run began on one host
    return Progress(
        is_known=any(part.is_known for part in parts),
        current=leading.current,
        durable=durable,
        waiting=tuple([index for part in parts for index in part.waiting]),
        behind_ms=min((part.behind_ms for part in parts if part.behind_ms), default=0),
        kept_ms=min((part.kept_ms for part in parts if part.waiting), default=0),
        unfinished=parts[0].unfinished,
        hosts=leading.hosts,
    )


def _is_kept(view: StreamView, index: Record, is_durable: IsDurable) -> bool:
    """Whether a snapshot is durable, or was until one of its holders went down and still has a remote copy."""
    return is_durable(index) or (view.was_replicated(index) and view.remote_copies(index) > 0)


def _of_directory(view: StreamView, stream: str, is_durable: IsDurable) -> Progress:
    snapshots = order.snapshots_of(view, stream)
    if not snapshots:
        return Progress()
    head = snapshots[0]
    current = _checkpoint_in(head, snapshots)
    if is_durable(head):
        return Progress(True, current, current)
    behind_ms = 0
    for index in snapshots:
        if _is_kept(view, index, is_durable):
            return Progress(True, current, _checkpoint_in(index, snapshots), (head,), behind_ms, stamp_ms(index.hlc))
        if Summary.of(index).generation == Summary.of(head).generation:
            behind_ms = stamp_ms(index.hlc)
    return Progress(True, current, None, (head,), behind_ms)


def _checkpoint_in(index: Record, snapshots: Sequence[Record]) -> Checkpoint | None:
    """Return a snapshot's newest checkpoint, dated by the first known snapshot that has it."""
    summary = Summary.of(index)
    if not summary.checkpoint:
        return None
    mark = _mark_of(summary)
    saved_ms = min(stamp_ms(each.hlc) for each in snapshots if _mark_of(Summary.of(each)) == mark)
    step = summary.step if summary.step >= 0 else None
    return Checkpoint(summary.checkpoint, step, saved_ms, summary.save_size, mark)


def _mark_of(summary: Summary) -> str:
    return _hashed(f"{summary.save} {summary.checkpoint}")


def _hashed(text: str) -> str:
    return f"{crc32(text.encode(errors='replace')):08x}"


def _of_saves(view: StreamView, stream: str, is_durable: IsDurable) -> Progress:
    saves = view.saves_below(stream)
    if not saves:
        return Progress()
    unfinished = None if saves[0].is_whole else saves[0]
    newest = save_rollback.current_save(view, stream)
    if newest is None:
        return Progress(True, unfinished=unfinished)
    current, head = _checkpoint_of(newest, stream), newest.records[-1]
    hosts = max(1, newest.terms.hosts)
    if is_durable(head):
        return Progress(True, current, current, unfinished=unfinished, hosts=hosts)
    durable, behind_ms = None, 0
    for save in saves:
        if not save.is_whole or save.order > newest.order:
            continue
        if _is_kept(view, save.records[-1], is_durable):
            durable = _checkpoint_of(save, stream)
            break
        behind_ms = save.time_ms
    return Progress(True, current, durable, (head,), behind_ms, unfinished=unfinished, hosts=hosts)


def _checkpoint_of(save: Save, stream: str) -> Checkpoint:
    name = save.name.removeprefix(f"{stream}/")
    return Checkpoint(name, step_of(name), save.time_ms, save.size, _hashed(save.id))


def why_waiting(view: StreamView, indexes: Sequence[Record]) -> Reason:
    """Return why snapshots lack copies. Only their writer knows of refusals, such as for a quota."""
    for index in indexes:
        lacking = [record for record in view.content_records(index) if not view.backlog.has_copies(record)]
        if why := _first_obstacle(view, lacking):
            return why
    return UPLOADING if indexes else NO_REASON


def why_share_is_blocked(view: StreamView, save: Save) -> Reason:
    """Return what blocks this node's share of a save that is not whole. The other hosts' may be blocked likewise."""
    return _first_obstacle(view, [record for record in save.known.values() if record.key in view.backlog.open])


def _first_obstacle(view: StreamView, records: list[Record]) -> Reason:
    for record in records[:RECORDS_EXPLAINED_MAX]:
        why = _why_lacking(view, record)
        if why.code not in MOVING:
            return why
    return NO_REASON


def _why_lacking(view: StreamView, record: Record) -> Reason:
    backlog = view.backlog
    pending, pool = backlog.open.get(record.key), backlog.pool_of(record)
    if pending is None:
        return UPLOADING if pool.enough else backlog.why(PendingReplication(record, False, b""), pool)
    return backlog.why(pending, pool)
