"""Decides which versions of a name are dropped. `deletion` removes their rows and data.

A version is dropped without a tombstone in five cases:

- At least `versions` newer ones exist up to the newest durable one, and the version has a successor by its own writer
  or a conflict copy (see conflicts.py). A rewrite with equal bytes replaces the version that it repeats.
- It is older than `expire_after` and is not the newest checkpoint of its series.
- A user removed it (see removals.py).
- It is a retired part or index of a stream (see retirements.py).
- It is a torn copy that a later one has replaced (see torn_copies.py).

A version that a run holds as an input is exempt from the first two.

A tombstone drops every version below it, once a write that it does not cover is recorded above it (see causality.py).
It is itself dropped after 120 days. By then a node that has not seen it has an expired certificate, and rejoins without
its rows. Each node applies these rules to its committed rows, so all converge.

The file of a dropped version looks like a user's new file. Nothing is therefore dropped during its publication, or
after a start until the root has been scanned, since a crash may have come between a rename and its commit.

Expiry writes no record, so that a million short-lived artifacts a day leave no tombstones.
"""

from collections.abc import Callable, Sequence
from itertools import dropwhile, islice

from protocol.catalog import SHARERS_MAX
from protocol.clock import COUNTER_BITS, stamp_ms, written_stamp
from protocol.context import Context
from protocol.effects import Release
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import REPAIR_GRACE_MS, Membership
from protocol.names import is_composite
from protocol.replication import causality
from protocol.replication.pending import ReplicationBacklog
from protocol.replication.withdrawals import Withdrawals
from protocol.replication.withholding import awaits_replacement, is_passed_over
from protocol.retention.versions.conflicts import (
    ConflictCopies,
    are_kept,
    conflict_of,
    continues,
    deletes_copy_of_kept_version,
    exact_copies_of,
    is_void,
    outranked,
    succeeds,
)
from protocol.retention.versions.deletion import Deletions
from protocol.retention.versions.expiry import Expiry
from protocol.retention.versions.found_files import recorded_above
from protocol.retention.versions.lineage import states_of
from protocol.retention.versions.removals import removed_of, standing
from protocol.retention.versions.retirements import Retirements, is_held_version
from protocol.retention.versions.series import Series
from protocol.retention.versions.torn_copies import is_replaced
from protocol.values import NO_DIGEST, TORN_MARK, Digest, Record, Rows, State

TOMBSTONE_MS = 120 * 24 * 3600 * 1000  # tombstones outlive every certificate (at most 90 days)
ROOT_KNOWN_MS_MAX = 10 * 60 * 1000  # retention starts after this long even if the first scan has not finished
NAMES_PER_TICK = 500  # names examined per second
QUEUED_MAX = 10 * NAMES_PER_TICK  # further expired versions wait in the manifest, as after a new `expire_after`


