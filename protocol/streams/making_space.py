"""Chooses the history that gives way when full holders or a guest's quota refuse a watched directory's newest save."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

from protocol.holds import Hold
from protocol.messages import OVER_QUOTA
from protocol.replication.rotation import Rotation
from protocol.streams import watch_retention
from protocol.streams.keeping import Kept, Rule
from protocol.streams.view import StreamView
from protocol.values import Digest, NodeId, Record


@dataclass(frozen=True, slots=True)
class Shortage:
    """Why some parts of a snapshot are refused."""

    full_nodes: frozenset[NodeId]
    over_quota: bool


@dataclass(frozen=True, slots=True)
class Sacrifice:
    """The snapshots to retire, and the protections to release first."""

    snapshots: tuple[Record, ...]
    protections: tuple[Hold, ...]


def shortage_of(view: StreamView, rotation: Rotation, history: Sequence[Record]) -> Shortage | None:
    """Return what keeps the first snapshot of a history from its copies, if that is a lack of space."""
    waiting = [view.backlog.open[r.key] for r in view.whole(history[0]) or () if r.key in view.backlog.open]
    stuck = [pending for pending in waiting if pending.own and not pending.asked]
    is_any_closed = any(not (row.accepting or row.excluded) for row in view.members.alive.values())
    if not stuck or not (is_any_closed or any(pending.refused for pending in stuck)):
        return None
    stored = list({record.digest: record for index in history for record in view.whole(index) or ()}.values())
    largest = max(stuck, key=lambda pending: pending.record.size)
    full_nodes = frozenset(rotation.full_nodes(largest, stored))
    over_quota = any(OVER_QUOTA in why for pending in stuck for _, why in pending.refused.values())
    return Shortage(full_nodes, over_quota) if full_nodes or over_quota else None


def sacrifice_for(
    view: StreamView,
    history: Sequence[Record],
    kept: Sequence[Kept],
    shortage: Shortage,
    content_of: Callable[[Record], Hashable] = watch_retention.content_of,
    progress_of: Callable[[Record], tuple[int, ...]] = watch_retention.progress_of,
) -> Sacrifice | None:
    """Return the least valuable history whose retirement frees some of the missing space, or None if there is none.

    These always stay: the newest durable snapshot and later ones, a held one, and a protected one that has more
    progress than the save that needs the space. Nothing gives way to a snapshot that differs only in logs.
    """
    durable_at = next((at for at, index in enumerate(history) if view.was_replicated(index)), None)
    if durable_at is None or content_of(history[0]) == content_of(history[durable_at]):
        return None
    required = {index.key for index in history[: durable_at + 1]}
    required |= {each.index.key for each in kept if _outranks(each, progress_of(each.index) > progress_of(history[0]))}
    protections = {each.index.key: each.hold for each in kept if each.rule is Rule.PROTECTED and each.hold}
    everything = list(dict.fromkeys([*history, *(each.index for each in kept)]))
    groups: dict[Hashable, list[Record]] = {}
    for index in reversed(everything):
        if index.key not in required:
            groups.setdefault(content_of(index), []).append(index)

    def value(group: list[Record]) -> tuple[int, ...]:
        is_protected = any(index.key in protections for index in group)
        return (1, *progress_of(group[0])) if is_protected else (0,)

    leaving: list[Record] = []
    for group in sorted(groups.values(), key=value):
        leaving += group
        staying = [index for index in everything if index not in leaving]
        if _frees_space(view, leaving, staying, shortage):
            return Sacrifice(tuple(leaving), tuple(protections[i.key] for i in leaving if i.key in protections))
    return None


def _outranks(kept: Kept, is_ahead: bool) -> bool:
    if kept.rule is Rule.PROTECTED:
        return is_ahead
    return kept.rule in (Rule.CURRENT, Rule.HELD)


def _frees_space(view: StreamView, leaving: Sequence[Record], staying: Sequence[Record], shortage: Shortage) -> bool:
    """Whether some part is needed only by the leaving snapshots, and counts where the space is missing."""
    freed = _parts_of(view, leaving) - _parts_of(view, staying)
    if shortage.over_quota:
        return bool(freed)
    holders = {held.node for digest in freed for held in view.backlog.copies_of(digest)}
    return not holders.isdisjoint(shortage.full_nodes)


def _parts_of(view: StreamView, snapshots: Sequence[Record]) -> set[Digest]:
    return {record.digest for index in snapshots for record in (view.whole(index) or ())[:-1]}
