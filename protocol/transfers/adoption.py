"""Adopts artifacts that the fleet lacks, from an offline data directory or a backup.

The record keeps its timestamp and origin, so it stays the same version, and our WAL protects it until it is durable. It
does not matter whose disk it was or whether that node is alive: the name may belong to a new machine, or the directory
may be a diverged copy. Only two things matter: whether the fleet has the data, and whether retention still keeps it. A
version that other writers have superseded returns as a conflict copy (conflicts.py).
"""

from collections.abc import Callable
from enum import StrEnum
from typing import NamedTuple

from protocol.context import Context
from protocol.effects import Entry, Inline, Referenced
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Adopt, AdoptRecords
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import Membership
from protocol.names import called, is_composite
from protocol.replication.acceptance import Acceptance, write_failure
from protocol.replication.causality import covers
from protocol.replication.pending import ReplicationBacklog
from protocol.retention.versions.conflicts import is_void, lacking
from protocol.retention.versions.retirements import Retirements
from protocol.retention.versions.rules import TOMBSTONE_MS
from protocol.transfers.publication import Publications
from protocol.values import UNDELETED_MARK, Batch, Record, Rows, State


class Availability(StrEnum):
    """Whether the fleet has, lacks or rejects an artifact offered for adoption."""

    MISSING = "missing"
    THERE = "there"
    GONE = "gone"  # deleted, expired or superseded
    REFUSED = "refused"


class Judgement(NamedTuple):
    """Whether to adopt an artifact: its availability, the record that keeps its data, and why it is rejected."""

    standing: Availability
    record: Record
    why: Reason = NO_REASON


