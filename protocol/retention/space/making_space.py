"""Chooses the history that gives way when full holders or a guest's quota refuse the newest save or snapshot."""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from itertools import chain

from protocol.errors import NO_REASON, Limit
from protocol.events import Declare
from protocol.holds import Hold
from protocol.multimap import first_position, grouped
from protocol.names import called
from protocol.replication.freeing import REPORTED_MS
from protocol.replication.pending import SHORTAGE_MS, PendingReplication
from protocol.replication.save_parts import is_save_part
from protocol.retention import rewrites, watch_retention
from protocol.retention.keeping import Kept, Rule, kept_by
from protocol.retention.space.rotation import Rotation
from protocol.retention.space.space_check import pending_among, would_fit
from protocol.shares.records import is_shared
from protocol.streams import upload_order
from protocol.streams.pruning import records_of_all
from protocol.streams.save_order import run_of
from protocol.streams.summary import progress_of
from protocol.streams.view import StreamView
from protocol.streams.writer import EpochWriter, KeepPolicy
from protocol.values import Digest, NodeId, Record, size_of_all

PAUSE_MS = (
    14_000  # between retirements for one save: the holders free the space, and are asked again within ten seconds
)
_REQUIRED = (Rule.CURRENT, Rule.HELD, Rule.LAST_COMPLETE)


@dataclass(frozen=True, slots=True)
class Shortage:
    """Why some parts of a snapshot are refused."""

    full_nodes: frozenset[NodeId]
    over_quota: bool
    saves: Sequence[Sequence[Record]] = ()  # the records of each save that waits


@dataclass(frozen=True, slots=True)
class Sacrifice:
    """The snapshots to retire, and the protections to release first."""

    snapshots: tuple[Record, ...]
    protections: tuple[Hold, ...]
    is_unfinished: bool = False  # they are later than the newest durable snapshot, and no other node can assemble them


class Pacing:
    """Limits how fast one writer gives up history, so that each retirement takes effect before the next."""

    def __init__(self) -> None:
        self._due_ms = 0
        self._durable: Hashable = None  # the content of the newest durable snapshot at the last retirement

    def begin(self, view: StreamView, history: Sequence[Record]) -> bool:
        """Return whether history may give way now. A save that has become durable meanwhile ends the pause."""
        durable = next(filter(view.was_replicated, history), None)
        content = watch_retention.content_of(durable) if durable else None
        if view.ctx.now_ms < self._due_ms and content == self._durable:
            return False
        self._due_ms, self._durable = view.ctx.now_ms + PAUSE_MS, content
        return True


def shortage_of(view: StreamView, rotation: Rotation, history: Sequence[Record]) -> Shortage | None:
    """Return what keeps the newest snapshot, or the one that is sent before it, from its copies, if that is space."""
    begun = upload_order.uploading(view, called(history[0].name))
    saves = [view.content_records(index) for index in (history[0], begun) if index]
    return shortage_among(view, rotation, saves, history)


def shortage_among(
    view: StreamView, rotation: Rotation, saves: Sequence[Sequence[Record]], history: Sequence[Record]
) -> Shortage | None:
    """Return what keeps some saves of a history from their copies, if that is a lack of space."""
    waiting = pending_among(view.backlog, chain(*saves))
    stuck = [pending for pending in waiting if pending.own and not pending.asked]
    refusals = [each for pending in waiting if pending.own for each in view.backlog.lacks_space(pending).items()]
    full_nodes = {node for node, why in refusals if why.limit is Limit.DISK}
    is_any_closed = any(not (row.accepting or row.excluded) for row in view.members.alive.values())
    if stuck and (is_any_closed or any(pending.refused for pending in stuck)):
        stored = list({record.digest: record for record in records_of_all(view, history)}.values())
        largest = max(stuck, key=lambda pending: pending.record.size)
        full_nodes.update(rotation.full_nodes(largest, stored))
        refusals += [(node, why) for pending in stuck for node, (_, why) in pending.refused.items()]
    full_nodes = {node for node in full_nodes if not is_freeing(view, node, waiting)}
    quota_nodes = {node for node, why in refusals if why.limit is Limit.QUOTA}
    over_quota = any(not is_freeing(view, node, waiting) for node in quota_nodes)
    return Shortage(frozenset(full_nodes), over_quota, saves) if full_nodes or over_quota else None


