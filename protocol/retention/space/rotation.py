"""Frees space for a new checkpoint when the fleet is full, by deleting old ones that the trainer has deleted already.

The origin of a checkpoint acts when the checkpoint is pending and stores have no space for it. It deletes an older
checkpoint of the same series only if all of these hold:

- The trainer deleted it at its origin, and still keeps a newer one on the same disk.
- `keep` newer checkpoints of the same writer are durable now.
- No user pinned it, broadcast it, undeleted it or asked for its copies.
- The pending checkpoint fits once all such checkpoints are deleted.

The oldest are deleted first, and only as many as the pending checkpoints need. A deletion is a tombstone with
`SPACE_MARK`. The origin then waits until the holders have freed the space before it deletes more.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from protocol.context import Context
from protocol.errors import NO_REASON, Limit
from protocol.gossip.members import REPAIR_GRACE_MS, Membership
from protocol.messages import Confirmed
from protocol.names import called
from protocol.replication.acceptance import Acceptance
from protocol.replication.copy_questions import ask_with_records
from protocol.replication.freeing import FREED_MS, REPORTED_MS, STUCK_MS
from protocol.replication.only_copies import is_at_cap
from protocol.replication.path_rule import is_ours
from protocol.replication.pending import PendingReplication, ReplicationBacklog
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.retention.space.space_check import would_fit
from protocol.retention.versions.conflicts import are_kept
from protocol.retention.versions.lineage import LINEAGE
from protocol.retention.versions.series import Series, series_in, series_of
from protocol.values import (
    LINK_MARK,
    OPEN_MARK,
    ROTATED_MARK,
    SNAPSHOT_MARK,
    SPACE_MARK,
    UNDELETED_MARK,
    Digest,
    NodeId,
    Record,
    State,
    text_in,
)

ON_DISK = "on_disk"  # a meta field of a rotated put: the numbers in the names beside the original, joined by commas
LISTED_DIRECTORY = "listed_dir"  # a meta field beside `ON_DISK`: a hash of the path of the directory that was listed
ON_DISK_MAX = 400  # bytes of `ON_DISK`; the record's other fields need the rest
CONFIRM_MS = 15_000  # a holder's confirmation is valid if it arrives within this time; then the holder is asked again
CHECK_MS = 1_000  # between checks of the pending checkpoints, at least
PENDING_PER_MS = 5  # a long backlog is checked less often, so that the check takes about 1% of the time


@dataclass(slots=True)
class Round:
    """The checkpoints of one series that were just deleted, and the full nodes that are freeing their space."""

    deleted: list[Digest]
    nodes: list[NodeId]
    since_ms: int
    freed_ms: int = 0  # when the last of these nodes had retracted its copies


class Rotation:
    """Deletes old checkpoints that the trainer has already removed, to make space for this node's new ones."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        series: Series,
        acceptance: Acceptance,
        offer: Callable[[PendingReplication], None],
    ) -> None:
        """The `offer` callback retries the replication of a pending version."""
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.series = series
        self.acceptance = acceptance
        self.offer = offer
        self._rounds: dict[str, Round] = {}  # by series; at most one for each pending checkpoint
        self._confirming: dict[tuple[NodeId, Digest], int] = {}  # open questions to holders, with their deadlines
        self._due_ms = 0

    def tick(self) -> None:
        if self.ctx.now_ms < self._due_ms or not self.members.policies_agree() or not self.acceptance.healthy:
            return
        self._due_ms = self.ctx.now_ms + max(CHECK_MS, len(self.backlog.open) // PENDING_PER_MS)
        self._confirming = {asked: until for asked, until in self._confirming.items() if until > self.ctx.now_ms}
        waiting = self._waiting()
        self._rounds = {series: each for series, each in self._rounds.items() if series in waiting}
        for series, backlog in waiting.items():
            if series in self._rounds:
                self._await_space(series, backlog)
            else:
                self._make_space(series, backlog)

    def _waiting(self) -> dict[str, list[PendingReplication]]:
        """Return this node's pending checkpoints that some store refuses, by series."""
        closed = self.backlog.closed_nodes()
        waiting: dict[str, list[PendingReplication]] = {}
        for pending in self.backlog.open.values():
            is_refused = closed or pending.refused
            if pending.own and is_refused and self.series.kept(pending.record) and (found := series_in(pending.record)):
                series, _ = found
                waiting.setdefault(series, []).append(pending)
        return waiting

    # --- which nodes are full ---

    def full_nodes(self, pending: PendingReplication, checkpoints: Sequence[Record]) -> list[NodeId]:
        """Return the nodes that could store a pending checkpoint if they had space. Empty while it is being sent."""
        if pending.asked:
            return []
        stores = (self.ctx.store, *pending.receipts)
        rows = (row for _, row in sorted(self.members.alive.items()) if row.store not in stores and not row.excluded)
        allowed = (row.node for row in rows if self.ctx.fleet.receives(row.node, pending.record.kind))
        return [node for node in allowed if self._is_full(node, pending, checkpoints)]

    def _is_full(self, node: NodeId, pending: PendingReplication, checkpoints: Sequence[Record]) -> bool:
        """Whether a node lacks space. A node that is draining or has failed also accepts nothing, but is not full."""
        row = self.members.alive[node]
        routing = self.ctx.fleet.routing_for(node)
        if self.backlog.may_take(row, pending.record) and (row.accepting or node not in pending.refused):
            _, refusal = pending.refused.get(node, (0, NO_REASON))
            return refusal.limit is Limit.DISK
        if not row.capacity_bytes:
            return False
        if is_at_cap(row, routing, pending.record.size):
            return True
        held = (record.size for record in checkpoints if self._holds(node, record.digest))
        return routing.max_bytes is not None and sum(held) + pending.record.size > routing.max_bytes

    def _awaits_absent_node(self, pending: PendingReplication) -> bool:
        """Whether a node with space may only be restarting. A checkpoint without any remote copy cannot wait for it."""
        if not self.backlog.counting(pending.receipts):
            return False
        waited_ms = self.ctx.now_ms - pending.since_ms  # limits the wait for a node that still counts as alive
        unconnected = (node for node in self.members.holders() if node not in self.members.sessions)
        absent = (node for node in unconnected if (self.members.gone_ms(node) or waited_ms) < REPAIR_GRACE_MS)
        rows = (self.members.row(node) for node in absent if self.ctx.fleet.receives(node, pending.record.kind))
        stores = {row.store for row in rows if row is not None and row.accepting and row.node not in pending.refused}
        return bool(stores - {self.ctx.store, *pending.receipts})

    def _holds(self, node: NodeId, digest: Digest) -> bool:
        row = self.members.alive.get(node)
        return row is not None and any(holding.store == row.store for holding in self.ctx.catalog.holdings(digest))

    # --- deleting ---

    def _make_space(self, series: str, backlog: Sequence[PendingReplication]) -> None:
        """Abandon the obsolete pending checkpoints of a series, and free the space that the others need."""
        if all(pending.asked for pending in backlog):
            return
        checkpoints = self.series.members(backlog[0].record)
        missing_bytes: dict[NodeId, int] = {}
        wanted: list[Record] = []
        for pending in backlog:
            if self._awaits_absent_node(pending):
                continue
            full = self.full_nodes(pending, checkpoints)
            if full and self._is_expendable(pending.record):
                self._abandon(pending)
            elif full:
                wanted.append(pending.record)
                for node in full:
                    missing_bytes[node] = missing_bytes.get(node, 0) + pending.record.size
        for position, record in enumerate(checkpoints):
            if record in wanted:
                self._delete_oldest(series, record, checkpoints[position + 1 :], missing_bytes)
                break

    def _delete_oldest(
        self, series: str, waiting: Record, older: Sequence[Record], missing_bytes: dict[NodeId, int]
    ) -> None:
        """Delete expendable checkpoints from the end of `older`, until no full node is missing any bytes."""
        expendable = [*filter(self._is_expendable, older)]
        if not would_fit(self.backlog, missing_bytes, [waiting], expendable):
            return
        deleted = []
        for record in reversed(expendable):
            if max(missing_bytes.values()) <= 0:
                break
            holders = [node for node in missing_bytes if self._holds(node, record.digest)]
            frees_needed_space = any(missing_bytes[node] > 0 for node in holders)
            if frees_needed_space and record.digest not in deleted:
                self._delete(record, f"to make room for {called(waiting.name)}")
                deleted.append(record.digest)
                for node in holders:
                    missing_bytes[node] -= record.size
        if deleted:
            self._rounds[series] = Round(deleted, sorted(missing_bytes), self.ctx.now_ms)

    def _abandon(self, pending: PendingReplication) -> None:
        """Stop replicating an obsolete checkpoint: settle for one remote copy, or delete it if it has none."""
        if receipts := self.backlog.counting(pending.receipts):
            for node, row in sorted(self.members.alive.items()):
                asked = (node, pending.record.digest)
                if row.store in receipts and asked not in self._confirming and self.members.connect(node):
                    self._confirming[asked] = self.ctx.now_ms + CONFIRM_MS
                    ask_with_records(self.ctx, node, (pending.record.digest,))
        else:
            self._delete(pending.record, "before it was replicated, to leave the room to newer checkpoints")

    def on_confirmed(self, peer: NodeId, message: Confirmed) -> None:
        """Stop replicating an obsolete checkpoint once a holder has checked its copy and promised to keep it.

        We then delete our own copy, so a receipt is not enough: its sender may have been destroyed since.
        """
        for digest in message.held:
            if self._confirming.get((peer, digest), 0) <= self.ctx.now_ms or self.members.was_audited(peer):
                continue
            for pending in self.backlog.of(digest):
                if pending.own and self._is_expendable(pending.record):
                    pending.copies = 1
                    self.backlog.settle_if_durable(pending)

    def _delete(self, record: Record, purpose: str) -> None:
        """Delete a checkpoint under every name that has its data. A run whose directory was renamed has two."""
        for sharer in self.ctx.catalog.sharers(record.digest):
            why = f"the trainer had deleted it, and {self.series.kept(sharer)} newer checkpoints are durable"
            self.ctx.report(
                "warning",
                "made_room",
                f"all disks are full, so the cluster deleted {called(sharer.name)} {purpose}; {why}",
            )
            self.acceptance.delete(0, sharer, SPACE_MARK)

    def _await_space(self, series: str, backlog: Sequence[PendingReplication]) -> None:
        """Offer the pending checkpoints again, newest first, once the holders have deleted their copies."""
        freeing = self._rounds[series]
        now_ms = self.ctx.now_ms
        if any(self._holds(node, digest) for node in freeing.nodes for digest in freeing.deleted):
            if now_ms - freeing.since_ms >= STUCK_MS:
                del self._rounds[series]
            return
        freeing.freed_ms = freeing.freed_ms or now_ms
        alive = self.members.alive
        is_any_store_closed = any(node in alive and not alive[node].accepting for node in freeing.nodes)
        wait_ms = REPORTED_MS if is_any_store_closed else FREED_MS
        if now_ms - freeing.freed_ms < wait_ms:
            return
        del self._rounds[series]
        for pending in sorted(backlog, key=lambda pending: pending.record.hlc, reverse=True):
            for node in freeing.nodes:
                pending.refused.pop(node, None)
            self.offer(pending)

    # --- which checkpoints may be deleted ---

    def _is_expendable(self, record: Record) -> bool:
        """Whether a checkpoint may be deleted to free space, under every name that has its data."""
        sharers = self.ctx.catalog.sharers(record.digest)
        return bool(sharers) and not self.ctx.coming(record.digest) and all(map(self._is_rotated_out, sharers))

    def _is_rotated_out(self, record: Record) -> bool:
        """Whether a checkpoint meets all conditions in this module's description."""
        versions = self.ctx.versions(record.name)
        keep = self.series.kept(record)
        if UNDELETED_MARK in record.meta:
            return False
        if series_in(record) is None:  # a name with a `~` has successors, but no step to look for on the disk
            return False
        if not keep or record.conflict_of or not versions or versions[0].key != record.key:
            return False
        if not self._may_delete(record, versions):
            return False
        if any(self.series.is_requested(version) for version in versions if version.state is State.LIVE):
            return False
        if not self.was_deleted_by_trainer(record):
            return False
        durable = self._durable_successors(record)
        return len(list(islice(durable, keep))) == keep

    def _may_delete(self, record: Record, versions: Sequence[Record]) -> bool:
        """Whether peers accept our tombstone. An ephemeral node must not delete a persistent node's version."""
        if not (self.members.own.ephemeral or self.members.is_ephemeral(self.ctx.node)):
            return True
        covered = [record] if are_kept(self.ctx, record.name) else versions  # `handover` keeps no conflict copies
        writers = (each.origin for each in covered if each.state is State.LIVE and each.origin != self.ctx.node)
        return all(map(self.members.is_ephemeral, writers))

    def _durable_successors(self, record: Record) -> Iterator[str]:
        """Yield the name of each newer durable checkpoint once: several versions of a name are one checkpoint."""
        names: set[str] = set()
        for newer in self.series.successors(record):
            if newer.name not in names and self.backlog.enough(newer):
                names.add(newer.name)
                yield newer.name

    def was_deleted_by_trainer(self, record: Record) -> bool:
        """Whether a checkpoint's file was deleted while a newer one remains. If none does, the disk may be lost."""
        if any(mark in record.meta for mark in (SNAPSHOT_MARK, LINK_MARK, OPEN_MARK)):
            return False
        # A replacement machine has the node's name and none of its files, so its saves say nothing about those files.
        lineage = text_in(record.meta, LINEAGE)
        if not lineage:  # an older release did not record which machine wrote it
            return False
        newer = (each for each in self.series.successors(record) if each.origin == record.origin)
        same_disk = (each for each in newer if text_in(each.meta, LINEAGE) == lineage)
        if ROTATED_MARK in record.meta:
            return _is_missing_from_listing(record, same_disk)
        if record.origin != self.ctx.node:
            return self._has_origin_retracted(record) and any(True in self._origin_states(each) for each in same_disk)
        if not any(map(self._has_original, same_disk)) or self._has_original(record):
            return False
        if pending := self.backlog.open.get(record.key):
            return pending.removed is not None or IN_ROOT_MARK in record.meta
        return self.ctx.excluded or self._has_origin_retracted(record)  # an excluded node announces no copies

    def _has_original(self, record: Record) -> bool:
        return not all(map(is_ours, self.ctx.places(record.digest)))

    def _has_origin_retracted(self, record: Record) -> bool:
        """Whether the origin once announced a copy, and has none now."""
        return self._origin_states(record) == {False}

    def _origin_states(self, record: Record) -> set[bool]:
        """Return the values of `present` in the origin's holdings, of which it has one for each of its stores."""
        return {held.present for held in self.ctx.catalog.statements(record.digest) if held.node == record.origin}


def _is_missing_from_listing(record: Record, later_puts: Iterator[Record]) -> bool:
    """Whether a later put lists the directory of a checkpoint's original, which is outside the root, without it."""
    directory = text_in(record.meta, LISTED_DIRECTORY)
    beside = (each for each in later_puts if directory and text_in(each.meta, LISTED_DIRECTORY) == directory)
    listed = next((text_in(each.meta, ON_DISK) for each in beside), "")
    _, number = series_of(record.name) or ("", 0)
    return bool(listed) and str(number) not in listed.split(",")