class Adoption:
    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        acceptance: Acceptance,
        publications: Publications,
        enqueue: Callable[[Record, bool], None],
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.acceptance = acceptance
        self.publications = publications
        self.enqueue = enqueue
        self.retirements = Retirements(ctx)

    def adopt(self, event: Adopt) -> None:
        verdict = self.judge(event.record)
        if verdict.standing is Availability.MISSING:
            self._take_over(event, verdict.record)
        elif verdict.standing is Availability.THERE:
            self._answer(event, verdict.record)
        else:
            self.ctx.answer(event.request, verdict.why)

    def adopt_records(self, event: AdoptRecords) -> None:
        """Commit records of streams whose content the fleet or a bucket already has, and retirements."""
        if refusal := self._node_refusal():
            self.ctx.answer(event.request, refusal)
            return
        rows = Rows(tuple({record.key: record for record in event.records if self._is_new(record)}.values()))

        def done() -> None:
            self.publications.tell(rows)
            self.ctx.answer(event.request)

        def failed(error: str) -> None:
            self.ctx.answer(event.request, write_failure("the snapshots were not adopted", error))

        self.ctx.commit(Batch(rows), done, failed)

    def _is_new(self, record: Record) -> bool:
        current = self.ctx.current(record.name)
        return (current is None or current.order < record.order) and not self.retirements.covers(record)

    def has_content(self, record: Record) -> bool:
        """Whether this node or enough live nodes store a digest, under any name."""
        stores = {h.store for h in self.backlog.counting_copies(record.digest) if self.members.is_alive(h.node)}
        return self.ctx.store in stores or len(stores) >= self.ctx.min_copies(record)

    def judge(self, record: Record, left_ms: int = 0) -> Judgement:
        """Decide whether the fleet lacks an artifact's data and should adopt it.

        For a record that the offline node only replicated, `left_ms` is when that node last received deletions.
        """
        if refusal := self._refusal(record):
            return Judgement(Availability.REFUSED, record, refusal)
        kept = next((version for version in self._records_of_content(record) if not self._why_not_kept(version)), None)
        if kept is None:
            return Judgement(Availability.GONE, record, self._why_not_kept(record))
        if self.is_forgotten(record, left_ms):
            why = Reason(Code.DELETED, f"no node has a record of {record.name} any more, so it may have been deleted")
            return Judgement(Availability.GONE, record, why)
        return Judgement(Availability.THERE if self._is_there(kept) else Availability.MISSING, kept)

    def _records_of_content(self, record: Record) -> list[Record]:
        """Return the records that can keep a version's content: itself, its conflict copy, and other files' records."""
        own_conflict_copies = [each for each in self._conflict_copies(record) if each.order == record.order]
        same_content = () if is_composite(record.name) else self.ctx.catalog.sharers(record.digest)
        other_files = [each for each in same_content if not is_composite(each.name)]
        return [record, *own_conflict_copies, *other_files]

    def _refusal(self, record: Record) -> Reason:
        kind = self.ctx.kind(record.name)
        if record.state is not State.LIVE or kind is None:
            why = f"cannot adopt {record.name}: its kind is not in this node's hosts file; add the kind there"
            return Reason(Code.UNKNOWN_KIND, why)
        if not self.publications.policy.has_valid_name(kind, record):
            why = f"the name {record.name} does not belong to {record.origin}; `spore put` its file under another name"
            return Reason(Code.INVALID_NAME, why)
        if any(v.key == record.key and v.digest != record.digest for v in self.ctx.versions(record.name)):
            return Reason(
                Code.CONFLICT,
                f"two machines called {record.origin} made different versions of {record.name} at the same moment; "
                "`spore put` this file under another name",
            )
        return self._node_refusal()

    def _node_refusal(self) -> Reason:
        """Return why this node adopts nothing now. A failing store may have lost files that the manifest lists."""
        if self.members.is_store_failing:
            return Reason(Code.STORE_UNAVAILABLE, "this node's storage is failing; repair it, or adopt on another node")
        return self.acceptance.refuses()

    def _conflict_copies(self, record: Record) -> list[Record]:
        """Return the conflict copies that become necessary once this record is known."""
        versions = {version.key: version for version in (record, *self.ctx.versions(record.name))}
        return lacking(self.ctx, sorted(versions.values(), key=lambda version: version.order, reverse=True))

    def _why_not_kept(self, version: Record) -> Reason:
        """Return why a version is no longer kept (unknown kind, deleted, expired, superseded), or `NO_REASON`."""
        kind = self.ctx.kind(version.name)
        newer = [v for v in self.ctx.versions(version.name) if v.order > version.order]
        if kind is None or version.kind == RESERVED_KIND:
            return Reason(Code.UNKNOWN_KIND, f"the hosts file of this node has no kind {version.kind}")
        if any(v.state is State.DELETED and covers(v, version) for v in newer) or is_void(self.ctx, version):
            return Reason(Code.DELETED, f"{version.name} was deleted since this version was written")
        if self.retirements.covers(version):
            return Reason(Code.SUPERSEDED, f"this snapshot of {called(version.name)} is no longer kept")
        if self.acceptance.series.expired(version):
            return Reason(Code.DELETED, f"{version.name} is older than expire_after of its kind")
        if len(newer) >= kind.versions and newer[0].state is State.LIVE and self._is_there(newer[0]):
            return Reason(Code.SUPERSEDED, f"{version.name} has newer versions")
        return NO_REASON

    def _is_there(self, record: Record) -> bool:
        """Whether we or enough live nodes have this record's data. Repair then handles any missing copies."""
        pending = self.backlog.open.get(record.key)
        if pending is None:
            return self.ctx.knows_record(record) and self.has_content(record)
        if is_composite(record.name):  # a pending part may have been inherited without its bytes
            return self.backlog.has_bytes(record.digest)
        return pending.own or self.ctx.holds(record.digest)

    def is_forgotten(self, record: Record, left_ms: int) -> bool:
        """Whether an unknown name may have been deleted: its node has been offline longer than tombstones are kept."""
        return 0 < left_ms < self.ctx.now_ms - TOMBSTONE_MS and not self.ctx.versions(record.name)

    def _take_over(self, event: Adopt, record: Record) -> None:
        """Write an adopted artifact to the WAL and manifest under `record`, then start replicating it."""
        source = event.source
        places = () if isinstance(source, Inline) else (source.place,)
        holdings = (self.ctx.holding(record.digest, True),) if places and not self.ctx.excluded else ()
        records = {version.key: version for version in (*self._conflict_copies(record), record)}
        rows = Rows(tuple(version for version in records.values() if not self.ctx.knows_record(version)), holdings)

        def done() -> None:
            self.publications.tell(rows)
            has_own_copy = not isinstance(source, Referenced)  # as opposed to a user's file
            self.enqueue(record, has_own_copy)
            # In these cases we publish our copy as a replica, which counts even without peers.
            counts_as_replica = record.origin != self.ctx.node or self.backlog.is_alone or is_composite(record.name)
            needs_its_path = UNDELETED_MARK in record.meta  # a user has restored it from the trash
            if (counts_as_replica or needs_its_path) and not self.ctx.excluded:
                self.publications.publish_later(record)
            self._answer(event, record)

        def failed(error: str) -> None:
            self.ctx.adopted.pop(record.key, None)
            self.ctx.answer(event.request, write_failure(f"{record.name} was not adopted", error))

        self.ctx.adopted[record.key] = None  # an ordered set: from now on, this node is responsible for the record
        self.ctx.commit(Batch(rows, places), done, failed, Entry(record, source))

    def _answer(self, event: Adopt, record: Record) -> None:
        receipts = self.backlog.receipts(record)
        durable = self.backlog.enough(record)
        self.ctx.answer(event.request, NO_REASON, record, copies=len(receipts), durable=durable)
