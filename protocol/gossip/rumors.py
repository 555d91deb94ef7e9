"""Pushes new rows to all nodes.

An author cannot send each row to every member. It commits the row and sends it to its two ring neighbours. Each
receiver drops the rows that it knows, and commits and forwards the others. Nodes behind NAT get the rows from the hubs
that they subscribe to (see subscriptions.py).

Routine rows, such as those of games, are forwarded and committed in batches instead (see batching.py). An urgent row
never overtakes them: the node first sends or commits its batch, so a deletion meets every row that its author knew.

Anti-entropy reaches the nodes that this misses. A row whose commit fails does not count as seen. A peer that sends an
outdated row gets the newer one in reply.
"""

from collections.abc import Callable, Collection
from itertools import batched
from typing import Protocol

from protocol import messages as m
from protocol.context import Context
from protocol.gossip.anti_entropy import AntiEntropy
from protocol.gossip.batching import Batches
from protocol.gossip.members import Membership
from protocol.gossip.removed_nodes import SIGNATURE, is_administrative
from protocol.gossip.routine_rows import RoutineRows
from protocol.gossip.subscriptions import Subscriptions
from protocol.values import (
    SPACE_MARK,
    STREAMED_MARK,
    Batch,
    Holding,
    Member,
    NodeId,
    Record,
    Rows,
    State,
    joined,
    newer,
    text_in,
)

PAGE_ROWS = 1_000  # rows in one message: about 200 kB of records
DIRECT_MAX = 2  # an author reaches this many nodes directly: its two ring neighbours


class Interest(Protocol):
    """Says how soon the rest of the core needs a peer's routine rows."""

    def awaits(self, holding: Holding) -> bool:
        """Whether a transfer or a request is waiting for this holding."""

    def wants(self, rows: Rows) -> bool:
        """Whether these rows will let this node fetch content."""


