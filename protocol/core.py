"""The state machine of one node. `NodeCore.handle(event, now_ms)` is the only call that changes it.

This module routes each event and message to a component. The components share a `Context`, and call each other only
through the references that their constructors get here. Where two components need each other, the earlier one gets a
lambda or a method of `NodeCore`, which finds the later one when it is called.
"""

# ruff: noqa: PLW0108 - those lambdas cannot be inlined

from collections.abc import Callable, Collection, Sequence
from functools import partial
from random import Random
from typing import Any, get_args

from protocol import events as e
from protocol import messages as m
from protocol.catalog import Catalog
from protocol.catalog_cache import CatalogCache
from protocol.clock import stamp_ms
from protocol.composites import count_artifacts
from protocol.context import Context
from protocol.effects import DocumentChanged, Effects, Entry, Hangup, Inline, Referenced, SetTimer
from protocol.fleet import RESERVED_KIND, Fleet
from protocol.gossip import capabilities
from protocol.gossip.anti_entropy import AntiEntropy
from protocol.gossip.batching import FORWARD
from protocol.gossip.documents import folder_of
from protocol.gossip.members import WAKE, Membership
from protocol.gossip.own_row import ADVERTISE_DELAY_MS
from protocol.gossip.read_barrier import BARRIER, ReadBarrier
from protocol.gossip.removed_nodes import RemovedNodes
from protocol.gossip.rumors import Rumors
from protocol.gossip.snapshot_sync import MANY_ROWS
from protocol.guests.custody import Custody
from protocol.guests.gateway import Gateway
from protocol.guests.link import GuestLink
from protocol.maintenance import held_copies
from protocol.maintenance.former_stores import in_former_stores, withdraw_former
from protocol.maintenance.linked_versions import LinkedVersions
from protocol.maintenance.own_parts import OwnParts
from protocol.maintenance.replica_paths import ReplicaPaths
from protocol.maintenance.snapshot_apply import SnapshotApplier
from protocol.maintenance.sweep import Sweep
from protocol.maintenance.window_upkeep import WindowUpkeep
from protocol.replication import cleanups
from protocol.replication.acceptance import Acceptance
from protocol.replication.control_records import ControlRecords, pin_name
from protocol.replication.copy_questions import answer_after_commit
from protocol.replication.inheritance import resume_found_parts, suspend_lost_parts
from protocol.replication.pending import PendingReplication, ReplicationBacklog
from protocol.replication.policy import Policy
from protocol.replication.repair import Repair
from protocol.retention.files.deleted_replicas import DeletedReplicas
from protocol.retention.files.originals import Originals
from protocol.retention.files.propagation import Propagation
from protocol.retention.files.temporary_names import TemporaryNames
from protocol.retention.forgetting import Forgetting
from protocol.retention.predecessors import Predecessors
from protocol.retention.space.eviction import Eviction
from protocol.retention.space.held_saves import HeldSaves
from protocol.retention.space.rotation import Rotation
from protocol.retention.versions.deletion import Deletions
from protocol.retention.versions.removals import standing
from protocol.retention.versions.rules import Retention
from protocol.runs import input_holds
from protocol.scope import GuestScope
from protocol.shared_roots.peers import SharedRootPeers
from protocol.shutdown.audits import AUDIT, Audits
from protocol.shutdown.drain import NodeDrain
from protocol.shutdown.evacuation import Evacuation
from protocol.shutdown.first_copies import PLAN
from protocol.shutdown.sequence import Shutdown
from protocol.streams.upload_order import parts_in_turn, turns
from protocol.streams.view import StreamView
from protocol.swim.claims import Message as SwimMessage
from protocol.swim.view import NOTHING, Base
from protocol.transfers.adoption import Adoption
from protocol.transfers.inbound import Inbound
from protocol.transfers.interest import RowInterest
from protocol.transfers.outbound import Outbound
from protocol.transfers.publication import Publications
from protocol.transfers.release import Releases
from protocol.transfers.swarms import TIMER
from protocol.transfers.sync_requests import SyncRequests
from protocol.values import Batch, Holding, NodeId, Record, Rows, StoreId, digests_of, size_of_all
from protocol.walks import Walks

TICK_MS = 1_000  # between checks of timeouts, dials, retention and retries
HEAL_MS = 5_000  # after a failed commit, an empty one probes the disk this often
TRANSFERS_PER_BOOT = 1 << 32  # a late answer to an earlier run must never match a new transfer's number
PUMP_AT_ONCE_MAX = 1_000  # with more wanted artifacts than this, a new holding leaves fetching to the tick


