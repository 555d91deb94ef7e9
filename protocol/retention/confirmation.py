"""Confirms a user's hold. A retirement may be on its way, so a hold is reliable only once the holders have it."""

from collections.abc import Collection, Sequence
from enum import Enum, auto

from protocol.events import CatchUp
from protocol.holds import Hold
from protocol.leases.procedures import Procedure, Timer, catch_up, declare
from protocol.streams import holding
from protocol.streams.pruning import records_of_all
from protocol.streams.view import StreamView
from protocol.values import NodeId, Record

CONFIRM_MS = 10_000  # for the holders to commit the hold, and for two comparisons of manifests
ROUND_MS = 500  # for the remaining peers in each comparison


class HoldOutcome(Enum):
    CONFIRMED = auto()
    UNCONFIRMED = auto()  # the hold is recorded, and takes effect on the other nodes when they receive it
    RETIRED = auto()  # a retirement came first, and the hold was released


def place(view: StreamView, timer: Timer, holds: Sequence[Hold], indexes: Sequence[Record]) -> Procedure[HoldOutcome]:
    """Record the holds of these snapshots, and wait until enough holders of each part have committed them."""
    records = []
    for hold in holds:
        records.append((yield from declare(holding.declared(hold))))
    deadline_ms = timer.elapsed_ms() + CONFIRM_MS
    informed: set[NodeId] = set()
    while (left_ms := deadline_ms - timer.elapsed_ms()) > 0:
        since_ms = timer.now_ms()
        yield CatchUp(tuple(sorted({node for part in records_of_all(view, indexes) for node in _holders(view, part)})))
        has_caught_up = yield from catch_up(view, timer, left_ms, ROUND_MS)
        if any(view.whole(index) is None for index in indexes):
            for hold in holds:
                yield holding.released(hold)
            return HoldOutcome.RETIRED
        # Only a comparison after a node has the holds shows every copy that it deleted before it had them.
        compared = informed & view.level_with(since_ms)
        reliable = compared | {view.ctx.node}
        if has_caught_up and all(_is_kept_by(view, part, reliable) for part in records_of_all(view, indexes)):
            return HoldOutcome.CONFIRMED
        informed |= view.peers_with(records, since_ms)
        yield timer.poll_ms
    return HoldOutcome.UNCONFIRMED


def _holders(view: StreamView, part: Record) -> list[NodeId]:
    """Return the nodes with a remote copy of a part. One without an address counts only while it is connected."""
    members, nodes = view.members, (candidate.node for candidate in view.backlog.receipts(part).values())
    undialable = {node for node, peer in members.peers.items() if not peer.address} - set(members.sessions)
    return [node for node in nodes if node not in undialable and node not in members.gone]


def _is_kept_by(view: StreamView, part: Record, nodes: Collection[NodeId]) -> bool:
    """Whether these nodes have as many copies of a part as its policy asks for, or else all the copies there are."""
    holders = _holders(view, part)
    keeping = [node for node in holders if node in nodes]
    if len(keeping) >= max(1, view.ctx.min_copies(part)):
        return True
    if holders:
        return keeping == holders
    others = {held.node for held in view.backlog.copies_of(part.digest)} - {view.ctx.node}
    is_on_origin = not others.isdisjoint(nodes)
    return is_on_origin or view.backlog.can_read(part)