class Retention:
    """Tracks the names that may have surplus versions, and drops those versions."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        series: Series,
        deletions: Deletions,
        announce: Callable[[Rows], None],
        enqueue: Callable[[Record, bool], None],
        name_held: Callable[[Record], None],
        record_survivor: Callable[[list[Record], list[Record]], bool],
        review_paths: Callable[[str], None],
        keeps_path: Callable[[Record, Record], bool],
    ) -> None:
        """The `name_held` callback writes a name's newest version to its path if the file there is a replica.

        `Acceptance` describes `record_survivor`, and `ReplicaPaths` the last two.
        """
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.series = series
        self.deletions = deletions
        self.enqueue = enqueue
        self._name_held = name_held
        self.review_paths = review_paths
        self.keeps_path = keeps_path
        self.record_survivor = record_survivor
        self.conflict_copies = ConflictCopies(ctx, members, announce)
        self.withdrawals = Withdrawals(ctx, members)
        self.expiry = Expiry(ctx)
        self.retirements = Retirements(ctx)
        self._names: dict[str, None] = {}
        self._dropping = deletions.dropping
        self._from_ms = 0  # nothing is dropped before this time

    def boot(self) -> None:
        self._from_ms = self.ctx.now_ms + ROOT_KNOWN_MS_MAX
        self.backlog.freeing.started_ms = self.ctx.now_ms

    def root_known(self) -> None:
        self._from_ms = 0
        self.deletions.root_known_hlc = max(self.ctx.clock.last, self.ctx.now_ms << COUNTER_BITS)

    def has_started(self) -> bool:
        """Whether the first scan of the root has finished, or has taken too long to wait for."""
        return self.ctx.now_ms >= self._from_ms

    def on_record(self, record: Record) -> None:
        self.conflict_copies.on_record(record)
        if record.conflict_of:
            self._replicate_conflict_copy(record)
        self.committed(record)
        affected = self.retirements.affected_by(record)
        self._names |= {retired.name: None for retired in affected}
        self.backlog.freeing.on_retired(affected)

    def on_dropped(self, records: Sequence[Record]) -> None:
        """Queue the rows that only described these versions: holdings, and the records of clean-ups."""
        self.withdrawals.on_dropped(records)
        self.backlog.freeing.on_retired(records)
        for record in records:
            self._names |= dict.fromkeys(self.retirements.cleanups.names_for(record))

    def restored(self, record: Record) -> None:
        """Resume replicating the conflict copy of a version that was found in the WAL at startup."""
        if conflict_copy := self._conflict_copy_of(record):
            self._replicate_conflict_copy(conflict_copy)

    def _replicate_conflict_copy(self, conflict_copy: Record) -> None:
        """Replicate the conflict copy of our own version if we have since written a newer one under the original name.

        A holder that does not know the conflict copy treats the newer version as a successor and deletes the data.
        """
        ours = conflict_copy.origin == self.ctx.node and self.ctx.holds(conflict_copy.digest)
        if not ours or self.beyond(conflict_copy):
            return
        if any(continues(self.ctx, newer, conflict_copy) for newer in self.ctx.versions(conflict_copy.conflict_of)):
            unsent = self.backlog.is_unsent(conflict_copy)
            self.enqueue(conflict_copy, any(place.private for place in self.ctx.places(conflict_copy.digest)))
            if pending := self.backlog.open.get(conflict_copy.key):
                pending.was_durable = pending.was_durable or not unsent

    def committed(self, record: Record) -> None:
        """Queue a name for a retention check. A sole live version is skipped: a new node receives a million."""
        alone = len(self.ctx.versions(record.name)) == 1 and not record.conflict_of
        if record.state is not State.LIVE or self.ctx.expired(record) or not alone or self.retirements.covers(record):
            self._names[record.name] = None

    def beyond(self, record: Record, versions: list[Record] | None = None, by_age: bool = True) -> bool:
        """Whether retention has dropped or would drop this record, so that receiving it again changes nothing."""
        if by_age and self._is_dropped_regardless(record):
            return True
        if not by_age and self.retirements.covers(record):
            return True
        if versions is None:
            versions = self.ctx.versions(record.name)
        if not versions:
            return self._outlived(record)
        return any(v.key == record.key for v in self._to_drop([*versions, record]))

    def has_dropped(self, record: Record) -> bool:
        """Whether a record that was read a while ago has been dropped since, or is about to be."""
        return record.key in self._dropping or not self.ctx.knows_record(record)

    def tick(self) -> None:
        if self.ctx.now_ms < self._from_ms:
            return
        if len(self._names) < QUEUED_MAX and len(self._dropping) < NAMES_PER_TICK and self.members.policies_agree():
            self._names |= dict.fromkeys(self.expiry.take_due(NAMES_PER_TICK))
        names = list(islice(self._names, NAMES_PER_TICK))
        self.ctx.catalog.expect(names)
        for name in names:
            if self.retirements.is_committing(name):
                continue
            del self._names[name]
            if not self._apply_rules(name):
                self._names[name] = None

    def _apply_rules(self, name: str) -> bool:
        """Drop the surplus versions of a name. Returns False if the name must be checked again."""
        versions = list(self.ctx.catalog.versions(name))
        if not versions:
            return True
        newest = versions[0]
        if len(versions) == 1 and not (self._outlived(newest) or self._is_dropped_regardless(newest)):
            if newest.state is State.DELETED:
                self.review_paths(name)
            elif newest.conflict_of:  # its content may have arrived under the original name
                self._name_held(newest)
            return True
        if self.record_survivor(versions, self._corrections(versions)):
            return False
        conflicting = outranked(self.ctx, versions)
        has_conflict_copies = self.conflict_copies.complete(conflicting, self._lost_among(conflicting))
        drops = [version for version in self._to_drop(versions) if not self._is_in_progress(version)]
        if newest.state is State.LIVE and newest not in drops:
            self._name_held(newest)
            drops = [version for version in drops if not self._awaits_replacement(version, versions)]
        if drops:
            if self._must_wait(newest, drops):
                return False
            self.drop(drops, versions)
        return has_conflict_copies and len(versions) - len(drops) <= self._versions_kept(newest)

    def _corrections(self, versions: list[Record]) -> list[Record]:
        """Return new records for the misplaced changes that the rules keep. A guest may only repeat its own changes."""
        if not causality.corrections(versions):
            return []
        writes = [change for change in reversed(causality.last_changes(versions)) if change.state is State.LIVE]
        unneeded = [*filter(self._is_obsolete, writes), *self._superseded(writes)]
        repeated = causality.corrections(versions, unneeded)
        may_record = self.ctx.scope is None or all(change.origin == self.ctx.node for change in repeated)
        return repeated if may_record else []

    def _is_obsolete(self, change: Record) -> bool:
        """Whether a version has expired, is lost, or would outrank a later snapshot if it were recorded again."""
        snapshots = (state for state in states_of(self.ctx, change.name) if is_composite(state.name))
        has_later_snapshot = any(snapshot.hlc > written_stamp(change) for snapshot in snapshots)
        return has_later_snapshot or self._is_dropped_regardless(change) or bool(self._lost_among([change]))

    def _awaits_replacement(self, version: Record, versions: list[Record]) -> bool:
        """Whether dropping a version now would empty a path that programs read, before its successor has arrived."""
        if awaits_replacement(self.ctx, version, versions[0]):
            return True
        is_only_superseded = version in standing(versions) and not self._is_dropped_regardless(version)
        return is_only_superseded and self.keeps_path(version, versions[0])

    def _must_wait(self, newest: Record, drops: list[Record]) -> bool:
        if self.ctx.is_naming(newest):
            return True  # the version that it displaces is about to move
        return any(self._is_being_recorded(version) or self._hides_sharers(version, drops) for version in drops)

    def _lost_among(self, versions: list[Record]) -> list[Digest]:
        unannounced = filter(self._has_no_holder, versions)
        return [v.digest for v in unannounced if not (self.ctx.holds(v.digest) or self.backlog.is_backed_up(v))]

    def _is_in_progress(self, version: Record) -> bool:
        """Whether a version or its conflict copy is still being committed or written to its path."""
        conflict_copy = conflict_of(self.ctx, version)
        return self.ctx.under_way(version) or (conflict_copy is not None and self.ctx.under_way(conflict_copy))

    def _is_being_recorded(self, version: Record) -> bool:
        """Whether a file of a version is being recorded. Dropping the version now would leave that file behind."""
        places = self.ctx.places(version.digest) if self.ctx.coming(version.digest) else ()
        return any(place != self.ctx.catalog.place(place.path) for place in places)

    def _hides_sharers(self, version: Record, drops: list[Record]) -> bool:
        """Whether the size-limited lookup of versions with this digest returns only versions that are being dropped.

        Other versions may still need the data, but they are visible only after those drops are committed.
        """
        sharers = self.ctx.catalog.sharers(version.digest) if self._dropping and version.digest != NO_DIGEST else ()
        return len(sharers) >= SHARERS_MAX and all(r.key in self._dropping or r in drops for r in sharers)

    def _versions_kept(self, newest: Record) -> int:
        kind = self.ctx.kind(newest.name)
        return kind.versions if kind and TORN_MARK not in newest.meta else 1

    def _is_dropped_regardless(self, version: Record) -> bool:
        return self._may_expire(version) or is_void(self.ctx, version) or self.retirements.covers(version)

    def _may_expire(self, version: Record) -> bool:
        """Whether an expired version may be dropped: not while hosts files differ or we still have to send it."""
        if not self._has_expired(version):
            return False
        # A repair does not count: the peers refuse an expired version, so it would never end.
        return not (self.backlog.is_unsent(version) or is_held_version(self.ctx, version))

    def _has_expired(self, version: Record) -> bool:
        return version.state is State.LIVE and self.series.expired(version) and self.members.policies_agree()

    def _to_drop(self, versions: list[Record]) -> list[Record]:
        """Return the versions that any of the rules drops. None is dropped while a change is misplaced."""
        if self._corrections(versions):
            return []
        removed = removed_of(versions)
        dropped = [version for version in versions if version in removed or self._is_dropped_regardless(version)]
        remaining = [version for version in versions if version not in dropped] if dropped else versions
        # An expired version that remains is at risk here. The peers refuse it, so it must not decide about the
        # other versions: this node would drop one that the peers keep, or keep one that they drop.
        refused = [version for version in remaining if self._has_expired(version)]
        if not refused:
            return dropped + self._surplus(remaining)
        shared = [version for version in remaining if version not in refused]
        return dropped + self._surplus(shared) + [version for version in self._surplus(remaining) if version in refused]

    def _surplus(self, versions: list[Record]) -> list[Record]:
        """Return the versions that a tombstone deletes, and the superseded ones above it."""
        distinct = {version.key: version for version in versions}
        ranked = sorted(distinct.values(), key=lambda version: version.order, reverse=True)
        for index, version in enumerate(ranked):
            if version.state is State.DELETED:
                unnamed = outranked(self.ctx, ranked)  # the deleter did not know these
                below = [v for v in ranked[index + 1 :] if v not in unnamed or self._has_no_holder(v)]
                outlived = index == len(ranked) - 1 and self._outlived(version)  # it outlasts the versions it deletes
                surplus = below + self._superseded(ranked[:index])
                return [*surplus, version] if outlived else surplus
        return self._superseded(ranked)

    def _outlived(self, record: Record) -> bool:
        is_old = record.state is State.DELETED and self.ctx.now_ms - stamp_ms(record.hlc) > TOMBSTONE_MS
        return is_old and not deletes_copy_of_kept_version(self.ctx, record)

    def _superseded(self, ranked: list[Record]) -> list[Record]:
        """Return the versions beyond the kind's `versions` limit that may be dropped.

        The count begins at the newest durable version, because a name may be saved faster than it is sent. No writer
        may lose its last version. A node without peers drops those that a bucket has. Nothing is dropped while the
        nodes' hosts files differ, because another may keep more.
        """
        if not ranked or not self.members.policies_agree():
            return []
        kind = self.ctx.kind(ranked[0].name)
        if kind is None and ranked[0].kind != RESERVED_KIND:
            return []  # the kind is from a hosts file that we do not have yet, so its policy is unknown
        newest = ranked[0]
        if is_passed_over(newest, ranked):
            return []
        repeated = causality.rewritten(self.ctx, ranked)
        kept = [version for version in ranked if version not in repeated][: self._versions_kept(newest)]
        beyond = [rank for rank, version in enumerate(ranked) if version not in kept]
        surplus = [rank for rank in beyond if not is_held_version(self.ctx, ranked[rank])]
        if backed_up := [ranked[rank] for rank in surplus if self.backlog.is_backed_up(ranked[rank])]:
            return backed_up
        if replaced := [ranked[rank] for rank in surplus if is_replaced(self.backlog, ranked[rank], newest)]:
            return replaced
        if not surplus or (kind is not None and not self.backlog.enough(newest)):
            from_durable = dropwhile(lambda version: not self.backlog.enough(version), ranked if surplus else ())
            return self._superseded([*from_durable])
        return [ranked[rank] for rank in surplus if self._is_succeeded(ranked, rank)]

    def _is_succeeded(self, ranked: list[Record], index: int) -> bool:
        """Whether a version can be dropped without losing its writer's last version."""
        version = ranked[index]
        newer = ranked[:index]
        if not are_kept(self.ctx, version.name) or ranked[0].digest == version.digest:
            return True
        if any(succeeds(self.ctx, v, version) and self.backlog.enough(v) for v in newer):
            return True
        conflict_copy = conflict_of(self.ctx, version)
        if conflict_copy is not None and (
            conflict_copy.state is State.DELETED or conflict_copy.digest == version.digest
        ):
            return True  # the conflict copy keeps and replicates the data
        if conflict_copy is not None and self.backlog.enough(conflict_copy):
            return True
        return self._has_no_holder(version)

    def _has_no_holder(self, version: Record) -> bool:
        """Whether no node holds a version and our WAL does not protect it.

        A very recent version is exempt, because its holding may not have arrived. One with a future timestamp is not.
        """
        fresh = 0 <= self.ctx.now_ms - stamp_ms(version.hlc) < REPAIR_GRACE_MS
        return not (fresh or self.backlog.has_pending(version.digest) or self.ctx.catalog.holdings(version.digest))

    def drop(self, drops: list[Record], versions: list[Record]) -> None:
        """End the replication of some of a name's `versions`, and delete them."""

        def failed(error: str) -> None:
            self.ctx.report("error", "commit_failed", f"could not delete older versions, will retry: {error}")
            for record in drops:
                self.committed(record)

        for record in drops:
            pending = self.backlog.open.get(record.key)
            # After a restart only the conflict copy may be pending. A restored machine may lack the data.
            here = pending is not None or self.backlog.has_pending(record.digest) or self.ctx.holds(record.digest)
            unsent = pending is not None and not self.backlog.is_backed_up(record)
            released = self.release_version(record, pending is not None and pending.kept, here)
            if released and unsent and not is_composite(record.name):
                self.ctx.report("info", "superseded", f"{record.name}: an older version is dropped before it was sent")
        self.deletions.drop_versions(drops, versions, failed)

    def release_version(self, record: Record, kept: bool, here: bool = True, unreplicated: bool = False) -> bool:
        """End the replication of a dropped version and release its WAL entry. Returns False if the entry must stay.

        The entry stays if the version has a conflict copy that is not durable, which is then replicated instead. Pass
        `unreplicated` after a restart: holders may have the data under another name without knowing this one.
        """
        unsent = unreplicated or self.backlog.is_unsent(record)
        unreplicated = unreplicated or record.key in self.backlog.open
        self.backlog.drop(record.key)
        conflict_copy = self._conflict_copy_of(record) if self.ctx.accepted_here(record) else None
        if conflict_copy is not None and conflict_copy.key in self._dropping:
            conflict_copy = None  # a user has deleted the conflict copy, so no peer would accept it
        if conflict_copy is not None and here and (unreplicated or self._lacks_copies(conflict_copy)):
            if record.key in self.ctx.adopted:
                self.ctx.adopted[conflict_copy.key] = None
            self.backlog.keep_entry_for(conflict_copy, record)
            self.enqueue(conflict_copy, kept)
            if conflict_copy.key in self.backlog.open:
                self.backlog.open[conflict_copy.key].was_durable = not unsent
            return False
        if self.ctx.accepted_here(record):
            self.ctx.emit(Release(self.backlog.released_with(record)))
            self.ctx.adopted.pop(record.key, None)
        return True

    def _lacks_copies(self, version: Record) -> bool:
        return not (self.backlog.enough(version) or self._may_expire(version))

    def _conflict_copy_of(self, record: Record) -> Record | None:
        """Return the conflict copy (`NAME~…`) that preserves exactly this version, or its record above a tombstone."""
        conflict_copy = conflict_of(self.ctx, record)
        if conflict_copy is not None and conflict_copy.digest == record.digest:
            return conflict_copy
        return next(iter(exact_copies_of(self.ctx, record)), None) or recorded_above(self.ctx, record)
