"""The sweep reads the records, page by page, and reconciles what events missed or time has changed.

It checks whether each record is pending, wanted here, under-replicated, surplus here, or beyond retention. It runs at
startup, every `auto_sync_interval_seconds`, after a large burst of records, and when a node has left or has been down
for the repair grace period. It skips `settled_pages`, so its work follows the changes. If very many records need
attention, it runs less often, so that it uses at most a tenth of the time.

In a long stretch of unread records, as after a start, one old record stands for those that are like it. If any record
on such a page needs attention, the sweep reads the whole page.
"""

from heapq import heappop, heappush
from math import inf

from protocol.clock import COUNTER_BITS
from protocol.context import Context
from protocol.effects import Scan
from protocol.events import Scanned
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import REPAIR_GRACE_MS, Membership
from protocol.holds import hold_of
from protocol.maintenance.settled_pages import SettledPages
from protocol.names import is_composite
from protocol.replication.pending import ReplicationBacklog
from protocol.replication.repair import Repair
from protocol.retention.files.temporary_names import NEW_MS
from protocol.retention.space.eviction import Eviction
from protocol.retention.versions.aged_originals import age_limit_ms
from protocol.retention.versions.rules import Retention
from protocol.transfers.inbound import Inbound
from protocol.transfers.outbound import SMALL_BYTES
from protocol.transfers.release import Releases
from protocol.transfers.relocation import Relocation
from protocol.values import Digest, Holding, NodeId, Record, State

PAGE = 500  # records per event: 10 ms of work if none needs attention
SETTLED_PAGE = 50  # records that are skipped together; one new run changes a page under each of five prefixes
PAGE_IN_DISORDER = 25  # under-replicated records cost ten times as much; on an isolated node, all are
LONG_STRETCH = 2_000  # records; more than the settled pages that get their turn, which are always read whole
FIRST_MS = 15_000  # after boot, so that peers have connected and their pushes have arrived
SHARE = 5  # wait this many times a sweep's duration; a sweep idles half the time, so it costs a tenth
BURST_MS_MAX = 30_000  # the regular sweep waits this long for a burst to end, during which it would find nothing
BURST_RECORDS, BURST_GAP_MS = 100, 3_000  # new records per tick that count as a burst; its longest gap
UNREAD_MAX = 2_000  # new records; with more, the sweep starts when their burst ends, so that its work does not pile up
HURRIES_MAX = 1_000  # extra sweeps scheduled; the regular sweep covers the rest
START = ("", 0, "")


