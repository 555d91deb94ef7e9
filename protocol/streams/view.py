"""Reads streams from the manifest: their snapshots, the parts of each, and whether the whole has copies."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache

from protocol.clock import age_ms, stamp_ms
from protocol.composites import (
    EPOCH_RECORDS_MAX,
    RETIRED,
    Position,
    Retirement,
    is_index,
    needed_numbers,
    needs_of,
    parent_of,
    position_of,
    retired_epoch,
    retirement_of,
)
from protocol.gossip.anti_entropy import AntiEntropy
from protocol.holds import Hold
from protocol.names import INDEX_KIND, PART_KIND, called, is_composite
from protocol.placement.lanes import in_filter
from protocol.replication.logged_content import logging_origins
from protocol.replication.policy import Policy
from protocol.retention.versions.rules import TOMBSTONE_MS
from protocol.shares.records import is_shared
from protocol.shares.saves import Save
from protocol.streams.save_order import saves_in
from protocol.streams.trash import Trash
from protocol.values import JOB_NODES, Digest, Holding, Member, NodeId, Record, RecordKey, State, StoreId, text_in

UNCONFIRMED_ROUNDS_MAX = 8  # bounds the history beside a node that has space and never reports a copy


@dataclass(slots=True)
class Epoch:
    """The records of one writer's session that are not retired."""

    name: str
    records: dict[int, Record] = field(default_factory=dict)  # parts and indexes, by number
    retirement: Retirement | None = None
    holds: list[Hold] = field(default_factory=list)  # the active ones

    @property
    def indexes(self) -> dict[int, Record]:
        return {number: record for number, record in sorted(self.records.items()) if is_index(record.name)}

    @property
    def after(self) -> Position | None:
        """The index that this epoch continues."""
        stated = (parent_of(record) for record in self.records.values())
        return next(filter(None, stated), self.retirement.after if self.retirement else None)

    @property
    def origin(self) -> NodeId:
        return next((record.origin for record in self.records.values()), "")

    @property
    def is_shared(self) -> bool:
        """Whether this is a save of several hosts, and not one writer's session."""
        return any(map(is_shared, self.records.values()))

    def unreferenced(self) -> list[Record]:
        """Return the parts that were added after the last index: their snapshot has not come, and may never."""
        last = max(self.indexes, default=-1)
        return [record for number, record in sorted(self.records.items()) if number > last]


