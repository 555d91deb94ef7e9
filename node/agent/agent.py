"""Builds the parts of a node in dependency order, and starts and stops them.

Events reach the core only through `AgentContext.post`, and `EffectExecutor` performs its effects in order. This code
runs on the event loop and never blocks: executors do the disk I/O, and bulk transfers have their own threads.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import SystemRandom

from node.agent.dbsearch.queries import answer
from node.agent.delivery.deleted_replicas import find_deleted
from node.agent.delivery.monitor import DeliveryMonitor
from node.agent.effects import EffectExecutor
from node.agent.enrollment.enrollment import Enrollment
from node.agent.enrollment.membership import membership_in
from node.agent.enrollment.ssh_tunnels import SshTunnels
from node.agent.health import metrics
from node.agent.health.alert_monitor import Alerts
from node.agent.health.database_lags import DatabaseLags
from node.agent.health.health import Health
from node.agent.health.local_problems import Examined
from node.agent.health.only_copies import STATUS_PAGES_MAX, only_copies
from node.agent.health.unreadable_files import UnreadableFiles
from node.agent.maintenance import erasure, periodic, trash
from node.agent.maintenance.replica_folders import ReplicaFolders
from node.agent.maintenance.scrubber import Scrubber
from node.agent.recovery.absent_content import AbsentContent
from node.agent.recovery.acknowledged_names import AcknowledgedNames
from node.agent.recovery.catalog import CatalogKeeper
from node.agent.recovery.copied_root import RootHashing, revalidate_copied_root
from node.agent.recovery.leftovers import Leftovers
from node.agent.recovery.recloning import note_checkout
from node.agent.recovery.root_import import RootImport
from node.agent.recovery.survivors import Survivors
from node.agent.runs.late_finish import Confirm, LateFinishes
from node.agent.runs.leases import RunLeases
from node.agent.runs.monitor import RunMonitor
from node.agent.runs.obstacles import Obstacles
from node.agent.safety.nodes import note_node
from node.agent.transfers import guest_access
from node.agent.transfers.rate_limits import Limits
from node.agent.transfers.snapshot_sync import SnapshotSyncDriver
from node.agent.transfers.speculative_upload import SpeculativeUploader
from node.agent.transfers.transport_setup import TransportSetup
from node.backup.scheduler import BackupScheduler
from node.base.host.cloud_detection import detect
from node.base.host.tasks import cancel_and_wait
from node.base.ipc.address import LAPTOP_MARK
from node.capture.directories.service import Directories
from node.capture.live.files import LiveFiles
from node.capture.watch.service import Watches
from node.config.local_host import on_this_machine, root_of, unexpanded_root
from node.config.reloading import needing_restart, overridden
from node.config.stored_role import stored_role
from node.config.tunnel_routes import stored_tunnel, tunnel_routes
from node.context.context import ReportSink, Stage
from node.context.group_commit import GroupCommitter
from node.context.polling import next_poll
from node.context.store_monitor import HANG_SECONDS, StoreMonitor
from node.context.wal_index import PendingEntries
from node.copying.bucket_jobs.job_watcher import JobWatcher
from node.copying.mirror.deliveries import Deliveries
from node.copying.mirror.tunnels import Tunnels
from node.ingest.root.group import Group
from node.ingest.root.ingestor import Ingestor
from node.ingest.root.rechecks import keeps_as_written
from node.ingest.root.vacancies import Vacancies
from node.peers.content.client import Connections
from node.peers.content.server import BulkServer, Hooks
from node.peers.content.stream import Timeouts
from node.peers.content.transfers import TransferHooks, Transfers
from node.peers.pki.certificates import CertificateFacts
from node.peers.pki.identity import Identity
from node.peers.sessions.listener import Listener, ListenError
from node.peers.sessions.metrics_port import MetricsPort
from node.peers.sessions.session import SessionLimits
from node.peers.sessions.sessions import Sessions
from node.peers.sessions.web import Web
from node.replicas.note_files import SPARE_NOTES
from node.sqlite.copies import Copies
from node.sqlite.snapshot import quick_check
from node.streams.registry import Streams
from protocol import effects as f
from protocol import events as e
from protocol.composites import count_artifacts
from protocol.core import NodeCore
from protocol.effects import Report
from protocol.errors import Code, Reason
from protocol.fleet import RESERVED_KIND, Fleet, Host, split_address
from protocol.gossip.capabilities import declaration
from protocol.replication.exposure import Exposure
from protocol.replication.withholding import recorded_as
from protocol.shared_roots.group import name_in_root
from protocol.streams.durability import Demand, is_durable
from protocol.values import Batch, Digest, Place, Record, size_of_all
from protocol.verdict import MemberVerdict
from storage import presence
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.disk_space import DiskLimits, DiskSpace, disk_usage
from storage.blobstore.hooks import BlobStoreHooks
from storage.blobstore.locations import BlobStoreLookups
from storage.blobstore.shared_root import seems_shared
from storage.blobstore.spare_space import SpareSpace
from storage.blobstore.store import Health as StoreHealth
from storage.blobstore.store import open_store
from storage.manifest.file import REBUILT
from storage.manifest.manifest import Manifest
from storage.wal.entries import EntryUnreadableError, decode_entry
from storage.wal.log import Wal

STOP_SECONDS = 2.0  # for threads and connections to finish after the final flush
PROBE_SECONDS = 1.0  # between probes of the store
LOST_PROBES = 3  # in a row before a restart: a recursive removal or a swap of directories may still be running


class Agent(Examined):
    """One running node. Call `start`, then `stop`."""

    def __init__(
        self, directory: Path, identity: Identity, fleet: Fleet, env: Mapping[str, str], report: ReportSink
    ) -> None:
        self.machine = detect(env)
        self._told = fleet  # as read from the file; `self.fleet` adds machine and environment settings
        self._laptop = presence.exists(directory / LAPTOP_MARK)
        self._is_issuer = identity.issuer
        self._scope = identity.facts.scope
        role = stored_role(directory)
        here = on_this_machine(fleet, identity.node, env, self.machine, self._laptop, bool(self._scope), role)
        super().__init__(directory, identity, here, env, report)
        self._started_with = here
        self._root_warning = ""
        self.writer = ThreadPoolExecutor(1, thread_name_prefix="wal")
        self.root_hashing = RootHashing()
        self.metrics_port = MetricsPort(self.render_metrics, self.report)
        self.enrollment = Enrollment(self, self.machine, self.change_fleet)
        self.limits = Limits(self)
        self.catalog = CatalogKeeper(self)
        self._leftovers = Leftovers(self)
        self.runs = RunLeases(self)
        self.external = BackupScheduler(self)
        self.streams = Streams(self)
        self.live = LiveFiles(self, self.streams)
        tables = SnapshotSyncDriver(self, self._on_many_records)
        self.executor = EffectExecutor(self, self.live.replicas, tables, self.enrollment.on_document)
        self.perform = self.executor.perform
        self.directories = Directories(self, self.streams)
        self.replica_folders = ReplicaFolders(self, self.directories.replicas)
        self.watches = Watches(self, self.streams, self.runs.live_node)
        obstacles = Obstacles(self, self.watches, self.limits, self.external)
        self.run_monitor = RunMonitor(self, self.runs, obstacles, self.is_snapshot_durable)
        self.survivors = Survivors(self, self.live.replicas, self.directories.replicas)
        self.absent_content = AbsentContent(self, self.survivors)
        self.database_lags = DatabaseLags(self, self.live, self.watches, self.external)
        self.delivery_monitor = DeliveryMonitor(self, self.live.replicas, self.directories.replicas)
        self.unreadable = UnreadableFiles(self, self.watches)
        self.health: Health = Health(self, self.run_monitor)
        self.alerts = Alerts(self, self.run_monitor, self.absent_content, self.health)
        self.compared_places: set[Place] = set()  # see `node.agent.verifier.root.rewritten_files`
        self.late_finishes = LateFinishes(self, self.runs, self.watches, self.is_snapshot_durable)
        self.acknowledged = AcknowledgedNames(self)
        self.tunnels = Tunnels(self)
        self.ssh_tunnels = SshTunnels(self, lambda: self._told)
        self.tunnel_routes = tunnel_routes(fleet, stored_tunnel(directory))
        self.deliveries = Deliveries(self)
        self.speculative_uploader = SpeculativeUploader(self)
        self.inspect_for_peer: Callable[[bytes], Awaitable[object]] | None = None  # set once the agent has started

    # --- start and stop ---

    async def start(self) -> None:
        """Recover from disk, listen for peers and watch for new files. Call `stop` even if this raises."""
        await self._open_storage()
        self._make_context()
        self.stage = Stage.CORE
        await self.load_revocations()
        state = await self.in_thread(self.space.state)
        backups = self.external.buckets.verified(self._recovered)
        self.post(e.Boot(self._recovered, self.manifest.last_hlc(), backups, self.acknowledged.load()))
        periodic.report_space(self, state)  # before the first hello: peers skip a node that is not accepting
        await self._open_network()
        self.spawn_persistent(self.catalog.write_catalog, permanent="periodic: write_catalog")
        self.spawn(self.committer.run(), permanent="the group committer")
        self.spawn(self._watch_store(), permanent="the store monitor")
        self.acknowledged.store_in_background()
        self.scrubber = Scrubber(self)
        self.spawn(self.scrubber.run(), permanent="the scrubber")
        for work in periodic.PERMANENT_TASKS:
            self.spawn_persistent(work, self, permanent=f"periodic: {work.__name__}")
        self.spawn_persistent(self.external.copy_outside, permanent="periodic: copy_outside")
        self.external.buckets.follow_fleet()
        self.speculative_uploader.start()
        await self.live.start()
        await self.directories.start()
        self.stage = Stage.REPLICAS
        self.spawn_persistent(self.replica_folders.check_replicas, permanent="periodic: check_replicas")
        await self.ingestor.start()
        self.spawn_persistent(self.vacancies.run, permanent="periodic: vacancies")
        self.spawn_persistent(self.vacancies.delete_markers, permanent="periodic: delete_markers")
        self.spawn_persistent(find_deleted, self, self.directories.replicas, permanent="periodic: find_deleted")
        await self.watches.start()
        note_node(self.directory)
        self.spawn_persistent(self.run_monitor.follow, permanent="periodic: run_monitor")
        await self.ssh_tunnels.start()
        self.enrollment.start()
        self.absent_content.refresh()
        self.spawn_persistent(self.absent_content.follow)
        self.spawn_persistent(self.survivors.follow)
        self.spawn(self.database_lags.follow(), permanent="periodic: database_lags")
        self.delivery_monitor.start()
        self.alerts.start()
        self.spawn_persistent(self.runs.end_abandoned)
        self.spawn_persistent(erasure.erase_trash, self, permanent="periodic: erase_trash")
        self.spawn_persistent(erasure.erase_buckets, self, self.external.buckets, permanent="periodic: erase_buckets")
        self.spawn_persistent(self.runs.keep_vote, permanent="periodic: keep_vote")
        self.spawn_persistent(self.streams.collect_abandoned, permanent="periodic: collect_abandoned")
        if features := declaration(self.core.ctx):
            self.post(features)
        self.perform(f.SetTimer("tick", self.now_ms()))  # the first tick dials the peers

    def _on_committed(self, batches: list[Batch]) -> None:
        self.external.buckets.on_committed(batches)
        self.run_monitor.index.on_committed(batches)
        self.run_monitor.on_committed(batches)
        self.delivery_monitor.on_committed(batches)
        self.health.players.on_committed(batches)
        self.ingestor.on_committed(batches)
        for assembler in (self.live.replicas, self.directories.replicas):
            if assembler.is_started:
                assembler.on_committed(batches)

    def _on_many_records(self) -> None:
        self.external.buckets.on_many_records()
        self.catalog.invalidate()
        self.delivery_monitor.sweep_soon()

    async def want(self, record: Record) -> Reason:
        why = await super().want(record)
        return why and await self.external.buckets.fetch(record, why)

    def is_snapshot_durable(self, index: Record) -> bool:
        """Whether a snapshot has its copies on other nodes, or is verified in a bucket."""
        view, buckets = self.core.streams, self.external.buckets
        records = view.whole(index) if buckets.each else None
        backed_up = {record.key for record in records or () if buckets.having(record)}
        return is_durable(view, index, Demand(backed_up=backed_up))

    def finish_runs_late(self, confirm: Confirm) -> None:
        """Start to mark successful runs as finished once `confirm`, which needs the whole agent, finds their copies."""
        self.spawn_persistent(self.late_finishes.follow, confirm, permanent="periodic: late_finishes")

    def start_mirrors(self) -> None:
        """Start directory mirroring and transfer jobs. Both need the local socket to be listening already."""
        self.spawn_persistent(self.tunnels.answer_calls, permanent="periodic: answer_calls")
        self.spawn_persistent(JobWatcher(self).follow_jobs, permanent="periodic: follow_orders")
        self.deliveries.follow_fleet()
        if presence.is_dir(self.directory / "mirrors"):
            from node.copying.mirror.registry import resume_all

            self.spawn(asyncio.to_thread(resume_all, self.directory))

    async def _open_storage(self) -> None:
        files = self.file_layer
        routing = self.routing
        root = await self.in_thread(root_of, self.host, self.directory)
        self._root_warning = unexpanded_root(self.host, root)
        if self._root_warning:
            self.report(Report("warning", "root_not_expanded", self._root_warning))
        await self.in_thread(lambda: root.mkdir(parents=True, exist_ok=True))
        shared = bool(self.fleet.nfs_members(self.node)) or await self.in_thread(seems_shared, files, root, self.node)
        self.manifest = await Manifest.open(self.directory / "manifest.db", cluster=self.fleet.cluster, node=self.node)
        self.stage = Stage.MANIFEST
        self.store = await self.in_thread(open_store, root, self.node, files, shared)
        self.store.spare_notes = self.directory / SPARE_NOTES
        membership = await self.in_thread(membership_in, self.directory)
        await self.catalog.open(membership)
        self.store_monitor = StoreMonitor(root, self._probe_store)
        size_max = max(routing.wal_bytes_max, 4 * (1 << 20))
        segment = min(64 << 20, size_max // 4)
        self.wal = await self.in_thread(
            lambda: Wal.open(self.directory / "wal", files, segment_bytes=segment, size_bytes_max=size_max)
        )
        self.stage = Stage.WAL
        self.pending = PendingEntries(self.wal)
        self._recovered = await self.in_thread(self._recover)
        # The count can take seconds, so without a quota it is left to `periodic.count_held`.
        counted = routing.max_bytes is not None
        self.held_bytes = await self.manifest.queries.held_for_others(self.node) if counted else 0
        self.spare_space = SpareSpace(self.directory)
        self.space = DiskSpace(
            DiskLimits.of(routing),
            lambda: disk_usage(files, root),
            lambda: self.held_bytes,
            lambda: self.store.trouble(files),
            is_unsent=lambda digest: self.stage >= Stage.CORE and self.core.backlog.awaits(digest),
            is_final_flush=lambda: self.stage >= Stage.CORE and self.ingestor.databases.is_final_flush,
        )
        catalog = self.manifest.thread_catalog
        self.blobstore = BlobStore(
            self.store,
            self.space,
            BlobStoreLookups(
                catalog.places,
                catalog.place,
                self.pending.content,
                catalog.load_leaves,
                catalog.save_leaves,
                catalog.digests_of,
                catalog.chunk_lists,
                lambda digest: bool(catalog.sharers(digest)),
                catalog.numbered_near,
                catalog,
                catalog.versions,
            ),
            self._blobstore_hooks(),
            files=files,
            copy_max_bytes=routing.copy_max_bytes,
            staging_bytes_max=routing.staging_bytes_max,
            quick_check=quick_check,
        )
        self.stage = Stage.BLOBSTORE
        await self._recover_root(is_founder=self._is_issuer and not membership.has_joined)
        self.stage = Stage.RECOVERED

    def _blobstore_hooks(self) -> BlobStoreHooks:
        """The recovery uses the blob store before the parts exist that answer these, so some check the stage."""
        return BlobStoreHooks(
            on_withdrawn=self._withdrawn_from_thread,
            on_damaged=self._damaged_from_thread,
            on_recognised=self._recognised_from_thread,
            on_set_aside=self.replica_folders.log_set_aside,
            on_private=self._note_arrival,
            while_hashed=self.speculative_uploader.while_hashed,
            awaits_version=lambda file: self.stage >= Stage.CORE and self.ingestor.awaits_version(file),
            keeps_as_written=lambda file: self.stage >= Stage.CORE and keeps_as_written(self.ingestor, file),
            recognise_derived=lambda path: (
                self.stage >= Stage.REPLICAS and self.directories.replicas.trees.recognised(path)
            ),
            vacate=self.replica_folders.vacate,
            is_read_only=self.replica_folders.is_received_only,
        )

    def _note_arrival(self, paths: Collection[str], is_durable: bool) -> None:
        if self.stage >= Stage.RECOVERED:  # until then, the note has the leftovers of the previous run
            self._leftovers.note_arrival(paths, is_durable)

    async def _recover_root(self, *, is_founder: bool) -> None:
        written = self.catalog.covered()
        missing = await revalidate_copied_root(self, self.root_hashing, bool(written))
        await RootImport(self, self.catalog, self.root_hashing, self._recovered).run(is_founder)
        await self._recover_publications()
        await self.absent_content.open(missing)
        imported = [name for name in self.catalog.covered() if self.catalog.is_own(name) and name not in written]
        if self._recovered_all:
            await self._clean_up(written, imported)
        else:
            await self._clean_up([], [])

    async def _recover_publications(self) -> None:
        """Complete the appends that a crash has interrupted, and find the versions that were moved aside before it."""
        await self.in_thread(self.blobstore.appends.recover_all)
        self._recovered = await self.in_thread(self.blobstore.followed, self._recovered)
        await periodic.record_replaced_versions(self)

    async def _clean_up(self, journals: list[str], imported: list[str]) -> None:
        """Remove what a crash has left. Without `journals`, the manifest and the WAL may not know all of the root."""
        knows_root = bool(journals) and not self.manifest.fact(REBUILT)
        freed = await self.in_thread(self.blobstore.sweep, True, knows_root)
        logged = {entry.source.place.path for entry in self._recovered if not isinstance(entry.source, f.Inline)}
        uncommitted = await self.in_thread(self._leftovers.resolve, journals, imported, logged)
        await self._leftovers.record(uncommitted, self.root_hashing)
        if freed:
            self.report(Report("info", "staging_swept", f"{freed} bytes of leftover partial transfers were deleted"))

    async def _prepare_commit(self, batches: list[Batch]) -> None:
        await self.executor.record_retired(batches)
        await self.catalog.announce(batches)

    def _probe_store(self) -> StoreHealth:
        health = self.store.health(self.file_layer)
        if not health.trouble:
            note_checkout(self.directory, self.store.root)
        return health

    async def _watch_store(self) -> None:
        """Stop accepting copies while the store is unhealthy, and halt if it was removed or replaced.

        `periodic.watch_disk` reports other failures and resumes accepting, but it blocks while the root hangs.
        """
        hung, lost = False, 0
        while True:
            health = await self.store_monitor.probe(HANG_SECONDS)
            if health.trouble:
                periodic.report_space(self, self.last_space_state())
            if self.store_monitor.hangs() and not hung:
                hung = True
                self.report(Report("error", "store_failed", f"{health.trouble}; this node accepts no copies meanwhile"))
            elif hung and not health.trouble:
                hung = False
                self.report(Report("info", "store_works", "the storage root responds again"))
            lost = lost + 1 if health.lost else 0
            if lost == LOST_PROBES:
                why = f"{health.trouble}; the agent is restarting, and will open or recreate its storage at that path"
                self.halt(Reason(Code.STORE_UNAVAILABLE, why))
            await next_poll(PROBE_SECONDS)

    def _recover(self) -> tuple[f.Entry, ...]:
        """Return the WAL entries that the previous run did not release. Unreadable entries are reported and kept."""
        for message in self.wal.recovered.reports:
            self.report(Report("warning", "wal_recovered", message))
        entries = []
        unreadable = 0
        for entry_id, payload in self.wal.live():
            try:
                entry = decode_entry(payload)
            except EntryUnreadableError as error:
                unreadable += 1
                self.report(Report("error", "wal_entry_unreadable", str(error)))
                continue
            self.pending.add(entry, entry_id)
            entries.append(entry)
        self._recovered_all = not unreadable and not self.wal.damaged()
        return tuple(entries)

    def _make_context(self) -> None:
        self.core = NodeCore(
            self.node, self.store.uuid, self.fleet, self.manifest, SystemRandom(), self.manifest.boot, scope=self._scope
        )
        self.committer = GroupCommitter(
            self.wal,
            self.pending,
            self.manifest,
            self.writer,
            self.post,
            self.report,
            prepare=self._prepare_commit,
            describe=self.catalog.describe,
            on_committed=self._on_committed,
        )
        group = Group(
            self.store,
            lambda: self.fleet,
            partial(name_in_root, self.core.ctx),
            is_alive=lambda node: self.core.members.is_alive(node) and self.core.ctx.is_our_writer(node),
        )
        self.ingestor = Ingestor(
            self.node,
            self.store.root,
            lambda: self.fleet,
            self.blobstore,
            self.manifest,
            self.threads,
            self.post,
            self.report,
            self.committer.space,
            self.request,
            is_durable=self._is_durable,
            committed=self.committer.committed,
            clock=self.clock,
            recorded_as=lambda name: recorded_as(self.core.ctx, name),
            rank_alias=self.speculative_uploader.finished,
            on_event=lambda event: self.vacancies.on_event(event),  # noqa: PLW0108 - it is built on the ingestor
            propagating_folders=lambda: {folder for folder, _ in self.core.propagation.prefixes()},
            live=self.live,
            group=group,
        )
        self.vacancies: Vacancies = Vacancies(self.ingestor, self.core.propagation, self.now_ms)

    def _is_durable(self, digest: Digest) -> bool:
        core = self.core
        sharers = self.manifest.sharers(digest)
        return all(core.policy.enough(each) or core.backlog.is_backed_up(each) for each in sharers)

    def _open_transfers(self, may_read: Callable[[CertificateFacts, Digest], bool]) -> None:
        self.throttle, post = self.limits.throttle(), self.post_from_thread
        connections = Connections(self.contexts, self.address_of, Timeouts(), self.breakers)
        self.transport_setup = TransportSetup(self, connections)
        self.relay_server = self.transport_setup.relay_server
        failover = self.transport_setup.failover
        self.bulk = BulkServer(
            self.contexts,
            self.blobstore,
            self.throttle,
            Hooks(post, self.on_wrong_bytes, self.report_from_thread, self.refusals.refused),
            may_read=may_read,
            tunnel=self.tunnels.serve,
            relay_server=self.relay_server,
            speculative_uploads=self.speculative_uploader.open_receiver(),
        )
        hooks = TransferHooks(
            on_uploaded=post,
            on_arrived=post,
            on_wrong_bytes=self.on_wrong_bytes,
            on_report=self.report_from_thread,
            on_pulled=post,
            on_pull_ended=failover.pulled,
            is_spare=lambda record: not self.core.policy.wants(record),
        )
        self.transfers = Transfers(self.node, connections, self.blobstore, self.throttle, hooks, failover=failover)

    async def _open_network(self) -> None:
        may_read = partial(guest_access.may_read, self)
        self._open_transfers(may_read)
        self.stage = Stage.TRANSFERS
        self.sessions = Sessions(
            self.node,
            self.contexts,
            hello=self.executor.tables.hello,
            on_event=self.post,
            report=self.report,
            refusals=self.refusals,
            limits=SessionLimits(connect_seconds=self.routing.dial_seconds_max),
            behind=self.committer.behind,
        )
        await self.sessions.start()  # before anything waits, because the core's timers may already dial
        self.stage = Stage.SESSIONS
        self.copies = Copies(self.blobstore, lambda: self.ingestor.stopping, self.live.opener_of)
        self.web = Web(
            self.contexts,
            self.blobstore,
            session=self.sessions.accept,
            metrics=self.render_metrics,
            renew=self.enrollment.issuer.renew,
            report=self.report,
            refusals=self.refusals,
            pace=self.throttle.pace,
            rows=partial(answer, self.copies),
            trash=partial(trash.answer, self),
            safe=self._answer_safety,
            may_read=may_read,
        )
        self.joins = self.enrollment.join_server()
        await self.web.start()
        await self.joins.start()
        self.listener = Listener(
            self.contexts,
            web=self.web.protocol,
            join=self.joins.protocol,
            bulk_handler=self.bulk.serve,
            report=self.report,
            refusals=self.refusals,
        )
        self.stage = Stage.LISTENER
        await self._bind(self.host)
        if shown := self.routing.metrics_port:
            await self.metrics_port.start(shown)

    async def _bind(self, own: Host) -> None:
        host, port = split_address(own.listen_address)
        try:
            await self.listener.start(host if own.listen else "", port)  # "" is every interface, over IPv4 and IPv6
        except ListenError:
            if own.listen or own.dial_address or not own.ephemeral:
                raise
            await self.listener.start("127.0.0.1", 0)  # it only dials out, and another job on this machine has the port

    async def _answer_safety(self, body: bytes) -> object:
        if self.inspect_for_peer is None:
            return MemberVerdict(why=Reason(Code.AGENT_STARTING, "its agent is starting; ask again"))._asdict()
        return await self.inspect_for_peer(body)

    async def stop(self) -> None:
        """Stop the producers of work, then the threads, then the storage. Safe after a start that failed halfway."""
        self.speculative_uploader.stop()
        if self.stage >= Stage.CORE:
            await self.ingestor.stop()
        self.live.close()
        self.directories.replicas.close()
        if self.stage >= Stage.SESSIONS:
            await self.sessions.stop()
        if self.stage >= Stage.TRANSFERS:
            self.throttle.close()
            await asyncio.gather(
                asyncio.to_thread(self.transfers.stop, STOP_SECONDS), asyncio.to_thread(self.bulk.stop, STOP_SECONDS)
            )
        if self.stage >= Stage.LISTENER:
            await self.listener.stop()
            await self.joins.stop()
            await self.web.stop()
        await self.metrics_port.stop()
        if self.stage >= Stage.CORE:
            await self.committer.settle()
        self.executor.stop()
        await cancel_and_wait(*self._tasks)
        self.threads.shutdown(wait=True, cancel_futures=True)
        self.writer.shutdown(wait=True)
        self.catalog.close()
        if self.stage >= Stage.BLOBSTORE:
            await asyncio.to_thread(self.blobstore.close)
        if self.stage >= Stage.WAL:
            self.wal.close()
            self.store_monitor.close()
        if self.stage >= Stage.MANIFEST:
            await self.manifest.close()

    # --- callbacks from threads ---

    def _withdrawn_from_thread(self, place: Place, why: str) -> None:
        unreplicated = self.store.shared and self.pending.protects(place.digest)
        aside = self.blobstore.of_root_peers(place.digest) if unreplicated else None
        is_live = self.stage >= Stage.CORE and place.path in self.ingestor.databases
        vacated = self.blobstore.revalidator.links.is_vacated(place, self.blobstore.trees)
        self.post_from_thread(e.Withdrawn(place, why, aside=aside, is_live=is_live, vacated=vacated))

    def _damaged_from_thread(self, place: Place, why: str) -> None:
        self.damaged += 1
        self.report_from_thread(Report("error", "damaged", why))
        self.post_from_thread(e.Withdrawn(place, why, damaged=True))

    def _recognised_from_thread(self, place: Place, now: Place) -> None:
        vacated = now.private and self.blobstore.revalidator.links.is_deleted(place.path, place.digest)
        self.post_from_thread(e.Withdrawn(place, f"{place.path} was moved or restored", aside=now, vacated=vacated))

    # --- reconfiguration ---

    def change_fleet(self, fleet: Fleet) -> None:
        """Apply a changed cluster configuration. Limits, artifact kinds and peers change without a restart."""
        scope = self.contexts.identity.facts.scope
        if scope and self._scope not in (None, scope):  # a reload has read the certificate of another token
            self._scope = scope
            self.post(e.ScopeChanged(scope))
        role = stored_role(self.directory)  # another token may have changed it
        self.fleet = on_this_machine(fleet, self.node, self.env, self.machine, self._laptop, bool(self._scope), role)
        ignored = overridden(self._told, fleet, self.node, self.env)
        messages = [f"the change of `{setting}` has no effect: ${ignored[setting]} is set" for setting in ignored]
        self._told = fleet
        self.tunnel_routes = tunnel_routes(fleet, stored_tunnel(self.directory))
        for message in messages + self.not_applied():
            self.report(Report("warning", "not_applied", message))
        self.space.set_limits(DiskLimits.of(self.routing))
        self.limits.apply()
        self.delivery_monitor.sweep_soon()
        self.deliveries.follow_fleet()
        self.external.buckets.follow_fleet()
        self.spawn_persistent(self._watch_again)

    async def _watch_again(self) -> None:
        """Restart the file watcher once the root responds: on a hung mount, that would block the event loop."""
        await self.store_monitor.probe(HANG_SECONDS)
        while self.store_monitor.hangs():  # noqa: ASYNC110 - a hang lasts for minutes
            await asyncio.sleep(PROBE_SECONDS)
        await self.ingestor.watch()

    def not_applied(self) -> list[str]:
        """List the settings of the hosts file that are not in effect, each with its remedy."""
        waiting = needing_restart(self._started_with, self.fleet, self.node)
        sentences = [f"the change of `{name}` takes effect only when the agent is restarted" for name in waiting]
        return [*sentences, self._root_warning] if self._root_warning else sentences

    def found_spot(self, why: str) -> None:
        """Mark this node as ephemeral because its provider reports a spot instance. The hosts file overrides it."""
        if not self.machine.ephemeral:
            self.machine = replace(self.machine, ephemeral=why)
            self.change_fleet(self._told)

    async def exposure(self) -> Exposure:
        """Measure what would be lost with this node. For the cluster's only holder, that includes its guests' data."""
        own = self.core.outbound.survival(lambda record: bool(self.external.buckets.having(record)))
        if not self.core.ctx.only_copy:
            unsent = await only_copies(self, self.external.buckets, STATUS_PAGES_MAX)
            lost_bytes = own.lost_bytes + size_of_all(unsent)
            return replace(own, lost_artifacts=own.lost_artifacts + count_artifacts(unsent), lost_bytes=lost_bytes)
        totals = await self.manifest.queries.totals()
        counts = {each.kind: each.artifacts for each in totals.kinds if each.kind != RESERVED_KIND}
        _, held_bytes = await self.manifest.queries.held()
        lost_bytes = max(held_bytes, own.lost_bytes)  # small artifacts may be only in the WAL
        return replace(own, lost_artifacts=sum(counts.values()), lost_bytes=lost_bytes, lost_kinds=tuple(counts))

    async def render_metrics(self) -> bytes:
        runs = await self.run_monitor.recent_in_turns()
        return await metrics.render(self, runs, await self.exposure(), self.delivery_monitor, self.health)
