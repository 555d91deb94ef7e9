"""Accepts local changes: puts, explicit deletes, and files that disappear or change.

The WAL entry and the manifest rows are on disk before any answer, offer or row is sent. An old file never replaces a
newer version: a file of unknown history becomes a version *below* all known ones.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from protocol.clock import AGAIN, COUNTER_BITS, HLC_MAX, SCANNED_MAX, is_written_by, modified_ns, scanned, stamp_ms
from protocol.context import Context
from protocol.effects import Entry, Inline, Referenced
from protocol.errors import NO_REASON, Code, Reason, code_in, reason_of
from protocol.events import Await, Declare, Inherit, Put, PutsAhead, Remove, Withdrawn
from protocol.fleet import RESERVED_KIND
from protocol.links.tables import forget_oldest
from protocol.names import (
    InvalidNameError,
    called,
    check_name,
    check_publishable,
    is_composite,
)
from protocol.replication import causality, withholding
from protocol.replication.pending import PendingReplication, ReplicationBacklog, Wait
from protocol.replication.save_times import with_save_time
from protocol.replication.user_files import IN_ROOT_MARK, identity_of
from protocol.retention.versions import found_files, links, protected_copies
from protocol.retention.versions.conflicts import describe_conflict_copy, lacking, set_all_apart
from protocol.retention.versions.lineage import Lineages, descends, is_per_node_file, lineage_fields, states_of
from protocol.retention.versions.removals import recorded_again, standing, standing_of
from protocol.retention.versions.series import Series
from protocol.shared_roots.group import marked_for_group, may_use_name
from protocol.values import (
    COPIES_ASKED,
    DELETED_BEFORE,
    DELETED_BYTES,
    DELETED_ORIGIN,
    DELETED_STAMP,
    MODIFIED,
    NEW_FILE,
    NO_DIGEST,
    OPEN_MARK,
    REWRITTEN_MARK,
    SPACE_MARK,
    STREAMED_MARK,
    Batch,
    Digest,
    Holding,
    Place,
    Record,
    Rows,
    State,
    copies_asked,
    number_in,
)
from protocol.wire.fields import NUMBER_MAX

WITHDRAWN_MAX = 10_000  # paths whose last content is remembered; forgetting one costs a conflict copy


class Acceptance:
    """Turns puts into records, and enqueues those for replication."""

    def __init__(
        self,
        ctx: Context,
        backlog: ReplicationBacklog,
        series: Series,
        lineages: Lineages,
        tell: Callable[[Rows], None],
        enqueue: Callable[[Record, bool], None],
        keep_predecessors: Callable[[Record], None],
        reclaim_path: Callable[[Record], None],
        spare: Callable[[Digest], None],
    ) -> None:
        self.ctx = ctx
        self.backlog = backlog
        self.series = series
        self.tell = tell
        self.enqueue = enqueue
        self.space = True  # the disk has space for local puts
        self.healthy = True  # the last group commit reached the disk
        self.stopping = False
        self.spare = spare  # called for unneeded private copies
        self.keep_predecessors = keep_predecessors  # called before each new record
        self.lineages = lineages
        self.reclaim_path = reclaim_path  # fetches or publishes a version
        self._will_wait: set[int] = set()  # requests that wait for copies once their put is durable
        self._withdrawn: OrderedDict[str, Digest] = OrderedDict()  # by path: the content that has last left it

    # --- puts ---

    def prefetch(self, puts: PutsAhead) -> None:
        """Look up new files while they have no rows to decode. Their commits then keep the cache current."""
        self.ctx.catalog.expect(puts.names, puts.digests, puts.paths, placed=puts.digests, shared=puts.digests)

    def put(self, put: Put) -> None:
        refusal = self._refusal(put)
        if refusal:
            self._refuse(put.request, refusal)
            self._restore_read_only(put)
            return
        if put.request and put.wait_copies:
            self._will_wait.add(put.request)
        if existing := withholding.existing_record(self.ctx, put):
            withholding.report_ignored_link(self.ctx, put)
            self._hold_again(put, existing)
            return
        redirected = withholding.redirected(self.ctx, put)
        withholding.report_undelivered(self.ctx, redirected)
        if refusal := self.ctx.scope_refusal(redirected.name):
            self._refuse(put.request, refusal)
        else:
            self._record(redirected)

    def _restore_read_only(self, put: Put) -> None:
        """Bring back the version whose replica a program on this guest has overwritten. A symlink stays."""
        newest = self.ctx.live(put.name) if withholding.is_read_only(self.ctx, put.name) else None
        if newest is None or put.place is None or put.place.digest == NO_DIGEST:
            return
        rows = Rows(holdings=self._withdrawals(self._overwritten(put.place.path, NO_DIGEST)))
        self.ctx.overwritten.add(newest.key)
        self.ctx.commit(Batch(rows, forget_places=(put.place.path,)), lambda: self.reclaim_path(newest))

    def _record(self, put: Put) -> None:
        """Record a put as a new version of its name, or as another copy of a known one."""
        versions = self.ctx.versions(put.name)
        current = versions[0] if versions else None
        if current is not None and current.hlc >= HLC_MAX:
            why = f"{put.name}: no timestamp can rank above that of {current.origin}'s version; use a new name"
            self._refuse(put.request, Reason(Code.CONFLICT, why))
        elif current is not None and causality.is_rewrite(self.ctx, put, current):
            hlc = self.ctx.clock.stamp(self.ctx.now_ms, above=current.hlc)
            self._put_version(replace(put, meta=(*put.meta, REWRITTEN_MARK)), hlc, versions)
        elif current is not None and self._repeats(put, current) and self._kept_already(put, current):
            self._hold_again(put, current)
        elif current is not None and self._repeats(put, current) and self._may_log_again(current):
            self._log_again(put, current)
        elif same := self._published_before(put, versions) or self._unchanged(put, versions):
            self._hold_again(put, same)
        elif put.place and not put.known and (deleted := self._deleted_replica(put.place, versions)):
            self._hold_again(replace(put, place=replace(put.place, published=True)), deleted)
        elif current is not None and _is_deleted_log(put, current):
            self._leave_alone(put)
        elif not put.known:
            self._put_scanned(put, versions)
        else:
            above = min(max(put.above, current.hlc if current else 0), HLC_MAX - 1)
            self._put_version(put, self.ctx.clock.stamp(self.ctx.now_ms, above=above), versions)

    def _deleted_replica(self, place: Place, versions: list[Record]) -> Record | None:
        """Return the deleted version of which a scan has found a replica, after a crash lost that file's location."""
        for version in versions:
            is_copy = version.digest == place.digest and modified_ns(version) == place.mtime_ns
            is_foreign = version.hlc >= SCANNED_MAX and not self.ctx.is_our_writer(version.origin)
            if is_copy and is_foreign and self.ctx.deleted(version):
                return version
        return None

    def inherit(self, event: Inherit) -> None:
        """Record a part whose bytes the fleet already has. It needs no WAL entry: the record it shares them with stays
        until a snapshot with this part is durable.
        """
        if refusal := self.refuses():
            self._refuse(event.request, refusal)
            return
        source, hlc, meta = event.source, self.ctx.clock.stamp(self.ctx.now_ms), tuple(sorted(event.meta))
        record = marked_for_group(self.ctx, replace(source, name=event.name, hlc=hlc, origin=self.ctx.node, meta=meta))
        rows = Rows((record,))

        def done() -> None:
            self.tell(rows)
            self.enqueue(record, True)
            self.ctx.answer(event.request, NO_REASON, record)

        def failed(error: str) -> None:
            self._refuse(event.request, write_failure(f"{called(event.name)} was not accepted", error))

        self.ctx.commit(Batch(rows), done, failed)

    def _refusal(self, put: Put) -> Reason:
        kind = self.ctx.kind(put.name)
        try:
            check_name(put.name)
            if kind is not None:
                check_publishable(put.name, kind.namespace == "node")
        except InvalidNameError as refused:
            return reason_of(refused)
        if kind is not None and kind.namespace == "node" and not may_use_name(self.ctx, put.name):
            why = f"name {put.name[:80]!r} is not usable: it must carry the node that wrote it"
            return Reason(Code.INVALID_NAME, f"{why}, as in game/{self.ctx.node}/first.db")
        if put.name.startswith(RESERVED_KIND + "/") or kind is None:
            kinds = ", ".join(kind.name for kind in self.ctx.fleet.kinds)
            why = f"{put.name}: there is no such kind; use one of {kinds}, or add it to the hosts file"
            return Reason(Code.UNKNOWN_KIND, why)
        if refusal := self.ctx.scope_refusal(put.name) or self.refuses():
            return refusal
        if not self.space and put.place is None:
            why = "the disk of this node is below min_free_bytes; free some space or put it on another node"
            return Reason(Code.DISK_FULL, why)
        return NO_REASON

    def refuses(self) -> Reason:
        """Return why this node accepts nothing at the moment, or `NO_REASON`."""
        if self.stopping:
            return Reason(Code.AGENT_STOPPING, "this agent is stopping and accepts nothing more; use another node")
        if not self.healthy:
            return Reason(Code.IO_ERROR, "this node cannot write to its disk; see `spore status`, then repair it")
        return NO_REASON

    def _repeats(self, put: Put, current: Record) -> bool:
        """Whether a put has the content of the current version, and asks for no more copies."""
        if current.state is not State.LIVE or current.digest != put.digest:
            return False
        return copies_asked(put.meta) <= self.ctx.min_copies(current)

    def _may_log_again(self, current: Record) -> bool:
        """Whether a version seems durable, and peers would accept it from this node if they have lost it."""
        if self.ctx.scope is not None and current.origin != self.ctx.node:
            return False  # a guest can offer only its own versions
        if self.ctx.expired(current) or self.backlog.has_pending(current.digest):
            return False
        return self.backlog.enough(current)

    def _kept_already(self, put: Put, current: Record) -> bool:
        """Whether a put that repeats the current version needs no WAL entry, because its data is safe here.

        Another node's acceptance is not enough, since it may die before replicating. Nor is our own holding, since its
        file may have just been deleted. A local file or a WAL entry must protect the data.
        """
        stays = _has_file(put) and not self.ctx.excluded
        if stays or self._protected(put):
            return True
        has_file = put.place is not None or self.ctx.is_naming(current)  # the user's, or one that is being written
        return has_file and self.backlog.enough(current)

    def _protected(self, put: Put) -> bool:
        """Whether our store has this data, or our WAL protects it under this same name.

        An entry under another name does not count, because deleting that name deletes its data.
        """
        unreplicated = any(pending.own and pending.record.name == put.name for pending in self.backlog.of(put.digest))
        return unreplicated or bool(self.ctx.places(put.digest)) or self.ctx.logging(put.digest, put.name)

    def _published_before(self, put: Put, versions: list[Record]) -> Record | None:
        """Return the known version that matches a scanned file whose path the manifest does not list.

        We wrote that replica and crashed before the commit. As a user's write, it would rank old data above new.
        """
        if put.live or put.place is None or self.ctx.place(put.place.path) is not None:
            return None
        return next((v for v in versions if v.state is State.LIVE and v.digest == put.digest), None)

    def _unchanged(self, put: Put, versions: list[Record]) -> Record | None:
        """Return the existing version of a watched file that was only touched, so that it does not outrank newer ones.

        Returns None if a node that shares our root has written a newer version, because that one used this same path.
        """
        before = self.ctx.place(put.place.path) if put.place and (put.watched or not put.request) else None
        if before is None or before.digest != put.digest:
            return None
        if not versions or versions[0].state is not State.LIVE or versions[0].digest == put.digest:
            return None
        root_peers = [v for v in versions if v.origin != self.ctx.node and self.ctx.is_our_writer(v.origin)]
        same = (v for v in self.ctx.catalog.sharers(put.digest) if put.name in (v.name, v.conflict_of))
        return next((v for v in same if v.state is State.LIVE and all(m.order <= v.order for m in root_peers)), None)

    def _put_scanned(self, put: Put, versions: list[Record]) -> None:
        """Accept a scanned file of unknown age: as a copy of a version with the same data, else as the oldest version.

        Nothing can rank below a tombstone. If the name was deleted, a file that survives the delete is a new version.
        Any other file is left alone: it may be the deleted data, or a user's file that was never replicated.
        """
        mtime_ns = put.place.mtime_ns if put.place else number_in(put.meta, MODIFIED, 0)
        if self.was_deleted(put.name, mtime_ns):
            self._leave_alone(put)
            return
        if versions and versions[0].state is State.DELETED and not found_files.has_stream(self.ctx, versions[0]):
            if found_files.survives(versions[0], put.digest, mtime_ns):
                self._put_version(put, self.ctx.clock.stamp(self.ctx.now_ms, above=versions[0].hlc), versions)
            else:
                self._leave_alone(put)
            return
        for version in versions:
            if version.state is State.LIVE and version.digest == put.digest:
                self._hold_again(put, version)
                return
        if versions:
            why = f"{put.name}: a scan found a file that matches no known version; it is kept as an older version"
            self.ctx.report("warning", "older_file_found", why)
        hlc = scanned(mtime_ns // 1_000_000_000)
        if put.place is None:  # a database: its next snapshot must continue this one, even in the same second
            found = scanned(self.ctx.now_ms // 1000 - 1)
            # Two machines from one image have the same modification time, and their records need different keys.
            hlc = found if is_per_node_file(self.ctx, put.name) else min(hlc, found)
        if put.place and not versions and self._is_output(put.place):
            hlc = max(hlc, min(put.place.mtime_ns // 1_000_000, self.ctx.now_ms) << COUNTER_BITS)
        while any(version.key == (put.name, hlc, self.ctx.node) for version in versions):
            hlc += 1  # two files with the same modification second are two versions
        self._put_version(put, hlc, versions)

    def was_deleted(self, name: str, mtime_ns: int) -> bool:
        """Whether a file's name was deleted after its last write."""
        return found_files.was_deleted(self.ctx, name, mtime_ns, self.lineages.earlier_run_ms)

    def record_survivor(self, versions: list[Record], corrections: list[Record]) -> bool:
        """Record a name's misplaced changes again, or else an unsent found file that survives a tombstone.

        Returns whether there is such a record.
        """
        newest = versions[0]
        repeated = corrections or causality.recorded_above(causality.unseen_rewrite(self.ctx, versions), newest)
        found = next(filter(self.backlog.is_unsent, found_files.survivors(self.ctx, versions)), None)
        if (repeated or found) and self.ctx.versions(newest.name) != versions:
            return True  # a record of this name is being committed
        if repeated:
            rows = Rows(tuple(repeated))
        elif found is not None:
            hlc = self.ctx.clock.stamp(self.ctx.now_ms, above=newest.hlc)
            rows = Rows((self.lineages.marked(replace(found, hlc=hlc), versions),))
        else:
            return False
        self.ctx.commit_and_tell(rows, self.tell, lambda error: None)  # retention asks again
        return True

    def _is_output(self, place: Place) -> bool:
        """Whether this node has no peers and the file is in a directory that a bucket backs up (its `folder` option).

        Such a file is job output from before the agent started, so it must rank above the versions of earlier runs.
        """
        folders = tuple(f"{each.folder}/" for each in self.ctx.routing.allowed_external_storage if each.folder)
        return place.path.startswith(folders) and self.backlog.is_alone

    def _leave_alone(self, put: Put) -> None:
        """Refuse a file whose name was deleted, and record its path without a digest so that scans skip it."""
        why = Reason(
            Code.DELETED,
            f"{put.name} was deleted after this file was last changed, so the file is kept but not replicated; "
            "to restore the name, `spore put` the file",
        )
        places = (put.place.left_alone(),) if put.place else ()
        replaced = self._replaced(put)
        rows = Rows(holdings=self.retractions_for(places))  # such a file counts as no copy, even with the same bytes

        def done() -> None:
            self._report_replaced(replaced)
            self.tell(rows)
            self._refuse(put.request, why)

        self.ctx.commit(Batch(rows, places), done, lambda error: None)

    def _put_version(self, put: Put, hlc: int, versions: list[Record]) -> None:
        modified = ((MODIFIED, put.place.mtime_ns), IN_ROOT_MARK) if put.place else ()
        history = (*_new_file(put, versions), *causality.seen_by(self.ctx, put, versions, self._last_content(put)))
        meta = causality.fitted(_within_wire_limits(sorted((*put.meta, *self._waited_for(put), *modified, *history))))
        record = Record(put.name, hlc, self.ctx.node, put.digest, put.blake3, put.size, put.mode, meta=meta)
        if not is_composite(put.name):
            record = with_save_time(self.ctx, record)
        record = marked_for_group(self.ctx, self.lineages.marked(record, versions))
        self.keep_predecessors(record)
        places = _places(put)
        replaced = self._replaced(put)
        held = () if self.ctx.states(put.digest) else self._holdings(put)
        conflict_copies = self._conflict_copies(put, record, versions)
        rows = Rows((*conflict_copies, record), held + self._withdrawals(replaced))
        self.ctx.commit(
            Batch(rows, places),
            lambda: self._accepted(put, record, rows, replaced),
            partial(self._not_written, put),
            Entry(record, put.source),
        )

    def _last_content(self, put: Put) -> Digest | None:
        """Return the content that an observed write has replaced. The agent may have withdrawn that file already."""
        if put.place is None or not put.known:
            return None
        before = self.ctx.place(put.place.path)
        withdrawn = self._withdrawn.pop(put.place.path, None)
        return before.digest if before else withdrawn

    def _waited_for(self, put: Put) -> tuple[tuple[str, int], ...]:
        """Return the metadata that stops `keep` from evicting a version's copies, if its put waits for copies."""
        kind = self.ctx.kind(put.name)
        stays = put.wait_copies and kind is not None and kind.newest_kept and not copies_asked(put.meta)
        return ((COPIES_ASKED, put.wait_copies),) if stays else ()

    def _conflict_copies(self, put: Put, record: Record, versions: list[Record]) -> list[Record]:
        """Return the conflict copies that a put creates: other writers' last versions, and any that the put lists."""
        if not (versions or put.apart):
            return []
        ranked = sorted([record, *versions], key=lambda version: version.order, reverse=True)
        restarted = set_all_apart(self.ctx, put.apart)
        kept = [copy.digest for copy in restarted]
        restarted += [c for c in protected_copies.copies_for(self.ctx, record, versions) if c.digest not in kept]
        return lacking(self.ctx, ranked) + [version for version in restarted if not self.ctx.knows_record(version)]

    def _hold_again(self, put: Put, record: Record) -> None:
        """Record that we hold a known version again, or at another path, without creating a new version.

        It commits even an empty batch, because the rows that describe the data may themselves be in flight.
        """
        if put.name in (record.name, record.conflict_of):  # not for the target of a symlink
            self.lineages.note_identical(record)
        places = _places(put)
        held = () if self.ctx.holds(put.digest) else self._holdings(put)
        replaced = self._replaced(put)
        rows = Rows(holdings=held + self._withdrawals(replaced))
        copied = len(places) > 1 and self.ctx.place(places[-1].path) is None  # a new private copy of a user's file
        self.ctx.commit(
            Batch(rows, places),
            lambda: self._held_again(put, record, rows, replaced, copied),
            partial(self._not_written, put),
        )

    def _log_again(self, put: Put, record: Record) -> None:
        """Keep a known version in the WAL until its holders have answered, because their copies may be lost by now."""

        def done() -> None:
            self.enqueue(record, not isinstance(put.source, Referenced))
            self._answer(put, record)

        def failed(error: str) -> None:
            self.ctx.adopted.pop(record.key, None)
            self._not_written(put, error)

        self.lineages.note_identical(record)
        if record.origin != self.ctx.node:
            self.ctx.adopted[record.key] = None
        self.ctx.commit(Batch(places=_places(put)), done, failed, Entry(record, put.source))

    def _holdings(self, put: Put) -> tuple[Holding, ...]:
        if self.ctx.excluded or not _has_file(put):
            return ()
        return (self.ctx.holding(put.digest, True),)

    def _replaced(self, put: Put) -> Place | None:
        """Return the manifest entry of the file that this put overwrote, if it was our only copy of other data."""
        return self._overwritten(put.place.path, put.digest) if put.place else None

    def _overwritten(self, path: str, digest: Digest) -> Place | None:
        before = self.ctx.place(path)
        if before is None or before.digest == digest:
            return None
        return None if any(place.path != before.path for place in self.ctx.places(before.digest)) else before

    def retractions_for(self, places: Iterable[Place]) -> tuple[Holding, ...]:
        """Retract the copies that these files have overwritten. A crash can lose a put's commit and keep its entry."""
        replaced = (self._overwritten(place.path, place.digest) for place in places)
        return tuple(holding for each in replaced for holding in self._withdrawals(each))

    def _withdrawals(self, replaced: Place | None) -> tuple[Holding, ...]:
        """Retract this node's statement that it stores the overwritten data, if it made one."""
        return (self.ctx.holding(replaced.digest, False),) if replaced and self.ctx.is_listed(replaced.digest) else ()

    def _accepted(self, put: Put, record: Record, rows: Rows, replaced: Place | None) -> None:
        self._report_replaced(replaced)
        self._report_conflict_copies(rows)
        self.tell(rows)
        self.enqueue(record, not isinstance(put.source, Referenced))
        self._answer(put, record)
        self._follow_publishers(record)
        for copy in filter(protected_copies.until_ms, rows.records):
            self._on_protected(copy)

    def _on_protected(self, copy: Record) -> None:
        """Log a new protected copy, and delete those that it displaces."""
        self.ctx.report("warning", "snapshot_protected", protected_copies.describe(copy))
        for displaced in protected_copies.surplus(self.ctx, copy.conflict_of):
            self.delete(0, displaced)

    def _held_again(self, put: Put, record: Record, rows: Rows, replaced: Place | None, copied: bool) -> None:
        if copied and self.backlog.enough(record):
            self.spare(put.digest)
        self._report_replaced(replaced)
        self.tell(rows)
        self._answer(put, record)
        self._follow_publishers(record)

    def _follow_publishers(self, kept: Record) -> None:
        """Bring the publishers' version back to its path, now that a record keeps the file that replaced it."""
        if withholding.may_publish(self.ctx, self.ctx.kind(kept.name)):
            return
        if newest := self.ctx.current(kept.conflict_of or kept.name):
            self.reclaim_path(newest)

    def _answer(self, put: Put, record: Record) -> None:
        if not put.request:
            return
        if put.wait_copies:
            if put.request in self._will_wait:
                self._will_wait.remove(put.request)
                self.backlog.wait(Wait(put.request, record, put.wait_copies, put.wait_domains, put.deadline_ms))
        else:
            pending = self.backlog.open.get(record.key)
            receipts = self.backlog.counting(pending.receipts) if pending else self.backlog.receipts(record)
            self.ctx.answer(put.request, NO_REASON, record, copies=len(receipts))

    def cancel(self, request: int) -> None:
        """Cancel a request's wait for copies, whether or not its put is committed yet."""
        self._will_wait.discard(request)
        self.backlog.cancel(request)

    def _refuse(self, request: int, why: Reason) -> None:
        self._will_wait.discard(request)
        if request:
            self.ctx.answer(request, why)
        else:
            self.ctx.report("error", "not_accepted", why)

    def _not_written(self, put: Put, error: str) -> None:
        self._refuse(put.request, write_failure(f"{put.name} was not accepted", error))

    def await_copies(self, event: Await) -> None:
        record = self.own_pending(event.name) or self.ctx.current(event.name)
        if record is None or record.state is not State.LIVE:
            self._refuse(event.request, _not_found(event.name))
            return
        self.backlog.wait(Wait(event.request, record, event.copies, event.domains, event.deadline_ms))

    def own_pending(self, name: str) -> Record | None:
        """Return this node's not yet durable version of a name, even if a peer has written a newer one."""
        versions = [*self.ctx.versions(name), *withholding.own_copies(self.ctx, name)]
        backlog = (self.backlog.open.get(version.key) for version in versions)
        return next((pending.record for pending in backlog if pending is not None and pending.own), None)

    # --- deletes and control records ---

    def remove(self, event: Remove) -> None:
        """Delete a name or one version explicitly. A missing file alone never deletes copies on other nodes."""
        current = self.ctx.live(event.name)
        if current is None or current.kind == RESERVED_KIND:
            self._refuse(event.request, _not_found(event.name))
            return
        if event.before_ms and not is_written_by(current, event.before_ms):
            self._refuse(event.request, Reason(Code.CONFLICT, f"{event.name} was not deleted: it has a newer version"))
            return
        if event.before_ms and self.series.outlives_expiry(current):
            why = "is the newest checkpoint of its series; to delete it, run `spore rm` without --expire"
            self._refuse(event.request, Reason(Code.CONFLICT, f"{called(event.name)} {why}"))
            return
        if event.superseded:
            self.delete(event.request, current, SPACE_MARK, STREAMED_MARK)
            return
        if not self._may_delete(current):
            why = f"{event.name} may be removed by a persistent host or by {current.origin}; run this command there"
            self._refuse(event.request, Reason(Code.PERMISSION_DENIED, why))
            return
        if current.hlc >= HLC_MAX:
            why = f"cannot delete {event.name}: no timestamp can rank above that of {current.origin}'s version"
            self._refuse(event.request, Reason(Code.CONFLICT, why))
            return
        if event.version:
            self._remove_version(event)
            return
        cutoff = ((DELETED_BEFORE, event.before_ms),) if event.before_ms else ()
        self.delete(event.request, current, *cutoff)

    def delete(self, request: int, current: Record, *marks: tuple[str, int]) -> None:
        """Commit a tombstone for the newest version of a name. `marks` are extra metadata for the tombstone."""
        hlc = self.ctx.clock.stamp(self.ctx.now_ms, above=current.hlc)
        meant: tuple[tuple[str, str | int], ...] = (
            (DELETED_BYTES, current.digest.hex()),
            (DELETED_ORIGIN, current.origin),
            (DELETED_STAMP, current.hlc),
        )
        # A stream replaces only the versions that it descends from, so a predecessor's stays until it has its copy.
        newest = states_of(self.ctx, current.name)[0] if STREAMED_MARK in marks else current
        chain = current if descends(newest, current) else newest
        meta = tuple(sorted([*lineage_fields(chain), *meant, *causality.inherited_by_tombstone(current, hlc), *marks]))
        tombstone = Record(current.name, hlc, self.ctx.node, NO_DIGEST, NO_DIGEST, 0, state=State.DELETED, meta=meta)
        conflict_copies = lacking(self.ctx, self.ctx.versions(current.name))  # other writers' versions are spared
        self._commit_bare(request, tombstone, conflict_copies)

    def _remove_version(self, event: Remove) -> None:
        """Delete one version by giving the remaining ones newer records that name it as removed."""
        versions = self.ctx.versions(event.name)
        there = standing(versions)
        others = [version for version in there if version.digest != event.version]
        if not others or len(others) == len(there):
            why = "has no such version any more" if others else "has no other version; `spore rm` alone deletes it"
            self._refuse(event.request, Reason(Code.NOT_FOUND if others else Code.CONFLICT, f"{event.name} {why}"))
            return
        removed = next(version for version in there if version.digest == event.version)
        for link in filter(self._may_delete, links.links_to(self.ctx, removed)):  # first, so that a crash misses none
            earlier = [version for version in standing_of(self.ctx, link.name) if version.digest != event.version]
            self._record_again(0, [links.following(link, others[0]), *earlier], event.version)
        self._record_again(event.request, others, event.version)

    def _record_again(self, request: int, survivors: list[Record], removed: Digest) -> None:
        name = survivors[0].name
        # No origin issues such a timestamp for this name, unless it accepts thousands of versions in this millisecond.
        above = self.ctx.clock.stamp(self.ctx.now_ms, above=self.ctx.versions(name)[0].hlc) | AGAIN
        kind = self.ctx.kind(name)
        *older, newest = recorded_again(survivors, removed, above, kind.versions if kind else 1)
        self._commit_bare(request, newest, older)

    def _may_delete(self, record: Record) -> bool:
        kind = self.ctx.kind(record.name)
        own = kind is not None and kind.namespace == "node" and self.ctx.fleet.owns(self.ctx.node, record.name)
        return own or not self.ctx.host.ephemeral

    def declare(self, event: Declare) -> None:
        """Commit a control record, such as a revocation. A guest's records about itself stay local."""
        about_us = self.ctx.node in event.name.split("/")[2:3]
        if event.request and not about_us and (refusal := self.ctx.scope_refusal(event.name)):
            self._refuse(event.request, refusal)
            return
        current = self.ctx.current(event.name)
        if not event.hlc:
            hlc = self.ctx.clock.stamp(self.ctx.now_ms, above=current.hlc if current else 0)
        elif current is not None and current.origin == self.ctx.node:
            hlc = max(event.hlc, current.hlc + 1)  # another write of ours may have begun since the caller looked
        else:
            hlc = event.hlc
        record = Record(event.name, hlc, self.ctx.node, NO_DIGEST, NO_DIGEST, 0, meta=tuple(sorted(event.meta)))
        self._commit_bare(event.request, record)

    def _commit_bare(self, request: int, record: Record, before: Iterable[Record] = ()) -> None:
        rows = Rows((*before, record))

        def done() -> None:
            self.tell(rows)
            if record.digest != NO_DIGEST and self.ctx.holds(record.digest):
                self.enqueue(record, True)  # the offers make the holders publish the data at its path
            if request:
                self.ctx.answer(request, NO_REASON, record, durable=True)

        self.ctx.commit(Batch(rows), done, lambda error: self._refuse(request, write_failure("commit failed", error)))

    # --- losses ---

    def withdrawn(self, event: Withdrawn) -> None:
        """Handle a deleted, changed or corrupt file: stop advertising its data unless we have another copy."""
        place = event.place
        if event.aside is not None and event.aside.path == place.path and self.ctx.place(place.path) != place:
            return  # other data was ingested at this path while it was being read
        if not place.private:
            self._withdrawn[place.path] = place.digest
        forget_oldest(self._withdrawn, WITHDRAWN_MAX)
        aside = (event.aside,) if event.aside is not None else ()
        others = [*(p for p in self.ctx.places(place.digest) if p.path != place.path), *aside]
        held = self.ctx.is_listed(place.digest)
        rows = Rows(holdings=() if others or not held else (self.ctx.holding(place.digest, False),))
        known = self.ctx.place(place.path)
        forget = (place.path,) if known is not None and known.digest == place.digest else ()
        if not (rows or forget or aside):
            return

        def done() -> None:
            self.tell(rows)
            for pending in self.backlog.of(place.digest) if not (event.damaged or place.private) else ():
                pending.removed = place
            if not others:
                self._report_loss(place.digest, event.why, event.is_live)

        self.ctx.commit(Batch(rows, aside, forget_places=forget), done)

    def restored(self, record: Record) -> None:
        """Report a pending version from the WAL as lost if its file changed just before the node stopped."""
        if not self.ctx.holds(record.digest) and not self.ctx.places(record.digest):
            self._report_loss(record.digest, "its file was removed or changed")

    def on_retractions(self, holdings: Iterable[Holding]) -> None:
        """Stop offering a version whose file the user removed or changed, once its last remote copy is gone too."""
        retracted = [holding.digest for holding in holdings if holding.node != self.ctx.node]
        for digest in retracted:
            if any(map(_depends_on_users_file, self.backlog.of(digest))) and not self.backlog.has_source(digest):
                self._report_loss(digest, "its file was removed or changed, and its only other copy is gone")

    def _report_replaced(self, replaced: Place | None) -> None:
        if replaced is not None:
            self._report_loss(replaced.digest, f"{replaced.path} was changed")

    def _report_conflict_copies(self, rows: Rows) -> None:
        for record in rows.records:
            if record.conflict_of and record.origin != self.ctx.node:
                self.ctx.report("info", "set_apart", describe_conflict_copy(record))

    def _report_loss(self, digest: Digest, why: str, is_live: bool = False) -> None:
        """Drop, and log as lost, the unreplicated versions whose only copy was a user's file that changed or vanished.

        A version in the WAL or in a private file stays pending, because no user modifies those and a read error may be
        temporary. A version that is backed up or was already sent is not reported as lost.
        """
        for pending in self.backlog.of(digest):
            rests = pending.removed is not None and self.backlog.is_backed_up(pending.record)
            if pending.own and not pending.receipts and (rests or not pending.kept):
                said = f"{pending.record.name} ({digest.hex()[:12]}) was lost before it was sent: {why}"
                if not (self.backlog.is_backed_up(pending.record) or self.backlog.was_sent(pending.record)):
                    if is_live:
                        self.ctx.report("info", "lost", f"{said}; its newer state is replicated instead")
                    else:
                        self.ctx.report("error", "lost", said)
                self.backlog.release(pending.record)


def _depends_on_users_file(pending: PendingReplication) -> bool:
    """Whether a user has removed a version's file, or may have overwritten a file of which spore kept no copy."""
    if pending.removed is not None:
        return True
    return pending.own and not pending.kept and not is_composite(pending.record.name)


def write_failure(what: str, error: str) -> Reason:
    """Return the reason for a request that failed because its commit did."""
    return Reason(code_in(error, Code.IO_ERROR), f"{what}: {error}")


def _not_found(name: str) -> Reason:
    return Reason(Code.NOT_FOUND, f"there is no artifact {name}; `spore ls` shows what there is")


def _has_file(put: Put) -> bool:
    """Whether a put's data is in a file of ours. A symlink does not count."""
    return any(place.digest == put.digest for place in _places(put))


def _new_file(put: Put, versions: list[Record]) -> tuple[tuple[str, int], ...]:
    """Return the metadata by which `temporary_names` recognizes the renamed file of a new name after a restart."""
    if put.place is None or put.place.digest != put.digest or not put.name.endswith(f"/{put.place.path}"):
        return ()  # for example a symlink or a directory
    has_history = any(version.size or NEW_FILE not in dict(version.meta) for version in standing(versions))
    return () if has_history or not put.known else ((NEW_FILE, identity_of(put.place)),)


def _within_wire_limits(meta: Iterable[tuple[str, str | int]]) -> tuple[tuple[str, str | int], ...]:
    """Clamp the numbers, such as a time after 2262. A peer would close the session on each offer of such a record."""
    clamped: list[tuple[str, str | int]] = []
    for key, value in meta:
        if isinstance(value, int):
            clamped.append((key, max(-NUMBER_MAX, min(value, NUMBER_MAX))))
        else:
            clamped.append((key, value))
    return tuple(clamped)


def _places(put: Put) -> tuple[Place, ...]:
    """Return a put's files: the user's file, and our private copy or hard link."""
    private = (put.source.place,) if not isinstance(put.source, Inline) and put.source.place.private else ()
    return ((put.place,) if put.place else ()) + private


def _is_deleted_log(put: Put, current: Record) -> bool:
    """Whether a periodic copy of an open log only repeats what a user has deleted since the log's last change."""
    if put.place is None or OPEN_MARK not in put.meta or current.state is not State.DELETED or current.has_replacement:
        return False
    return current.deletes(put.digest) and put.place.mtime_ns // 1_000_000 < stamp_ms(current.hlc)