class NodeCore:
    """One node's state machine. It holds only transient state; the rest is in the manifest and the WAL."""

    def __init__(
        self,
        node: NodeId,
        store: StoreId,
        fleet: Fleet,
        catalog: Catalog,
        random: Random,
        boot: int,
        base: Base = NOTHING,
        many_rows: int = MANY_ROWS,
        scope: GuestScope | None = None,
    ) -> None:
        """`base` lists the nodes believed alive at the start; a simulation shares one among thousands of nodes.

        A node that lacks at least `many_rows` manifest rows copies a peer's tables in bulk. A guest has a `scope`.
        """
        cache = CatalogCache(catalog, current_nodes=lambda: {node, *self.members.current()})
        self.ctx = ctx = Context(node, store, fleet, cache, lambda: self.members, scope)
        self.boot = boot
        self.members: Membership = Membership(ctx, random, boot, base)
        self.backlog = ReplicationBacklog(ctx, self.members, self._on_settled)
        self.walks = Walks(ctx)
        self.link = GuestLink(ctx, self.members, random, self.walks, scope) if scope else None
        self.anti_entropy = self.link or AntiEntropy(ctx, self.members, random, many_rows)
        self.declarations = ControlRecords(ctx)
        self.policy = Policy(ctx, self.members, self.backlog, self.declarations)
        self.streams = StreamView(self.policy, self.anti_entropy)
        self.deletions = Deletions(
            ctx,
            self.backlog,
            self._tell,
            on_dropped=self._on_dropped,
            on_unclaimed=lambda place, version: self.replica_paths.remove(place, version),
        )
        self._build_transfers(random)
        interest = RowInterest(self.inbound)
        self.rumors = Rumors(ctx, self.members, self.anti_entropy, self._on_rows_committed, self._is_obsolete, interest)
        self.read_barrier = ReadBarrier(self.rumors)
        self._build_versions()
        self.shutdown = Shutdown(ctx, self.members, self.backlog, self.evacuation, self._stop_accepting)
        self.sync_requests = SyncRequests(ctx, self.members, self.backlog, self.outbound, self.inbound)
        self.removed_nodes = RemovedNodes(ctx, self.members)
        self.drain = NodeDrain(ctx, self.members, self.backlog, self._stop_accepting, self._enqueue)
        self.repair = Repair(ctx, self.members, self.backlog, self.policy, self._can_send, self._enqueue)
        self.root_peers = SharedRootPeers(ctx, self.members, self.publications, random)
        self._build_maintenance()
        self.audits = Audits(self.policy, self.retention, self.outbound, self.inbound)
        self.snapshot_applier = SnapshotApplier(ctx, self.rumors, self.inbound)
        self._build_gateway()
        self._unrestored: list[Entry] = []  # at most what the WAL holds
        self._heal_due_ms = 0
        self._healing = False
        self._handlers = self._handler_of_each_event()
        self._readers = self._reader_of_each_message()
        self._timers = self._handler_of_each_timer()

    def _build_transfers(self, random: Random) -> None:
        ctx = self.ctx
        last_transfer = self.boot * TRANSFERS_PER_BOOT
        self.outbound = Outbound(ctx, self.members, self.backlog, partial(parts_in_turn, self.streams), last_transfer)
        self.publications = Publications(
            ctx,
            self.policy,
            self.deletions,
            self._tell,
            finish=lambda incoming: self.inbound.finish(incoming),
            own_published=lambda record: self.releases.on_published(record),
            replaced_by=lambda record, place: self.sweep.relocation.replaced_by(record, place),
        )
        self.inbound: Inbound = Inbound(
            ctx, self.members, self.policy, self.publications, random, self.outbound.on_pieces, last_transfer
        )
        self.swarms = self.inbound.swarms
        self.evacuation = Evacuation(
            ctx, self.members, self.backlog, self.outbound, partial(turns, self.streams), self.swarms.bytes_of
        )

    def _build_versions(self) -> None:
        ctx = self.ctx
        series = self.policy.series
        self.predecessors = Predecessors(self.streams, self._tell)
        self.acceptance = Acceptance(
            ctx,
            self.backlog,
            series,
            self.policy.lineages,
            self._tell,
            self._on_accepted,
            keep_predecessors=self.predecessors.before_commit,
            reclaim_path=self._reclaim_path,
            spare=lambda digest: self.releases.on_spare(digest),
        )
        self.retention = Retention(
            ctx,
            self.members,
            self.backlog,
            series,
            self.deletions,
            self._tell,
            self._enqueue_again,
            name_held=self.publications.name_held,
            record_survivor=self.acceptance.record_survivor,
            review_paths=lambda name: self.replica_paths.review(name),
            keeps_path=lambda version, newest: self.replica_paths.keeps_path(version, newest),
        )
        self.rotation = Rotation(ctx, self.members, self.backlog, series, self.acceptance, self.outbound.plan)
        self.adoption = Adoption(
            ctx, self.members, self.backlog, self.acceptance, self.publications, self._enqueue_again
        )

    def _build_gateway(self) -> None:
        custody = Custody(self.streams, self.rumors, self.acceptance.declare)
        on_farewell = self.shutdown.on_farewell
        self.guests = Gateway(custody, self.inbound, self.walks, self.read_barrier, self._on_confirm, on_farewell)

    def _build_maintenance(self) -> None:
        self.temporary_names = TemporaryNames(self.streams, self.acceptance)
        self.deleted_replicas = DeletedReplicas(self.streams, self.inbound, self.acceptance)
        self.propagation = Propagation(self.temporary_names, self.deleted_replicas)
        originals = Originals(self.policy, self.acceptance, self.deletions)
        self.eviction = Eviction(
            self.ctx, self.members, self.backlog, self.inbound, self.deletions, self.deleted_replicas, originals
        )
        self.replica_paths: ReplicaPaths = ReplicaPaths(self.streams, self.inbound, self.retention, self.eviction)
        self.window_upkeep = WindowUpkeep(self.replica_paths, self.walks)
        self.forgetting = Forgetting(self.streams, self.walks, self._tell, self.acceptance.declare)
        keeping = OwnParts(self.streams, self.eviction).keeping
        self.releases: Releases = Releases(self.publications, keeping, self.eviction.add_own)
        self.held_saves = HeldSaves(self.streams, self.deletions, self.rotation, self.outbound.open_offers)
        self.linked_versions = LinkedVersions(self.publications, self.retention, self.outbound)
        self.sweep: Sweep = Sweep(
            self.ctx,
            self.members,
            self.backlog,
            self.retention,
            self.inbound,
            self.repair,
            self.eviction,
            self.releases,
        )

    def _handler_of_each_event(self) -> dict[type, Callable[[Any], None]]:
        return {
            e.Boot: self._on_boot,
            e.Put: self.acceptance.put,
            e.PutsAhead: self.acceptance.prefetch,
            e.Inherit: self.acceptance.inherit,
            e.Adopt: self.adoption.adopt,
            e.AdoptRecords: self.adoption.adopt_records,
            e.Remove: self.acceptance.remove,
            e.Follow: self._on_follow,
            e.Declare: self.acceptance.declare,
            e.CatchUp: self._on_catch_up,
            e.Refresh: self.read_barrier.on_refresh,
            e.Await: self.acceptance.await_copies,
            e.Want: lambda event: self.inbound.fetch_for_user(event.request, event.record, event.direct),
            e.Sync: self._on_sync,
            e.Cancel: self._on_cancel,
            e.Durable: self._on_durable,
            e.DurableFailed: self._on_durable_failed,
            e.RowsTaken: self.snapshot_applier.on_taken,
            e.SessionUp: self._on_session_up,
            e.GuestUp: self.guests.session_up,
            e.SessionDown: lambda event: self._on_session_down(event.peer, event.why),
            e.Challenged: lambda event: self.members.on_challenge(event.peer, event.incarnation, event.instance),
            e.DialFailed: self._on_dial_failed,
            e.Received: self._on_message,
            e.Reserved: self._on_reserved,
            e.SendsMeasured: self.evacuation.first_copies.on_measured,
            e.Uploaded: lambda event: self.outbound.on_uploaded(event.transfer, event.error, event.unreachable),
            e.Arrived: self.inbound.on_arrived,
            e.Pulled: self.swarms.on_pulled,
            e.Published: self.publications.on_published,
            e.Withdrawn: self._on_withdrawn,
            e.Vacated: self.propagation.on_vacated,
            e.ReplicaDeleted: lambda event: self.deleted_replicas.note(event.name, event.hlc),
            e.ReplicaFoldersKnown: lambda event: self.sweep.relocation.add_folders(event.folders),
            e.ReviewPaths: self.replica_paths.on_review,
            e.Renamed: self.temporary_names.on_renamed,
            e.Acknowledged: self.temporary_names.on_acknowledged,
            e.RowsContained: self.temporary_names.on_rows_contained,
            e.FilesChecked: self.deleted_replicas.on_files_checked,
            e.RootKnown: lambda event: self.retention.root_known(),
            e.BackupVerified: self._on_backup_verified,
            e.BackupLost: self.backlog.backups.on_lost,
            e.DiskChanged: self._on_disk_changed,
            e.VolumeMeasured: self._on_volume_measured,
            e.FleetChanged: self._on_fleet_changed,
            e.ScopeChanged: self._on_scope_changed,
            e.Timer: self._on_timer,
            e.Scanned: self._on_scanned,
            e.HeldChecked: self._on_held_checked,
            e.MarkSeen: self.root_peers.on_mark_seen,
            e.Indexed: self.root_peers.on_indexed,
            e.PrivateListed: self.root_peers.takeover.on_listed,
            e.Flush: self._on_flush_or_notice,
            e.Notice: self._on_flush_or_notice,
            e.Drain: self.drain.start,
            e.Audit: self.audits.start,
            e.CheckHolders: self.audits.check_holders,
        }

    def _reader_of_each_message(self) -> dict[type, Callable[[NodeId, Any], None]]:
        return {
            m.Hello: lambda peer, message: None,  # the session layer has read the first; ignore repeats
            m.Farewell: self.shutdown.on_farewell,
            m.Goodbye: self._on_goodbye,
            m.RowsMessage: self._on_rows,
            m.Hurry: self.read_barrier.on_hurry,
            m.Subscribe: self.rumors.subscriptions.on_subscribe,
            m.CellsMessage: self.anti_entropy.on_cells,
            m.CellsWanted: self._on_cells_wanted,
            m.Lacking: self.anti_entropy.on_lacking,
            m.Prints: self.anti_entropy.on_prints,
            m.TableWanted: self.snapshot_applier.on_wanted,
            m.TablePage: self.snapshot_applier.on_page,
            m.Offer: self.inbound.on_offer,
            m.Take: self.outbound.on_take,
            m.Receipt: self._on_receipt,
            m.UploadRequest: self.outbound.on_upload_request,
            m.IndirectQuery: self._on_indirect_query,
            m.Unreachable: self.inbound.on_unreachable,
            m.ScopeWanted: lambda peer, message: None,  # only guests send it, and `self.guests` reads their messages
            m.ScopePage: self.link.on_page if self.link else lambda peer, message: None,
            m.Confirm: self._on_confirm,
            m.Confirmed: self._on_confirmed,
            m.RootPeerHello: self.root_peers.on_root_peer_hello,
            m.Pieces: self.swarms.on_pieces,
            m.Fetchers: self.swarms.on_fetchers,
            **dict.fromkeys(get_args(SwimMessage), self.members.on_swim_message),
        }

    def _handler_of_each_timer(self) -> dict[str, Callable[[], None]]:
        """Any other timer runs the tick."""
        return {
            WAKE: self.members.wake,
            TIMER: self.swarms.wake,
            AUDIT: self.audits.on_timer,
            FORWARD: self.rumors.batches.end_pause,
            BARRIER: self.read_barrier.on_timer,
            PLAN: lambda: None,  # `handle` steps the evacuation after every event
        }

    def handle(self, event: e.Event, now_ms: int) -> Effects:
        """Process one event, and return its effects in the order in which the driver must start them."""
        self.ctx.now_ms = now_ms
        self._handlers[type(event)](event)
        self._apply_liveness_changes()
        self.releases.publish_waiting_parts()
        self.publications.publish_settled()
        self.releases.release()
        self.eviction.ask_for_own()
        self.deletions.flush()
        self.rumors.flush()
        self.drain.step()
        self.audits.step()
        self.evacuation.step()
        self.shutdown.is_asking_holders = self.audits.is_asking_holders
        self.shutdown.step(is_checking=self.audits.is_running or self.drain.active)
        self.outbound.pump()
        out, self.ctx.out = self.ctx.out, []
        return self.guests.screen(self.link.screen(out) if self.link else out)

    def hello(self) -> m.Hello:
        """Return the first message of a new session."""
        return self.members.hello(self.boot)

    # --- startup and timers ---

    def _on_boot(self, event: e.Boot) -> None:
        self.ctx.clock.begin(event.last_hlc, self.members.instance)
        self.anti_entropy.tables.boot(event.last_hlc)
        self.removed_nodes.boot()
        self.policy.boot()
        self.members.boot()
        self.members.count_holders()
        self.window_upkeep.configure()
        self.retention.boot()
        self.acceptance.lineages.boot(event)
        for backup in event.backups:
            self._on_backup_verified(backup)
        reached_ms = max(self.ctx.now_ms, stamp_ms(event.last_hlc))
        for entry in event.pending:  # logged but perhaps never committed: do not reuse its timestamp
            self.ctx.clock.observe(entry.record.hlc, reached_ms)
            self.ctx.clock.restate(min(entry.record.hlc, event.last_hlc) or entry.record.hlc)
            self._restore(entry)
        self.temporary_names.boot(event)
        self.sweep.boot()
        self.eviction.boot()
        self.root_peers.boot()
        self.ctx.emit(SetTimer("tick", self.ctx.now_ms + TICK_MS))

    def _restore(self, entry: Entry) -> None:
        """Resume replicating an unreleased WAL entry of an earlier run. Its manifest row may have been lost."""
        record = entry.record
        if record.origin != self.ctx.node:
            self.ctx.adopted[record.key] = None
        kept = not isinstance(entry.source, Referenced)
        if not self.backlog.enough(record):
            self.backlog.withhold(record)  # retention keeps what is at risk, even if it has expired or has no holder
        if self.retention.beyond(record, by_age=False):
            self.retention.release_version(record, kept, unreplicated=True)
            return
        self.backlog.withhold(record)
        known = self.ctx.catalog.record(record.key) is not None
        places = () if isinstance(entry.source, Inline) else (entry.source.place,)
        private = tuple(p for p in places if p.private and self.ctx.catalog.place(p.path) is None)
        if known and not private:
            self._restored(record, Rows(), kept)
            return
        rows = Rows() if known else Rows((record,), self.acceptance.retractions_for(places))

        def done() -> None:
            self.publications.announce_if_intact(record.digest)  # the file may be lost, or be in a former store
            self._restored(record, rows, kept)

        self.ctx.commit(Batch(rows, private if known else places), done, lambda error: self._unrestored.append(entry))

    def _retry_restores(self) -> None:
        """Retry the WAL entries whose rows could not be committed at startup."""
        if self.acceptance.healthy:
            entries, self._unrestored = self._unrestored, []
            for entry in entries:
                self._restore(entry)

    def _restored(self, record: Record, rows: Rows, kept: bool) -> None:
        self._tell(rows)
        self._enqueue_again(record, kept)
        self.retention.restored(record)
        self.acceptance.restored(record)

    def _on_catch_up(self, event: e.CatchUp) -> None:
        for node in event.dial:
            self.members.connect(node)
        self.rumors.commit_deferred()
        self.read_barrier.flood()
        self.anti_entropy.catch_up(event.since_ms, event.run)

    def _on_rows(self, peer: NodeId, message: m.RowsMessage) -> None:
        self.backlog.freeing.on_received(peer, message.rows.records)
        self.rumors.on_rows(peer, message.rows, message.backlog, message.routine)

    def _on_cells_wanted(self, peer: NodeId, message: m.CellsWanted) -> None:
        if message == m.CATCH_UP_REQUEST:  # our deferred rows would differ in each round
            self.rumors.commit_deferred()
        self.anti_entropy.on_cells_wanted(peer, message)

    def _on_timer(self, event: e.Timer) -> None:
        handler = self._timers.get(event.token, self._tick)
        handler()

    def _tick(self) -> None:
        now = self.ctx.now_ms
        self.ctx.emit(SetTimer("tick", now + TICK_MS))
        self.members.tick(self.outbound.receivers() | self.inbound.senders())
        if self.members.count_holders():
            self._replan()
        self.backlog.tick()
        self.outbound.tick()
        self.inbound.requested_uploads.tick()
        self.window_upkeep.tick()
        self.inbound.tick()
        self.sync_requests.tick()
        self.swarms.tick()
        self.predecessors.tick(self.anti_entropy.is_receiving_backlog())
        self.propagation.tick()
        self.temporary_names.tick()
        self.replica_paths.tick()
        self.retention.withdrawals.tick(self.anti_entropy.is_catching_up())
        self.retention.tick()
        self.deletions.tick()
        self.rotation.tick()
        self.backlog.freeing.inquire(self.anti_entropy, self.backlog.without_space())
        self.rumors.tick()
        self.read_barrier.tick()
        self.anti_entropy.tick()
        self.guests.tick()
        self.forgetting.tick()
        self.ctx.catalog.tick(now)
        self._advertise_backlog()
        resume_found_parts(self.backlog, self._enqueue_again)
        suspend_lost_parts(self.backlog)
        self.repair.pump()
        self.policy.cleanups.forget_snapshots()
        self.eviction.tick()
        self.root_peers.tick()
        self.sweep.tick(self.anti_entropy.is_receiving_backlog())
        self.drain.tick()
        self._heal()
        self._retry_restores()
        self.shutdown.leave_if_done()

    def _stop_accepting(self, stopping: bool, accept_puts: bool) -> None:
        """Stop or resume accepting replicas (`stopping`) and local puts (`accept_puts`)."""
        leaving = self.shutdown.is_leaving  # a drain, a notice and a shutdown each end independently
        self.backlog.freeing.is_awaited = not (leaving or self.shutdown.has_notice)
        stopping = stopping or leaving or self.shutdown.has_notice or self.drain.active
        accept_puts = accept_puts and not leaving
        self.inbound.stopping, self.acceptance.stopping = stopping, not accept_puts
        if stopping:
            self.members.own_row.update(accepting=False)
        if stopping and accept_puts:
            self._advertise_backlog()  # a node that leaves now reports its backlog in its goodbye instead

    def _advertise_backlog(self) -> None:
        own = [pending.record for pending in self.backlog.own_open() if not self._is_routine_upload(pending)]
        own += self.repair.own_waiting()
        self.members.own_row.update(at_risk_count=count_artifacts(own), at_risk_bytes=size_of_all(own))
        batch = self.members.own_row.take_advertisement(self.rumors.batches.is_active)
        if batch is not None:
            self.ctx.commit(
                batch, lambda: self.rumors.tell(batch.rows), lambda _: self.members.own_row.on_commit_failed(batch)
            )

    def _is_routine_upload(self, pending: PendingReplication) -> bool:
        """Whether to leave an artifact out of our member row. A busy player nearly always has a game on its way."""
        is_new = self.ctx.now_ms - pending.since_ms < ADVERTISE_DELAY_MS and not self.inbound.stopping
        is_batched = self.rumors.batches.is_active or self.link is not None  # the members batch a guest's rows
        return is_new and is_batched and self.rumors.routine.covers(pending.record)

    # --- committed rows ---

    def _tell(self, rows: Rows, knowing: Collection[NodeId] = ()) -> None:
        self.rumors.tell(rows, knowing)

    def _is_obsolete(self, record: Record, versions: list[Record]) -> bool:
        if self.forgetting.covers(record):
            return True
        return self.retention.beyond(record, versions) and not self.policy.cleanups.extends_own(record)

    def _on_rows_committed(self, rows: Rows, backlog: bool) -> None:
        """Pass newly committed rows, ours or a peer's, to every component that they affect."""
        if any(map(self.members.has_lost_store, rows.members)):
            self.sweep.hurry(self.ctx.now_ms)  # its copies stop counting, so repair begins
        for member in filter(self.members.has_gained_room, rows.members):
            self.backlog.forget_full_disk(member.node)
        if sum(self.members.on_member(member) for member in rows.members):  # `any` would skip the later members
            self.outbound.stop_barred()
            self._replan()
        self.guests.on_rows_committed(rows)
        self.sweep.on_records(len(rows.records))
        self.sweep.settled.on_rows(rows)
        self.window_upkeep.on_rows(rows)
        self.deleted_replicas.on_arrived(rows.records)
        for record in rows.records:
            self.retention.on_record(record)
            self.temporary_names.torn_copies.on_record(record)
            self.predecessors.on_record(record)
            if set_back := self.acceptance.lineages.on_record(record):
                self.acceptance.declare(set_back)
            self.deleted_replicas.on_record(record)
            self.propagation.on_arrived(record)
            self.propagation.on_record(record)
            if record.kind == RESERVED_KIND:
                self._note_declaration(record)
        concerned = [h for h in rows.holdings if self.backlog.awaits(h.digest) or self.swarms.awaits(h.digest)]
        self._prefetch_settled(concerned)
        for holding in concerned:
            self.swarms.on_holding(holding)
            self.outbound.on_holding(holding)
            for pending in self.backlog.on_holding(holding):
                self.outbound.plan(pending)
                self.evacuation.on_more_copies(pending)
        self.acceptance.on_retractions(h for h in concerned if not h.present)
        self.sync_requests.on_holdings(rows.holdings)
        self.root_peers.on_rows(rows)
        self.retention.withdrawals.note(rows.holdings)
        self.backlog.freeing.on_holdings(rows.holdings)
        self._consider(rows, backlog)
        self._refetch(rows)
        self.replica_paths.on_holdings(rows.holdings)

    def _on_dropped(self, records: Sequence[Record]) -> None:
        self.rumors.routine.note_dropped(records)
        self.retention.on_dropped(records)
        self.guests.quotas.on_dropped(records)

    def _prefetch_settled(self, holdings: Sequence[Holding]) -> None:
        """Prefetch local paths and versions for artifacts that these holdings may make durable."""
        unreplicated = [p.record for holding in holdings for p in self.backlog.of(holding.digest) if p.own]
        self.ctx.catalog.expect([r.name for r in unreplicated], placed=[r.digest for r in unreplicated])

    def _on_follow(self, event: e.Follow) -> None:
        self.deleted_replicas.bring_back(self.ctx.versions(event.name)[:1])
        if any(map(self.policy.windows.is_outside, standing(self.ctx.versions(event.name))[:1])):
            self.acceptance.declare(e.Declare(0, pin_name(self.ctx.node, event.name), (("pinned", 1),)))
        self.publications.follow(event)

    def _on_sync(self, event: e.Sync) -> None:
        if event.to in ("", self.ctx.node):
            self.deleted_replicas.bring_back(event.records)
            for record in event.records:
                self.publications.move_to_path(record)
        self.sync_requests.begin(event.request, event.records, event.to)

    def _on_reserved(self, event: e.Reserved) -> None:
        if any(event.refused):
            self.eviction.on_shortage()
        self.inbound.on_reserved(event)

    def _on_withdrawn(self, event: e.Withdrawn) -> None:
        event = self.window_upkeep.screen(event)
        if event.vacated:
            self.deleted_replicas.on_vacated(event.place)
        self.propagation.on_withdrawn(event)
        self.acceptance.withdrawn(event)
        self.deletions.on_withdrawn(event.place)
        self.replica_paths.on_withdrawn(event.place)
        self.sweep.relocation.on_withdrawn(event.place)
        if event.damaged:
            for record in self.ctx.catalog.sharers(event.place.digest):
                self.inbound.fetch_again(record, damaged=True)

    def _on_backup_verified(self, event: e.BackupVerified) -> None:
        """Record a verified backup, but only on a node without peers: no other node relies on one to delete data."""
        if self.backlog.is_alone:
            self.backlog.backups.on_verified(event)
            self.backlog.answer_backed_up()

    def _reclaim_path(self, newest: Record) -> None:
        """Fetch or publish a version whose path has a withheld file. A deletion before that write was no clean-up."""
        if not self.policy.reclaims_path(newest):
            return
        if self.policy.cleanups.covers(newest):
            self.acceptance.declare(self.policy.cleanups.declaration(newest.name, cleanups.NOTHING))
        self.inbound.consider(newest, waited=True)

    def _refetch(self, rows: Rows) -> None:
        """Fetch a lost or damaged local copy again, but only if the other copies are too few."""
        for holding in rows.holdings:
            if holding.node == self.ctx.node and not holding.present:
                for record in self.ctx.catalog.sharers(holding.digest):
                    if not self.policy.enough(record):
                        self.inbound.fetch_again(record)

    def _consider(self, rows: Rows, backlog: bool) -> None:
        """Queue the new records that this node should fetch. New holdings may provide a source for queued ones."""
        self.inbound.on_records([r for r in rows.records if self.policy.concerns(r)], backlog)
        if rows.holdings and len(self.inbound.wanted) <= PUMP_AT_ONCE_MAX:
            self.inbound.pump()

    def _note_declaration(self, record: Record) -> None:
        """Apply a control record: a node's removal or return, or a pin or broadcast, which starts a fetch."""
        if self.removed_nodes.on_record(record):
            self.sweep.hurry(self.ctx.now_ms)  # a removed node's copies stop counting, so repair begins
            self._replan()
        is_own_features = record.name == capabilities.folders_name(self.ctx.node)
        if is_own_features and (correction := capabilities.declaration(self.ctx)):
            self.acceptance.declare(correction)  # a stale record would mislead the members of 0.9.0
        for hold in input_holds.on_record(self.streams, record):
            self.acceptance.declare(hold)
        held_copies.copy_linked(self.streams, self.publications, record)
        if folder := folder_of(record.name):
            self.ctx.emit(DocumentChanged(folder, record.name.rpartition("/")[0]))
        if cleaned := self.policy.cleanups.name_in(record):
            self.sweep.settled.on_declared(cleaned)
            self.eviction.on_cleanup()
        name = self.declarations.on_record(record)
        if name:
            self.deleted_replicas.on_declared(name, record)
            self.window_upkeep.on_declared(name)
            self.sweep.settled.on_declared(name)  # the sweep fetches the parts of a pinned stream
        if name and (wanted := self.ctx.current(name)) is not None:
            self.inbound.consider(wanted)

    def _on_accepted(self, record: Record, kept: bool) -> None:
        self.temporary_names.on_accepted(record)
        self._enqueue_again(record, kept)

    def _enqueue_again(self, record: Record, kept: bool) -> None:
        """Enqueue a version that was just accepted, or that was found unreleased in the WAL at startup."""
        self._enqueue(record, kept=kept, just_accepted=True)
        self.releases.replace_older_file(record)

    def _enqueue(self, record: Record, copies: int = 0, kept: bool = False, just_accepted: bool = False) -> None:
        pending = self.backlog.add(record, self.ctx.accepted_here(record), kept, just_accepted, copies)
        if pending is not None:
            self.outbound.plan(pending)
            self.evacuation.enqueue(pending)

    def _on_settled(self, pending: PendingReplication) -> None:
        """Handle an artifact that became durable: write it to its local path and release its WAL entry."""
        if pending.own:
            self.releases.on_settled(pending.record, pending.removed)
        self.retention.committed(pending.record)

    # --- durability of our own writes ---

    def _on_durable(self, event: e.Durable) -> None:
        self.ctx.durable(event.upto, event.refused)
        if not self.acceptance.healthy:
            self.acceptance.healthy = self.inbound.recording = True
            self.policy.boot()
            self.outbound.on_disk_recovered()
            self.ctx.report("info", "disk_recovered", "the disk accepts writes again")

    def _on_durable_failed(self, event: e.DurableFailed) -> None:
        """Discard the failed commits, and accept nothing until a probe commit succeeds."""
        self.acceptance.healthy = self.inbound.recording = False
        self._healing = False
        self._heal_due_ms = self.ctx.now_ms + HEAL_MS
        why = f"cannot write to the disk: {event.error}; nothing is accepted until it recovers"
        self.ctx.report("error", "disk_failed", why)
        self.ctx.failed(event.first, event.upto, event.error)

    def _heal(self) -> None:
        is_due = self.outbound.held or self.ctx.now_ms >= self._heal_due_ms  # a flush has freed the spare space
        if not self.acceptance.healthy and not self._healing and is_due:
            self._healing = True
            self.ctx.commit(Batch(), lambda: None)

    def _on_disk_changed(self, event: e.DiskChanged) -> None:
        self.acceptance.space = event.local
        self.members.own_row.update(accepting=event.accepting and not self.inbound.stopping)
        self.members.own_row.update_disk(event.capacity_bytes, event.used_bytes, event.trouble)
        self.deletions.on_disk_changed(event, self.policy.series)
        if self.eviction.on_space(event.excess_bytes):
            self.sweep.read_all()
        if self.eviction.is_full and event.accepting:
            self.inbound.ask_again()
            self.sweep.hurry(self.ctx.now_ms)  # a full node queues no fetches
        self.eviction.is_full = not (event.accepting or event.trouble)
        self._advertise_backlog()

    def _on_volume_measured(self, event: e.VolumeMeasured) -> None:
        if not self.linked_versions.on_measured(event):  # a spare copy gives way before an unsent save does
            self.held_saves.on_measured(event)

    def _on_fleet_changed(self, event: e.FleetChanged) -> None:
        self.ctx.change_fleet(event.fleet)
        self.members.on_fleet_changed()
        self.window_upkeep.configure()
        self.sweep.relocation.add_folders(event.fleet.replica_folders)
        self.outbound.stop_barred()
        self.inbound.stop_barred()
        self.eviction.on_topology_change()
        self.sweep.hurry(self.ctx.now_ms)
        self._replan()
        self._advertise_backlog()

    def _on_scope_changed(self, event: e.ScopeChanged) -> None:
        assert self.link is not None
        self.link.change_scope(event.scope)

    # --- peers ---

    def _on_session_up(self, event: e.SessionUp) -> None:
        lived = self.members.is_alive(event.peer)
        self.members.session_up(event.peer, event.hello)
        self.ctx.report("info", "peer_up", f"{event.peer} is connected")
        self.rumors.session_up(event.peer, event.hello)
        self.root_peers.session_up(event.peer)
        self.outbound.on_return(event.peer)
        if lived:  # its row may have changed; `_apply_liveness_changes` handles a peer that was down
            self._replan()

    def _on_session_down(self, peer: NodeId, why: str) -> None:
        self.members.session_down(peer, why)
        self.guests.session_down(peer)
        self.outbound.session_down(peer)
        self.inbound.session_down(peer)
        self.audits.session_down(peer)

    def _on_dial_failed(self, event: e.DialFailed) -> None:
        self.members.on_dial_failed(event.peer)
        self.outbound.session_down(event.peer)

    def _apply_liveness_changes(self) -> None:
        """Recount receipts and replan replication after nodes came up or went down."""
        changes = self.members.take_changes()
        for node in changes:
            if not self.members.is_alive(node):
                self.outbound.session_down(node)
                self.sweep.on_lost(node)
                self.swarms.on_gone(node)
                self.shutdown.report_orphans(node)
            else:
                self.outbound.on_return(node)
        if changes:
            self.rumors.hurry()  # repair needs a dead writer's last rows
            self.eviction.on_topology_change()
            self._replan()
        if self.members.twin is not None:
            self.shutdown.exit_now()

    def _on_message(self, event: e.Received) -> None:
        """Dispatch a message, unless its sender has said goodbye or its session has ended."""
        if event.peer in self.guests.sessions:
            self.guests.on_message(event.peer, event.message)
        elif event.peer in self.members.sessions:
            self._readers[type(event.message)](event.peer, event.message)

    def _on_receipt(self, peer: NodeId, receipt: m.Receipt) -> None:
        self.rumors.on_rows(peer, Rows(holdings=receipt.holdings))
        self.evacuation.on_receipt(peer, receipt)
        self.outbound.on_receipt(peer, receipt)

    def _on_indirect_query(self, peer: NodeId, query: m.IndirectQuery) -> None:
        queries = self.outbound.indirect_queries
        for record in queries.records_asked_of_us(query):
            self.publications.copy_if_borrowed(record)  # so that the next query can be answered
            self.inbound.fetch_for_peer(record)
        queries.on_indirect_query(peer, query, self.policy.has_own_copy)

    def _on_confirm(self, peer: NodeId, message: m.Confirm) -> None:
        if message.audit:
            self.members.mark_audited(message.ending)
            self.releases.on_audit_question(message.digests)
            answer_after_commit(self.rumors, peer, message, self.audits.on_confirm)
        else:
            answer_after_commit(self.rumors, peer, message, self.eviction.on_confirm)

    def _on_held_checked(self, event: e.HeldChecked) -> None:
        if event.audit:
            self.audits.on_held_checked(event)
        elif event.peer == self.ctx.node:
            self.publications.on_held_checked(event)
        else:
            self.eviction.on_held_checked(event)

    def _on_confirmed(self, peer: NodeId, message: m.Confirmed) -> None:
        """Route a peer's confirmation of its copies."""
        if message.audit:
            self.audits.on_confirmed(peer, message)
        else:
            self.eviction.on_confirmed(peer, message)
            self.rotation.on_confirmed(peer, message)

    def _on_goodbye(self, peer: NodeId, message: m.Goodbye) -> None:
        self.members.goodbye(peer)
        self._on_session_down(peer, "it said goodbye")
        self.ctx.emit(Hangup(peer, "it said goodbye"))

    def _on_cancel(self, event: e.Cancel) -> None:
        self.acceptance.cancel(event.request)
        self.sync_requests.cancel(event.request)
        self.audits.cancel(event.request)

    def _replan(self) -> None:
        """Recount receipts and replan all pending replications, because the eligible stores changed."""
        self.members.count_holders()
        self.backlog.recount()
        self.outbound.replan_all()

    def _can_send(self, record: Record) -> bool:
        """Whether this node has a file of a version. On a shared root, a peer's private file does not count."""
        return bool(self.ctx.places(record.digest)) and not self.ctx.scope_refusal(record.name)

    # --- flushing and leaving ---

    def _on_scanned(self, event: e.Scanned) -> None:
        """Pass a page of records to the periodic sweep and to the drain; each ignores the other's pages."""
        if event.op > 0:
            former = in_former_stores(self.ctx, (h for _, held in event.page for h in held))
            withdraw_former(self.ctx, self.members, former, self._tell)
            for digest in digests_of(former):
                self.publications.announce_if_intact(digest)  # the root may have kept its files under the new id
            self.root_peers.takeover.on_scanned(event.page)
            for record, _ in event.page:
                self.predecessors.on_swept(record)
                held_copies.copy_linked(self.streams, self.publications, record)
                self.temporary_names.on_swept(record)
                self.window_upkeep.on_swept(record)
                self.propagation.on_record(record)
        self.sweep.on_scanned(event)
        self.drain.on_scanned(event)
        self.walks.on_scanned(event)
        self.forgetting.on_scanned(event)

    def _on_flush_or_notice(self, event: e.Flush | e.Notice) -> None:
        """Start a flush or act on a preemption notice, first enqueueing our own artifacts that await repair."""
        self.rumors.hurry()
        for record in self.repair.take_own():
            self._enqueue(record)
        if isinstance(event, e.Flush):
            self.shutdown.flush(event)
        else:
            self.shutdown.notice(event)
