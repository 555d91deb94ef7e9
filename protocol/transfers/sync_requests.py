"""Implements `spore sync`, which starts pending transfers at once and reports on each artifact.

Without a target node, pending replications are offered again despite earlier refusals, and the artifacts that policy
places here are fetched. With a target, each artifact is offered to it regardless of placement, and its refusal is
final. Every item ends, either successfully or with a reason.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from protocol.context import Context
from protocol.errors import NO_REASON, Code, Reason
from protocol.gossip.members import Membership
from protocol.messages import BUSY, FETCHING, HAVE, LEAVING
from protocol.replication.pending import QUEUED, ReplicationBacklog
from protocol.transfers.holders import holders
from protocol.transfers.inbound import Inbound
from protocol.transfers.inbound_state import Wanted
from protocol.transfers.outbound import Outbound
from protocol.values import Holding, NodeId, Record, RecordKey, State

ITEMS_MAX = 1_000  # per request; the driver submits the next batch when these have ended
HOPELESS_MS = 30_000  # an item without a receiver or source fails after this: longer than a dial, backoff and tick
RETRY_MS = 5_000  # a failed push is offered again after this
BEING_FETCHED = Reason(Code.IN_PROGRESS, "it is being fetched")
NO_HOLDER = Reason(Code.UNAVAILABLE, "waiting for a node that can send the artifact")
PASSING = frozenset((BUSY, HAVE, LEAVING, FETCHING))  # refusals that are not final


@dataclass(slots=True)
class Item:
    """The progress of one artifact in `spore sync`. It has succeeded if `ended` is set and `why` is empty."""

    record: Record
    ended: bool = False
    was_there: bool = False  # no transfer was needed
    why: Reason = QUEUED
    hopeless_ms: int = 0  # since when no progress has been possible; 0 while it is
    due_ms: int = 0  # when a failed push is offered again
    offered: bool = False

    def end(self, why: Reason) -> None:
        self.ended = True
        self.why = why


@dataclass(slots=True)
class SyncRequest:
    request: int
    to: NodeId
    items: dict[RecordKey, Item] = field(default_factory=dict)

    @property
    def ended(self) -> bool:
        return not self.unfinished()

    def unfinished(self) -> list[Item]:
        return [item for item in self.items.values() if not item.ended]


class SyncRequests:
    """Tracks the running `spore sync` requests by number, so that the agent can report their progress."""

    def __init__(
        self, ctx: Context, members: Membership, backlog: ReplicationBacklog, outbound: Outbound, inbound: Inbound
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.outbound = outbound
        self.inbound = inbound
        self.requests: dict[int, SyncRequest] = {}
        outbound.when_refused(self._refused)

    def begin(self, request: int, records: Iterable[Record], to: NodeId) -> None:
        """Start syncing up to `ITEMS_MAX` artifacts: to the node `to`, or by placement policy if `to` is empty."""
        sync = self.requests[request] = SyncRequest(request, to)
        for record in records:
            item = sync.items[record.key] = Item(record)
            self._update_status(sync, item)
            item.was_there = item.ended and not item.why
            if not item.ended:
                self._begin_one(sync, item)
        self.inbound.pump()
        self.tick()

    def cancel(self, request: int) -> None:
        self.requests.pop(request, None)

    def tick(self) -> None:
        for sync in self.requests.values():
            for item in sync.unfinished():
                self._update_status(sync, item)
                if not item.ended:
                    self._advance(sync, item)
            if sync.to not in ("", self.ctx.node):
                self._offer_due(sync)

    def on_holdings(self, holdings: Iterable[Holding]) -> None:
        awaited = {item.record.digest for sync in self.requests.values() for item in sync.unfinished()}
        if awaited and any(holding.digest in awaited for holding in holdings):
            self.tick()

    def _begin_one(self, sync: SyncRequest, item: Item) -> None:
        key = item.record.key
        if sync.to in ("", self.ctx.node):
            pending = self.backlog.open.get(key)
            if pending is not None:
                pending.refused.clear()
                self.outbound.plan(pending)
            elif self._is_wanted(sync, item.record):
                self.inbound.wanted[item.record.digest] = Wanted(item.record, self.ctx.now_ms)

    def _update_status(self, sync: SyncRequest, item: Item) -> None:
        """Update an item's status from the committed state, and end it if it is done or impossible."""
        record, held = item.record, self.ctx.holds(item.record.digest)
        if record.state is not State.LIVE or self.ctx.deleted(record):
            item.end(Reason(Code.DELETED, "it was deleted"))
        elif sync.to not in ("", self.ctx.node):
            self._update_remote_status(sync, item, held)
        elif record.key in self.backlog.open:
            item.why = self.backlog.why(self.backlog.open[record.key], self.backlog.pool_of(record))
        elif self._is_wanted(sync, record):
            item.why = BEING_FETCHED if record.digest in self.inbound.arriving else NO_HOLDER
        elif held or not sync.to:
            item.end(NO_REASON)
        else:
            item.end(self.inbound.policy.refusal(record) or Reason(Code.EXCLUDED, "this node may not store it"))

    def _update_remote_status(self, sync: SyncRequest, item: Item, held: bool) -> None:
        row = self.members.row(sync.to)
        holders = self.ctx.catalog.holdings(item.record.digest)
        if any(h.node == sync.to or (row is not None and h.store == row.store) for h in holders):
            item.end(NO_REASON)
        elif not self.members.is_alive(sync.to):
            item.end(Reason(Code.PEER_UNREACHABLE, f"{sync.to} is down"))
        elif not (held or self._is_in_wal(item.record)):
            names = ", ".join(sorted(h.node for h in holders)) or "none is known"
            item.end(Reason(Code.FILE_MISSING, f"its bytes are not here; run this on a holder: {names}"))

    def _is_in_wal(self, record: Record) -> bool:
        """Whether our WAL has an artifact's data. A small put is not listed as stored here until it is durable."""
        pending = self.backlog.open.get(record.key)
        return (pending is not None and pending.own) or self.inbound.publications.is_due(record)

    def _is_wanted(self, sync: SyncRequest, record: Record) -> bool:
        """Whether we lack a version that policy or this request wants here."""
        if self.ctx.holds(record.digest) or self.inbound.policy.refusal(record):
            return False
        return sync.to == self.ctx.node or self.inbound.policy.places_here(record)

    def _advance(self, sync: SyncRequest, item: Item) -> None:
        """Keep an item's transfer going, and fail it after `HOPELESS_MS` without any possible progress."""
        now = self.ctx.now_ms
        if sync.to not in ("", self.ctx.node):
            moving = self._is_pushed(sync, item)
        elif item.record.key in self.backlog.open:
            moving = bool(self.backlog.open[item.record.key].asked)
        else:
            digest = item.record.digest
            moving = digest in self.inbound.arriving or bool(holders(self.ctx, self.members, digest))
            if digest not in self.inbound.arriving:
                self.inbound.wanted.setdefault(digest, Wanted(item.record, now))
        item.hopeless_ms = 0 if moving else item.hopeless_ms or now
        if item.hopeless_ms and now - item.hopeless_ms >= HOPELESS_MS:
            reserved = item.why.code in (Code.TIMEOUT, Code.FILE_MISSING)  # clients act on these two codes of an item
            item.end(Reason(Code.TRANSFER_FAILED, item.why) if reserved else item.why)

    def _is_pushed(self, sync: SyncRequest, item: Item) -> bool:
        """Whether an item is being offered to the target, or can be soon."""
        item.offered = item.offered and self.outbound.is_offering(sync.to, item.record)
        if not item.offered and not self.members.connect(sync.to):
            item.why = Reason(Code.PEER_UNREACHABLE, f"there is no session with {sync.to}")
            return False
        return True

    def _offer_due(self, sync: SyncRequest) -> None:
        """Offer the due items, up to the target's limit of open offers."""
        now = self.ctx.now_ms
        due = [item.record for item in sync.unfinished() if not item.offered and now >= item.due_ms]
        if sync.to in self.members.sessions:
            for record in self.outbound.offer_to(sync.to, due):
                item = sync.items[record.key]
                item.offered, item.why = True, Reason(Code.IN_PROGRESS, f"being sent to {sync.to}")

    def _refused(self, peer: NodeId, record: Record, why: Reason, final: bool) -> None:
        """Handle an item that the target refused (`final`) or did not receive."""
        for sync in self.requests.values():
            item = sync.items.get(record.key)
            if item is None or sync.to != peer or item.ended:
                continue
            item.offered, item.due_ms = False, self.ctx.now_ms + RETRY_MS
            if why not in PASSING:
                item.why = Reason(why.code, f"{peer}: {why}")
                if final:
                    item.end(item.why)