class StreamView:
    """Answers questions about streams. A snapshot is identified by the record of its index.

    A save of several hosts is one snapshot, and the index of any of its shares identifies it.
    """

    def __init__(self, policy: Policy, anti_entropy: AntiEntropy) -> None:
        self._anti_entropy = anti_entropy
        self.ctx, self.members, self.backlog = policy.ctx, policy.members, policy.backlog
        self.retirements, self.is_declared = policy.retirements, policy.declarations.is_declared
        self.series = policy.series
        self.is_pinned = policy.declarations.is_pinned
        self.trash = Trash(self.ctx)
        # for each epoch that this node writes, the number of the newest index passed to `note_durable`, or -1
        self.newest_durable: dict[str, int] = {}
        self.early_parts: dict[str, frozenset[Digest]] = {}  # by stream; see `EpochWriter.keep_early`

    def is_up_to_date(self) -> bool:
        """Whether this node has no peers, or recently had all rows of the connected ones."""
        return self.backlog.is_alone or self._anti_entropy.is_up_to_date()

    def level_with(self, since_ms: int, run: str = "") -> set[NodeId]:
        """Return the connected peers of which this node has every row that they had at some time after `since_ms`.

        With a `run`, a guest needs only the rows of that run and those that describe the cluster.
        """
        return self._anti_entropy.level_with(since_ms, run)

    def is_listing(self, since_ms: int, run: str = "") -> bool:
        """Whether this is a guest, and a member that is not yet in `level_with` is still sending it pages."""
        return self._anti_entropy.is_listing(since_ms, run)

    def peers_with(self, records: Sequence[Record], since_ms: int) -> set[NodeId]:
        """Return the peers that had committed these records in a comparison after `since_ms`."""
        return self._anti_entropy.peers_with(records, since_ms)

    def _below(self, kind: str, prefix: str) -> list[Record]:
        """Return all live records below a prefix. Pruning would retire a snapshot if one of its parts were left out."""
        folder, limit = f"{kind}/{prefix}".rstrip("/"), EPOCH_RECORDS_MAX
        known = self.ctx.catalog.below(folder, limit)
        while len(known) >= limit:
            limit *= 4
            known = self.ctx.catalog.below(folder, limit)
        live = (record for record in known if record.state is State.LIVE and is_composite(record.name))
        return [record for record in live if not self.retirements.covers(record)]

    def indexes(self, prefix: str) -> list[Record]:
        """Return the indexes below a prefix, without those that `spore rm` has deleted."""
        return [index for index in self._below(INDEX_KIND, prefix) if not self.trash.hides(index)]

    def names(self, prefix: str = "", shared: bool = True) -> list[str]:
        """Return the streams that have a snapshot, optionally only those below a prefix such as a kind."""
        return sorted({called(r.name) for r in self.indexes(prefix) if shared or not is_shared(r)})

    def snapshots(self, stream: str) -> list[Record]:
        """Return the indexes of a stream, newest first. Some may lack parts; see `is_available`."""
        indexes = [record for record in self.indexes(stream) if called(record.name) == stream]
        heads = [save.head for save in saves_in(self.ctx, indexes) if save.head is not None]
        others = [record for record in indexes if not is_shared(record)]
        return sorted([*heads, *others], key=lambda r: r.order, reverse=True) if others else heads

    def shares_beside(self, name: str) -> list[Record]:
        """Return the indexes of all shares in the directory of a name."""
        folder = name.rpartition("/")[0]
        shares = filter(is_shared, self._below(INDEX_KIND, folder))
        return [index for index in shares if called(index.name).rpartition("/")[0] == folder]

    def saves_below(self, prefix: str) -> list[Save]:
        """Return the saves of a name and of the names below it, newest first."""
        return [save for save in self._all_saves(prefix) if not any(map(self.trash.hides, save.indexes.values()))]

    def _all_saves(self, prefix: str) -> list[Save]:
        indexes, parts = self._below(INDEX_KIND, prefix), self._below(PART_KIND, prefix)
        return saves_in(self.ctx, [*indexes, *parts])

    def saves(self, stream: str) -> list[Save]:
        return [save for save in self.saves_below(stream) if save.name == stream]

    def save(self, stream: str, epoch: str) -> Save | None:
        return next((save for save in self._all_saves(f"{stream}/{epoch}") if save.name == stream), None)

    def save_of(self, record: Record) -> Save | None:
        """Return the save that a record belongs to, unless it is retired or the record is not part of a share."""
        return self.save(called(record.name), position_of(record.name).epoch) if is_shared(record) else None

    def epochs(self, stream: str) -> dict[str, Epoch]:
        """Return all epochs of a stream that have records or a retirement."""
        epochs: dict[str, Epoch] = {}
        for record in (*self._below(INDEX_KIND, stream), *self._below(PART_KIND, stream)):
            if called(record.name) == stream:
                name, number = position_of(record.name)
                epochs.setdefault(name, Epoch(name)).records[number] = record
        for record in self.ctx.catalog.below(f"{RETIRED}/{stream}", EPOCH_RECORDS_MAX):
            found = retired_epoch(record.name)
            if found is not None and found[0] == stream:
                epochs.setdefault(found[1], Epoch(found[1])).retirement = retirement_of(self.ctx.current(record.name))
        for hold in self.retirements.holds(stream):
            if hold.position.epoch in epochs and self.retirements.is_in_force(hold):
                epochs[hold.position.epoch].holds.append(hold)
        return epochs

    def at(self, stream: str, position: Position) -> Record | None:
        """Return the part or index at a position, unless it is unknown or retired."""
        record = self._known_at(stream, position)
        return record if record and not self.retirements.covers(record) else None

    def _known_at(self, stream: str, position: Position) -> Record | None:
        record = self.ctx.record_at(stream, position)
        return record if record and record.state is State.LIVE else None

    def content_records(self, state: Record) -> list[Record]:
        """Return the records of a state's content, or nothing if one of them is missing."""
        return (self.whole(state) or []) if is_index(state.name) else [state]

    def whole(self, index: Record) -> list[Record] | None:
        """Return the records of a snapshot's parts, followed by its index. None if a record is missing or retired."""
        if is_shared(index):
            save = self.save_of(index)
            return save.records if save is not None and save.is_whole else None
        stream, position, needs = called(index.name), position_of(index.name), needs_of(index)
        if needs is None:
            return None
        records, retirement = [], self.ctx.retirement(stream, position.epoch)
        for number in (*needs, position.number):
            at = self.at if retirement is not None and retirement.lists(number) else self._known_at
            record = at(stream, Position(position.epoch, number))
            if record is None:
                return None
            records.append(record)
        return records

    # --- copies ---

    def stores_of(self, digest: Digest) -> set[StoreId]:
        """Return the stores whose copies count: their node is alive or only briefly down."""
        return {held.store for held in self.backlog.counting_copies(digest)}

    def is_available(self, index: Record) -> bool:
        """Whether a snapshot can be assembled now, from this node, the nodes that are alive or a lone node's bucket."""
        records = self.whole(index)
        return records is not None and all(self.is_reachable(r.digest) or self.backlog.is_backed_up(r) for r in records)

    def is_reachable(self, digest: Digest) -> bool:
        """Whether this node or one that is alive has some content."""
        holders = (held.node for held in self.backlog.counting_copies(digest))
        if self.backlog.has_bytes(digest) or any(map(self.members.is_alive, holders)):
            return True
        return bool(logging_origins(self.ctx, self.members, digest))

    def is_recoverable(self, index: Record) -> bool:
        """Whether a snapshot could be assembled if every persistent node came back, or a backup may have it."""
        records = self.whole(index)
        return records is not None and (self.has_backups() or all(self.backlog.may_return(r.digest) for r in records))

    def has_backups(self) -> bool:
        """Whether any node has a backup target."""
        fleet = self.ctx.fleet
        routings = (self.ctx.routing, fleet.routing, *map(fleet.routing_for, fleet.hosts))
        return any(routing.allowed_external_storage for routing in routings)

    def is_durable(self, index: Record) -> bool:
        """Whether the index and every part have their remote copies, or a bucket has them if the node has no peers."""
        records = self.whole(index) if self.backlog.has_copies(index) else None
        if records is None or not self.has_copies(records):
            return False
        self.note_durable(index)
        return True

    def was_replicated(self, index: Record) -> bool:
        """Whether a snapshot has its copies, or had them and can still be assembled. Unlike `is_durable`, this does not
        change when one holder is down, so a rule that compares snapshots keeps the same ones meanwhile.
        """
        records = self.whole(index)
        if records is None:
            return False
        lacking = (record for record in records if not self.backlog.has_copies(record))
        may_return = self.backlog.may_return
        return all(self.copies_made(r) >= self.ctx.min_copies(r) and may_return(r.digest) for r in lacking)

    def was_stored(self, index: Record) -> bool:
        """Whether a snapshot's upload was finished. It may then have been called durable, whatever it lacks now."""
        records = self.whole(index)
        return records is not None and (self.backlog.is_alone or all(map(self._was_stored, records)))

    def _was_stored(self, record: Record) -> bool:
        """Whether a record's content has reached this node or another holder, or a node has reported its loss."""
        if age_ms(record.hlc, self.ctx.now_ms) >= TOMBSTONE_MS:
            return True  # such a report may have been forgotten
        statements = self.ctx.catalog.statements(record.digest)
        was_retracted = any(not held.present and held.seq > record.hlc for held in statements)
        return was_retracted or self.backlog.has_bytes(record.digest) or self.copies_made(record) > 0

    def has_lost_part(self, index: Record) -> bool:
        """Whether a part of a snapshot had remote copies, and each was damaged or is on a disk that is gone."""
        return any(map(self._is_lost, self.content_records(index)))

    def _is_lost(self, record: Record) -> bool:
        backlog = self.backlog
        if backlog.has_bytes(record.digest) or backlog.is_backed_up(record) or not self.copies_made(record):
            return False
        are_replaced = (self.members.is_replaced(held.node, held.store) for held in backlog.copies_of(record.digest))
        return all(are_replaced) or not backlog.may_return(record.digest)

    def best_replicated(self, indexes: Sequence[Record]) -> list[int]:
        """Return the positions of the snapshots, given newest first, that have or had more copies than all later ones.

        Any node may have reported one of them as durable: before a holder was lost, before `min_copies` rose, or to a
        command that asked for fewer copies.
        """
        present = self._with_more_copies(indexes, self._receipt_count)
        return sorted({*present, *self._with_more_copies(indexes, self.copies_made)})

    def awaiting_receipts(self, indexes: Sequence[Record]) -> list[Record]:
        """Return the snapshots that would be among `best_replicated` with copies that this node has not heard of.

        Other nodes may already report them as durable.
        """
        possible = cache(self._copies_possible)
        awaiting: dict[RecordKey, Record] = {}
        for _ in range(UNCONFIRMED_ROUNDS_MAX):
            others = [index for index in indexes if index.key not in awaiting]
            best = (others[at] for at in self._with_more_copies(others, possible))
            found = {i.key: i for i in best if self._fewest(i, possible) > self._fewest(i, self.copies_made)}
            if not found:
                break
            awaiting |= found
        return list(awaiting.values())

    def _fewest(self, index: Record, count: Callable[[Record], int]) -> int:
        return min(map(count, self.content_records(index)), default=0)

    def _copies_possible(self, record: Record) -> int:
        """Count a record's copies, its uploads without a receipt, and the downloads that those may have served."""
        pending = self.backlog.open.get(record.key)
        if pending is None:
            return self.copies_made(record)
        announced = {held.node for held in self._stated_copies(record)}
        sent = self.copies_made(record) + len(set(pending.taken_by) - announced)
        needed = self.ctx.min_copies(record)
        if not 0 < sent < needed:
            return sent
        answered = {*announced, *pending.taken_by, *(pending.no_space or ())}
        rows = list(filter(None, map(self.members.row, self.members.peers)))
        stores = {row.store for row in rows if self._may_have_downloaded(row, record)}
        stores -= {self.ctx.store, *(row.store for row in rows if row.node in answered)}
        return min(sent + len(stores), needed)

    def _may_have_downloaded(self, row: Member, record: Record) -> bool:
        """Whether a node accepts such copies, and is up or has lost contact only after the record was written."""
        if not row.accepting or row.excluded or not self.ctx.fleet.receives(row.node, record.kind):
            return False
        return self.members.is_alive(row.node) or self.members.peers[row.node].down_since_ms >= stamp_ms(record.hlc)

    def _with_more_copies(self, indexes: Sequence[Record], count: Callable[[Record], int]) -> list[int]:
        positions, most = [], 0
        weakest: dict[str, int] = {}  # by epoch, a part with at most `most` copies; this keeps a chain's cost linear
        for at, index in enumerate(indexes):
            epoch = position_of(index.name).epoch
            if count(index) <= most or weakest.get(epoch, -1) in needed_numbers(index):
                continue
            counts = [(max(most, count(r)), position_of(r.name).number) for r in self.content_records(index)]
            copies, weakest[epoch] = min(counts, default=(0, -1))
            if copies > most:
                positions.append(at)
                most = copies
        return positions

    def note_durable(self, index: Record) -> None:
        """Make this node's writer keep a snapshot that is reported as durable, until a later one is.

        Unlike `best_replicated`, this takes buckets, failure domains and ephemeral holders into account.
        """
        epoch, number = position_of(index.name)
        if number > self.newest_durable.get(epoch, number):
            self.newest_durable[epoch] = number

    def copies_made(self, record: Record) -> int:
        """Count a record's remote copies, including lost ones. A share needs a copy outside its job, or has none."""
        job_nodes = text_in(record.meta, JOB_NODES)
        copies = self._stated_copies(record)
        is_outside = any(not in_filter(job_nodes, held.node) for held in copies)
        return len({held.store for held in copies}) if is_outside else 0

    def _stated_copies(self, record: Record) -> list[Holding]:
        origin_store = self.backlog.origin_store(record)
        # A retraction from before the record belongs to an earlier record with the same content.
        stated = (h for h in self.ctx.catalog.statements(record.digest) if h.present or h.seq > record.hlc)
        return [h for h in stated if h.node != record.origin and h.store != origin_store]

    def has_copies(self, records: Sequence[Record]) -> bool:
        return all(map(self.backlog.has_copies, reversed(records)))

    def remote_copies(self, index: Record) -> int:
        """Return the remote copies of a snapshot: those of the part that has the fewest."""
        return self._fewest(index, self._receipt_count)

    def _receipt_count(self, record: Record) -> int:
        return len(self.backlog.receipts(record))