def is_freeing(view: StreamView, node: NodeId, waiting: Sequence[PendingReplication]) -> bool:
    """Whether a full node may take one run's waiting parts once it has deleted what that run has retired already."""
    row = view.members.alive.get(node)
    if row is None or not view.backlog.freeing.is_awaited:
        return False
    largest = max((pending.record for pending in waiting), key=lambda record: record.size)
    last = max((each.no_space[node] for each in waiting if each.no_space and node in each.no_space), default=None)
    measured_ms = view.ctx.now_ms - REPORTED_MS
    why = NO_REASON
    if last is not None and view.ctx.now_ms - last.at_ms < SHORTAGE_MS:
        measured_ms = last.offered_ms
        why = last.why
    if view.backlog.freeing.is_unknown(node, largest, measured_ms):
        return True
    retired = view.backlog.freeing.stored_at(measured_ms, row.store)
    of_run = (part for part in retired if _run_of(part) == _run_of(largest))
    unshared = (part for part in of_run if all(map(view.retirements.covers, view.ctx.catalog.sharers(part.digest))))
    freed_bytes = size_of_all(unshared)
    return freed_bytes > 0 and (why.room_bytes is None or largest.size <= why.room_bytes + freed_bytes)


def _run_of(part: Record) -> str:
    stream = called(part.name)
    return run_of(stream) if is_shared(part) else stream


def sacrifice_for(
    view: StreamView,
    history: Sequence[Record],
    kept: Sequence[Kept],
    shortage: Shortage,
    content_of: Callable[[Record], Hashable] = watch_retention.content_of,
    progress_of: Callable[[Record], tuple[int, ...]] = progress_of,
) -> Sacrifice | None:
    """Return the least valuable history whose retirement frees some of the missing space, or None if there is none.

    These always stay: the newest durable snapshot, the last complete one, a held one, and one before a regression that
    has more progress than the save that needs the space. The others give way in this order: unprotected ones, the
    starts of attempts, those before a regression, and a partly uploaded save after the durable one. Nothing gives way
    to a change of logs, or to a save that would not fit without all of them.
    """
    durable_at = first_position(history, view.was_replicated)
    if durable_at == len(history) or content_of(history[0]) == content_of(history[durable_at]):
        return None
    required = {index.key for index in history[: durable_at + 1]}
    required |= {each.index.key for each in kept if _outranks(each, progress_of(each.index) > progress_of(history[0]))}
    protections = {each.index.key: each.hold for each in kept if each.rule is Rule.PROTECTED and each.hold}
    starts = {each.index.key: each.start.point.attempt.saves for each in kept if each.start}
    everything = list(dict.fromkeys([*history, *(each.index for each in kept)]))
    groups = grouped((index for index in reversed(everything) if index.key not in required), content_of)

    def value(group: list[Record]) -> tuple[int, ...]:
        if any(index.key in protections for index in group):
            return (1, *progress_of(group[0]))
        return 0, max(starts.get(index.key, -1) for index in group)

    held = {each.index.key for each in kept if each.hold or each.rule in _REQUIRED}
    later = [i for i in history[1:durable_at] if i.key not in held and progress_of(i) <= progress_of(history[0])]
    unfinished = [i for i in later if content_of(i) != content_of(history[0]) and _lacks_copy(view, i)]
    needed = _digests_of(view, [index for index in everything if index.key in required and index not in unfinished])
    freed = {part for part in _parts_of(view, everything) if part.digest not in needed}
    if not any(_fits(view, save, freed, shortage) for save in shortage.saves):
        return None
    leaving: list[Record] = []
    for group in sorted(groups.values(), key=value):
        leaving += group
        staying = [index for index in everything if index not in leaving]
        if _frees_space(view, leaving, staying, shortage):
            return Sacrifice(tuple(leaving), tuple(protections[i.key] for i in leaving if i.key in protections))
    if _frees_copies(view, unfinished, [index for index in everything if index not in unfinished], shortage):
        return Sacrifice(tuple(unfinished), (), is_unfinished=True)
    return None