class Rumors:
    """Announces this node's rows, and filters, commits and forwards those of its peers."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        anti_entropy: AntiEntropy,
        on_committed: Callable[[Rows, bool], None],
        is_obsolete: Callable[[Record, list[Record]], bool],
        interest: Interest,
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.anti_entropy = anti_entropy
        self.on_committed = on_committed  # gets the committed rows, and whether they belong to a backlog
        self.is_obsolete = is_obsolete  # whether retention would drop a record, given its name's known versions
        self.interest = interest
        self.routine = RoutineRows(ctx, members)
        self.batches = Batches(ctx, members)
        self.subscriptions = Subscriptions(anti_entropy)
        self._outbox: list[tuple[Rows, Collection[NodeId]]] = []  # this event's rows, and who already has them

    def tell(self, rows: Rows, knowing: Collection[NodeId] = ()) -> None:
        """Announce rows that this node created and committed.

        Local components get them at once. The ring neighbours get urgent rows at the end of the event, except those in
        `knowing`, which get them in a receipt. The nodes on our root get routine rows at once, as they see the files.
        """
        if not rows:
            return
        self.anti_entropy.changed()
        if self._is_batched(rows):
            self.batches.forward(self.batches.without_deferred(rows), self.ctx.node)
            for peer in filter(self.members.connect, self.members.root_peers()):
                self._send(rows, peer, routine=True)
        else:
            self._commit_ahead_of(rows)
            self._outbox.append((rows, knowing))
        self.on_committed(rows, False)

    def _is_batched(self, rows: Rows, routine: bool = False) -> bool:
        """Whether rows go into a batch. `routine` is the sender's judgement, from records that we may not have."""
        if rows.members or len(self.members.alive) + len(self.members.guests) <= DIRECT_MAX:
            return False
        return (routine or self.routine.are_routine(rows)) and self.ctx.scope is None

    def flush(self) -> None:
        """Send all rows of this event together, so that a commit of a thousand puts is one message."""
        if self._outbox:
            self.batches.end_pause()
        batch = self.batches.take_unsent()
        urgent = self._outbox
        if not (batch or urgent):
            return
        self._outbox = []
        for neighbour in sorted(self.members.neighbours()):
            routine = joined(rows for rows, source in batch if self.subscriptions.forwards(source, neighbour))
            self._send(routine, neighbour, routine=True)
            self._send(joined(rows for rows, knowing in urgent if neighbour not in knowing), neighbour)

    def tick(self) -> None:
        self.subscriptions.tick()
        if self.batches.is_active:
            self.anti_entropy.changed()  # a comparison would only find the batches
        if self.batches.is_commit_due():
            self.commit_deferred()

    def hurry(self) -> None:
        """Commit and forward this node's batches now."""
        self.batches.hurry()
        self.commit_deferred()

    def on_rows(self, peer: NodeId, rows: Rows, backlog: bool = False, routine: bool = False) -> None:
        """Commit or defer a peer's new rows, and act on them once they are durable. Reply to outdated rows."""
        self.anti_entropy.on_records(peer, rows.records)
        unseen = self.batches.without_deferred(rows)
        new = self._new_among(unseen, is_checked=not self.members.is_ephemeral(peer))
        # An earlier machine or disk with our name wrote such a record, and our next write must take it into account.
        is_forgotten = any(record.origin == self.ctx.node for record in new.records)
        if new and (backlog or is_forgotten or not self._is_batched(new, routine)):
            self._commit_urgent(peer, new, backlog)
        else:
            self._batch(peer, new)
            self._commit_if_needed(peer, rows)
            self.anti_entropy.progress.on_routine_rows(peer, rows)
        if new != unseen:
            self._answer_outdated(peer, unseen)

    def _new_among(self, rows: Rows, *, is_checked: bool) -> Rows:
        """Return the rows to commit. `is_checked` means that we or a persistent peer have accepted their tombstones.

        Those stay valid even if their origin has become ephemeral since.
        """
        self.ctx.catalog.expect([record.name for record in rows.records], [h.digest for h in rows.holdings])
        records = [record for record in rows.records if self.is_new_record(record, is_checked)]
        holdings = [holding for holding in rows.holdings if self._is_new_holding(holding)]
        members = [member for member in rows.members if self._is_new_member(member)]
        return Rows(tuple(records), tuple(holdings), tuple(members))

    def _batch(self, peer: NodeId, new: Rows) -> None:
        if not new:
            return
        self.anti_entropy.changed()
        self.routine.note_new(new.records)
        self.batches.forward(new, peer)
        self.batches.defer(new)
        self.batches.is_wanted = self.batches.is_wanted or self.interest.wants(new)

    def _commit_if_needed(self, peer: NodeId, received: Rows) -> None:
        """Commit the deferred rows if they are due. Otherwise commit only the holdings that a transfer waits for."""
        is_prompt = peer in self.members.root_peers() or self.anti_entropy.is_hurrying(self.ctx.now_ms)
        if is_prompt or self.batches.is_commit_due():
            self.commit_deferred()
        else:
            self._commit_routine(Rows(holdings=tuple(filter(self.interest.awaits, received.holdings))))

    def commit_deferred(self) -> None:
        self._commit_routine(self.batches.take_deferred())

    def _commit_ahead_of(self, urgent: Rows) -> None:
        """Commit the deferred rows, except for member rows alone: those depend on none, and change often under load."""
        if urgent.records or urgent.holdings:
            self.commit_deferred()

    def _commit_routine(self, rows: Rows) -> None:
        """Commit the rows that are still new: an offer may have brought a record, or retention may drop it by now."""
        new = self._new_among(rows, is_checked=True) if rows else rows
        if new:
            self.ctx.commit(Batch(new), lambda: self._apply(new, backlog=False))

    def _commit_urgent(self, peer: NodeId, new: Rows, backlog: bool) -> None:
        self._commit_ahead_of(new)
        self.anti_entropy.changed()
        if backlog:
            self.anti_entropy.on_backlog_page()
            self.ctx.catalog.drop_statements(holding.digest for holding in new.holdings)
        self.ctx.commit(Batch(new), lambda: self._committed(new, peer, backlog))

    def _committed(self, rumors: Rows, source: NodeId, backlog: bool) -> None:
        """Forward committed rows, unless their author is a hub in a fleet so small that it reached every node."""
        if backlog:  # marked again at commit, or a sweep may start before slow rows are visible
            self.anti_entropy.on_backlog_page()
        if len(self.members.alive) > DIRECT_MAX or not self.members.is_hub(source):
            knowing = {peer for peer in self.members.neighbours() if not self.subscriptions.forwards(source, peer)}
            self._outbox.append((rumors, knowing | self.anti_entropy.larger_peers if backlog else knowing))
        self._apply(rumors, backlog)

    def _apply(self, committed: Rows, backlog: bool) -> None:
        for record in committed.records:
            self.ctx.clock.observe(record.hlc, self.ctx.now_ms)
        self.anti_entropy.changed()
        self.on_committed(committed, backlog)

    def is_new_record(self, record: Record, is_checked: bool) -> bool:
        """Whether we lack a record and would store it. `is_checked` skips the check of a deletion's origin."""
        if record.state is State.DELETED and not (is_checked or self._may_delete(record)):
            why = f"ignored a deletion: {record.origin} is ephemeral and may not remove {record.name}"
            self.ctx.report("warning", "delete_refused", why)
            return False
        if is_administrative(record.name) and not self._may_administer(record):
            return False
        versions = self.ctx.versions(record.name)
        if self.ctx.knows_among(record, versions):
            return False
        if self.is_obsolete(record, versions):
            self.anti_entropy.progress.on_obsolete(record)
            return False
        return True

    def _may_administer(self, record: Record) -> bool:
        """Whether to accept a revocation or removal. That of an ephemeral node needs a signature."""
        origin = self.members.row(record.origin)
        if origin is None or not origin.ephemeral or text_in(record.meta, SIGNATURE):
            return True
        self.ctx.report("warning", "administration_refused", f"ignored {record.name}: {record.origin} is ephemeral")
        return False

    def _may_delete(self, tombstone: Record) -> bool:
        """Whether to accept a tombstone: it must come from a persistent node, or be in its origin's own namespace.

        An ephemeral node may also free space by deleting a checkpoint that an ephemeral node wrote, and delete its
        own versions with `STREAMED_MARK`. It could push those out by writing new ones anyway.
        """
        kind = self.ctx.kind(tombstone.name)
        deleted = tombstone.deleted_version
        if deleted:
            _, author = deleted
            if STREAMED_MARK in tombstone.meta and self.ctx.is_same_writer(author, tombstone.origin):
                return True
            if SPACE_MARK in tombstone.meta and kind and kind.newest_kept and self.members.is_ephemeral(author):
                return True
        row = self.members.row(tombstone.origin)
        if row is not None and not row.ephemeral and row.node not in self.ctx.fleet.hosts:
            return True  # a persistent node that has been removed from the hosts file
        own = kind is not None and kind.namespace == "node" and self.ctx.fleet.owns(tombstone.origin, tombstone.name)
        return own or not self.members.is_ephemeral(tombstone.origin)

    def _is_new_holding(self, holding: Holding) -> bool:
        """Whether a peer's statement about a stored copy is new. A statement about this node is corrected instead."""
        if holding.node == self.ctx.node:
            self._correct(holding)
            return False
        return self.ctx.is_newer(holding)

    def _correct(self, holding: Holding) -> None:
        """Override a stale or forged claim that this node has or lacks a copy, using a higher sequence number."""
        if not self.ctx.is_newer(holding):
            return
        self.ctx.clock.remember(holding.seq)
        present = holding.store == self.ctx.store and bool(self.ctx.places(holding.digest))
        if self.ctx.excluded:  # it announces only the replicas from before its exclusion
            present = present and (holding.present or self.ctx.states(holding.digest))
        corrected = holding._replace(seq=self.ctx.clock.stamp(self.ctx.now_ms), present=present)
        self.ctx.commit_and_tell(Rows(holdings=(corrected,)), self.tell)

    def _is_new_member(self, member: Member) -> bool:
        if member.node == self.ctx.node:
            if member.seq > self.ctx.clock.last:  # a row from this run cannot be above our clock
                self.ctx.clock.remember(member.seq)
            self.members.own_row.on_received(member)
            return False
        return not self.members.is_forgotten(member) and newer(self.ctx.catalog.member(member.node), member)

    def _answer_outdated(self, peer: NodeId, rows: Rows) -> None:
        """Send a peer our newer versions of its rows. Otherwise the two nodes would differ forever."""
        catalog = self.ctx.catalog
        records = ((row, catalog.record(row.key)) for row in rows.records)
        holdings = ((row, catalog.holding(row.key)) for row in rows.holdings)
        members = ((row, catalog.member(row.node)) for row in rows.members)
        better = Rows(
            tuple(ours for row, ours in records if ours is not None and ours.state > row.state),
            tuple(ours for row, ours in holdings if ours is not None and ours.seq > row.seq),
            tuple(ours for row, ours in members if ours is not None and ours.seq > row.seq),
        )
        if better:
            self._send(better, peer, self._is_batched(better))

    def session_up(self, peer: NodeId, hello: m.Hello) -> None:
        self.subscriptions.session_up(peer, hello)
        self._member_up(peer, hello.member)
        self.anti_entropy.tables.session_up(peer)
        self.anti_entropy.session_up(peer, hello.fold)

    def _member_up(self, peer: NodeId, member: Member) -> None:
        if newer(self.ctx.catalog.member(peer), member):
            rows = Rows(members=(member,))
            self.ctx.commit(Batch(rows), lambda: self._introduce(rows, peer))

    def _introduce(self, rows: Rows, source: NodeId) -> None:
        """Apply the row of a peer that has connected, and forward it if the hosts file does not list that peer."""
        if any(member.node not in self.ctx.fleet.hosts for member in rows.members):
            self._outbox.append((rows, (source,)))
        self.on_committed(rows, False)

    def _send(self, rows: Rows, peer: NodeId, routine: bool = False) -> None:
        if rows:
            for page in pages(rows):
                self.ctx.send(peer, m.RowsMessage(page, routine=routine))


def pages(rows: Rows) -> list[Rows]:
    """Split rows into groups that each fit one message."""
    if len(rows.records) + len(rows.holdings) + len(rows.members) <= PAGE_ROWS:
        return [rows]
    out = [Rows(records=page) for page in batched(rows.records, PAGE_ROWS, strict=False)]
    out += [Rows(holdings=page) for page in batched(rows.holdings, PAGE_ROWS, strict=False)]
    out += [Rows(members=page) for page in batched(rows.members, PAGE_ROWS, strict=False)]
    return out