class Sweep:
    """Scans all records periodically, and passes each to retention, eviction, repair and fetching."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        retention: Retention,
        inbound: Inbound,
        repair: Repair,
        eviction: Eviction,
        releases: Releases,
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.retention = retention
        self.inbound = inbound
        self.repair = repair
        self.eviction = eviction
        self.releases = releases
        self.relocation = Relocation(inbound)
        self.series = inbound.policy.series
        self.settled = SettledPages(ctx, members)
        self._after = START  # the key before the page that is being read
        self._unsettled: set[str] = set()  # the names in that page that the next sweep must read again
        self._stretch = 0  # records read since the last skip
        self._whole_until = START  # no record up to this key may be omitted
        self._running = 0  # the operation number of the running sweep, 0 when none runs
        self._op = 0
        self._began_ms = 0
        self._due_ms = 0
        self._rested_ms = 0  # when the pause that SHARE requires ends
        self._unread = 0  # new records since the last sweep began
        self._hurried: list[int] = []  # a heap of the times at which an extra sweep is due
        self._catching_up = False
        self._new_records = 0  # since the last tick
        self._calm_ms = 0  # when the last burst counts as over
        self._before = ""  # the name of the previous record
        self._page = PAGE
        self._pushing: set[NodeId] = set()  # peers that are pushing batches of small artifacts to us

    def boot(self) -> None:
        self._due_ms = self.ctx.now_ms + FIRST_MS
        self._rested_ms = self._due_ms
        self.series.boot()

    def hurry(self, at_ms: int) -> None:
        """Schedule an extra sweep. If one is running at that time, another follows it."""
        if len(self._hurried) < HURRIES_MAX:
            heappush(self._hurried, at_ms)

    def read_all(self) -> None:
        """Schedule an extra sweep that skips no page."""
        self.settled.forget()
        self.hurry(self.ctx.now_ms)

    def on_lost(self, node: NodeId) -> None:
        """Schedule a sweep for a node that went down: at once if it will not return, else after the grace period."""
        left_ms = max(0, REPAIR_GRACE_MS - self.members.gone_ms(node))
        self.hurry(self.ctx.now_ms + left_ms)

    def tick(self, catching_up: bool) -> None:
        """Start a scan of all records if one is due.

        While the manifest is `catching_up` with peers, only extra scans run, and another follows once it has caught up.
        """
        self.relocation.tick()
        if self._catching_up and not catching_up:
            self.hurry(self.ctx.now_ms)
        self._catching_up = catching_up
        if not self._running and self.eviction.needs_sweep():
            self.read_all()
        if self._new_records >= BURST_RECORDS or len(self.backlog.open) + len(self.inbound.arriving) >= PAGE:
            self._calm_ms = self.ctx.now_ms + BURST_GAP_MS
        self._new_records = 0
        earliest_ms = self._rested_ms if self._unread > UNREAD_MAX else self._due_ms
        regular_ms = min(max(earliest_ms, self._calm_ms), self._due_ms + BURST_MS_MAX)
        due_ms = self._hurried[:1] if catching_up else [regular_ms, *self._hurried[:1]]
        if self._running or not due_ms or self.ctx.now_ms < min(due_ms):
            return
        while self._hurried and self._hurried[0] <= self.ctx.now_ms:
            heappop(self._hurried)
        self.settled.begin()
        self._op += 1
        self._running = self._op
        self._began_ms = self.ctx.now_ms
        self._unread = 0
        self.eviction.begin()
        self.series.begin()
        self.backlog.recount(at_once=False)  # no event marks the end of a down node's grace period
        self._stretch = 0
        self._whole_until = START
        self._read_after(START)

    def _read_after(self, key: tuple[str, int, str]) -> None:
        self._after = self.settled.skip(key)
        self._before = self._after[0]
        limit = self._page
        if self._after != key:
            self._stretch = 0
            limit = min(limit, 2 * SETTLED_PAGE)  # most gaps are short
        needs_space = self.eviction.excess_bytes or self.eviction.is_short()
        may_omit = self._stretch >= LONG_STRETCH and key >= self._whole_until and limit == PAGE and not needs_space
        alike_before = (self.ctx.now_ms - NEW_MS) << COUNTER_BITS if may_omit else 0
        self.ctx.emit(Scan(self._op, self._after, limit, unhurried=True, alike_before=alike_before))

    def on_records(self, count: int) -> None:
        """Count newly committed records, to detect a burst."""
        self._new_records += count
        self._unread += count

    def on_scanned(self, event: Scanned) -> None:
        if event.op != self._running:
            return
        self._pushing = self.inbound.pushing()
        self._unsettled = set()
        self.ctx.catalog.expect([], placed=[record.digest for record, _ in event.page])
        disorder = [(record, holdings) for record, holdings in event.page if not self._reconcile(record, holdings)]
        self.ctx.catalog.expect([r.name for r, _ in disorder], [r.digest for r, _ in disorder])
        for record, holdings in disorder:
            self._examine(record, holdings)
        self.repair.pump()
        self._page = PAGE_IN_DISORDER if len(disorder) > PAGE_IN_DISORDER // 2 else PAGE
        self._stretch += len(event.page)
        lost = {record.digest for record, _ in disorder if self._is_lost(record)}
        self._unsettled |= {record.name for record, _ in disorder if record.digest not in lost}
        if event.omitted and (
            self._unsettled or not all(r.digest in lost or self._is_typical(r) for r, _ in event.page)
        ):
            self._whole_until = event.page[-1][0].key
            self._read_after(self._after)
            return
        if not event.last and event.page:
            self._settle(event, lost)
            self._read_after(event.page[-1][0].key)
            return
        self._running = 0
        if not self._catching_up and self.series.end():  # while catching up, newer checkpoints may still arrive
            self.hurry(self.ctx.now_ms)
        took_ms = self.ctx.now_ms - self._began_ms
        interval_ms = int(self.ctx.routing.auto_sync_interval_seconds * 1000)
        self._rested_ms = self.ctx.now_ms + SHARE * took_ms
        self._due_ms = max(self.ctx.now_ms + interval_ms, self._rested_ms)

    def _settle(self, event: Scanned, lost: set[Digest]) -> None:
        """Let later sweeps skip the parts of a page in which nothing remains to be done."""
        step = len(event.page) if event.omitted else SETTLED_PAGE
        for first in range(0, len(event.page), step):
            entries = event.page[first : first + step]
            if not self.eviction.excess_bytes and self._unsettled.isdisjoint(record.name for record, _ in entries):
                self.settled.add(self._after, entries, lost, event.omitted)
            self._after = entries[-1][0].key

    def _is_typical(self, record: Record) -> bool:
        """Whether a record is settled for reasons that do not depend on its name, such as a clean-up or a series."""
        kind = self.ctx.kind(record.name)
        if kind is None or record.state is not State.LIVE or is_composite(record.name):
            return True
        has_own_rule = kind.newest or kind.newest_kept or age_limit_ms(self.ctx, record) < inf
        if has_own_rule or self.inbound.policy.declarations.is_declared(record.name):
            return False
        return not self.inbound.policy.was_cleaned_up(record)

    def _is_lost(self, record: Record) -> bool:
        """Whether no node can supply a version, as when a rental has vanished with its last game."""
        return not (self.repair.working_copies(record) or self.ctx.places(record.digest))

    def _reconcile(self, record: Record, holdings: tuple[Holding, ...]) -> bool:
        """Pass a record to retention, series tracking and eviction. Returns False if it may need repair or a fetch."""
        is_due = self.ctx.expired(record) or self.retention.retirements.covers(record)
        if is_due or record.name == self._before or record.state is not State.LIVE or record.conflict_of:
            self.retention.committed(record)  # the name may have a version to drop, or a conflict copy without a path
        if self.ctx.host.nfs_group and record.state is State.DELETED and len(self.ctx.versions(record.name)) > 1:
            self.retention.review_paths(record.name)  # retention reviews only a tombstone that is alone
        self._before = record.name
        hold = hold_of(record)  # `held_copies` retries in each sweep
        if (is_due and record.state is State.LIVE) or (hold is not None and hold.label and not hold.released):
            self._unsettled.add(record.name)
        if record.kind == RESERVED_KIND:
            self._fetch_declared(record)
        if record.state is not State.LIVE or record.kind == RESERVED_KIND:
            return True
        self.series.read(record, holdings)
        is_misplaced = self.relocation.on_swept(record)
        self.eviction.consider(record, holdings)
        has_aged_file = self.eviction.originals.on_swept(record)
        may_be_surplus = self.releases.on_swept(record) or has_aged_file or self.eviction.may_want(record.digest)
        if is_misplaced or may_be_surplus or self.series.tracks(record) or self._awaits_takeover(holdings):
            self._unsettled.add(record.name)
        return self._in_order(record, holdings)

    def _fetch_declared(self, record: Record) -> None:
        """Fetch the artifact of a pin or a broadcast, because a scan may omit its record."""
        name = self.inbound.policy.declarations.name_in(record)
        declared = self.ctx.current(name) if name else None
        if declared and self.inbound.policy.wants(declared) and not self.ctx.holds(declared.digest):
            self.inbound.consider(declared)
            self._unsettled.add(record.name)

    def _awaits_takeover(self, holdings: tuple[Holding, ...]) -> bool:
        """Whether only absent nodes have announced the copy in our store."""
        nodes = [holding.node for holding in holdings if holding.store == self.ctx.store]
        return bool(nodes) and not any(map(self.members.is_alive, nodes))

    def _in_order(self, record: Record, holdings: tuple[Holding, ...]) -> bool:
        """Whether a scanned record needs no action: it is durable, and is stored here if policy wants that.

        A record that is being sent from or to this node also needs none, because its sender tracks it.
        """
        here = self.ctx.has_copy_among(holdings)
        if self.inbound.policy.reclaims_path(record) or (here and self._may_lack_file(record)):
            return False
        if record.key in self.backlog.open:
            self._unsettled.add(record.name)
            is_stored = here and record.origin == self.ctx.node
            return is_stored and not self.inbound.publications.is_behind_older_file(record)
        if record.size <= SMALL_BYTES and record.origin in self._pushing:
            if not self._has_copies(record, holdings, here):
                self._unsettled.add(record.name)
            return True
        return self._has_copies(record, holdings, here)

    def _may_lack_file(self, record: Record) -> bool:
        """Whether the previous run may have ended after it stored a wanted version's content under another name."""
        if self._op > 1 or record.origin == self.ctx.node or is_composite(record.name):
            return False
        if self.relocation.is_only_at_path(record):
            return False
        policy = self.inbound.policy
        path = policy.wished_path(record) if policy.wants(record) and not policy.refusal(record) else None
        return path is not None and self.ctx.place(path) is None

    def _has_copies(self, record: Record, holdings: tuple[Holding, ...], here: bool) -> bool:
        policy = self.inbound.policy
        if not self.backlog.durable_by(record, holdings, self.series.copies_needed(record)):
            return False
        return here or not (policy.wants(record) or policy.must_outlast_holders(record, holdings))

    def _is_adopted_without_copy(self, record: Record) -> bool:
        """Whether a version rescued from another node's disk is only in our WAL, because writing its file failed."""
        waiting = record.key in self.ctx.adopted and record.key in self.backlog.open and record.origin != self.ctx.node
        if not waiting or self.ctx.excluded:
            return False
        return not self.ctx.holds(record.digest) and not self.inbound.publications.is_due(record)

    def _examine(self, record: Record, holdings: tuple[Holding, ...]) -> None:
        """Announce, publish, fetch or repair one committed record, as needed."""
        if self.retention.has_dropped(record) or self.retention.beyond(record):
            return
        if not self.ctx.holds(record.digest):
            self.inbound.publications.announce_if_intact(record.digest)
        if self._is_adopted_without_copy(record) or self.inbound.publications.is_behind_older_file(record):
            self.inbound.publications.publish_later(record)
        if record.key in self.backlog.open or self.inbound.policy.enough(record) or not self.repair.is_ours(record):
            self.inbound.consider(record)
        else:
            self.repair.add(record, holdings)