def blocking_rewrites(
    view: StreamView, rotation: Rotation, history: Sequence[Record], exempt: Sequence[Record]
) -> tuple[Record, ...]:
    """Return the snapshots before rewrites that give way to a database's newest one. Each cause's largest goes last."""
    now_ms = view.ctx.now_ms
    listed = dict.fromkeys(rewrites.preceding(history, now_ms, per_field=1) + rewrites.preceding(history, now_ms))
    shortage = shortage_of(view, rotation, history) if listed else None
    durable = next(filter(view.was_replicated, history), None) if shortage else None
    if shortage is None or durable is None:
        return ()
    optional = [index for index in listed if index.order < durable.order and index not in exempt]
    others = [index for index in history if index not in optional]
    kept = kept_by(Rule.CURRENT, others)
    sacrifice = sacrifice_for(view, others + optional, kept, shortage, lambda index: index.key, lambda index: ())
    return sacrifice.snapshots if sacrifice else ()


def _fits(view: StreamView, save: Sequence[Record], freed: set[Record], shortage: Shortage) -> bool:
    backlog = view.backlog
    wanted = [record for record in save if not view.backlog.has_copies(record)]
    waiting = pending_among(view.backlog, wanted)
    nodes = shortage.full_nodes or {node for pending in waiting for node in pending.no_space or pending.refused}
    return would_fit(backlog, nodes, wanted, freed - {*save}, is_quota=not shortage.full_nodes)


def _lacks_copy(view: StreamView, index: Record) -> bool:
    """Whether a part of a snapshot that this node has written has never had a copy."""
    return any(part.origin == view.ctx.node and not view.copies_made(part) for part in view.content_records(index))


def _frees_copies(view: StreamView, leaving: Sequence[Record], staying: Sequence[Record], shortage: Shortage) -> bool:
    """Whether a large part is needed only by the leaving snapshots, and has a copy where the space is missing."""
    needed = _digests_of(view, staying)
    parts = filter(is_save_part, _parts_of(view, leaving))
    copies = [held for part in parts if part.digest not in needed for held in view.backlog.copies_of(part.digest)]
    holders = {held.node for held in copies if held.store != view.ctx.store}
    return bool(holders) if shortage.over_quota else not holders.isdisjoint(shortage.full_nodes)


def retirements_for(writer: EpochWriter, policy: KeepPolicy, sacrifice: Sacrifice) -> list[Declare]:
    """Return the events that retire a sacrifice in the writer's own epoch, once its protections are released."""

    def without_sacrifice(history: Sequence[Record]) -> list[Record]:
        return [index for index in policy(history) if index not in sacrifice.snapshots]

    return writer.prune(without_sacrifice, unfinished=sacrifice.snapshots if sacrifice.is_unfinished else ())


def _outranks(kept: Kept, is_ahead: bool) -> bool:
    if kept.rule is Rule.PROTECTED:
        return is_ahead and not kept.start
    return kept.rule in _REQUIRED


def _frees_space(view: StreamView, leaving: Sequence[Record], staying: Sequence[Record], shortage: Shortage) -> bool:
    """Whether some part is needed only by the leaving snapshots, and counts where the space is missing."""
    freed = _digests_of(view, leaving) - _digests_of(view, staying)
    if shortage.over_quota:
        return bool(freed)
    holders = {held.node for digest in freed for held in view.backlog.copies_of(digest)}
    return not holders.isdisjoint(shortage.full_nodes)


def _parts_of(view: StreamView, snapshots: Sequence[Record]) -> list[Record]:
    return [record for index in snapshots for record in view.content_records(index)[:-1]]


def _digests_of(view: StreamView, snapshots: Sequence[Record]) -> set[Digest]:
    return {part.digest for part in _parts_of(view, snapshots)}
