"""A simulated node, which executes the real core's effects on simulated disks and networks.

The node may crash between any two effects: `planned_crash` counts down at each effect and at each step of a commit
or publication, and the process dies at zero. Only the state on its disks survives.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any

from protocol import effects as f
from protocol.core import NodeCore
from protocol.effects import INLINE_BYTES_MAX, Entry, Inline, PrivateCopy, Source
from protocol.events import (
    Boot,
    DiskChanged,
    Event,
    FilesChecked,
    HeldChecked,
    Indexed,
    MarkSeen,
    PrivateListed,
    Published,
    Reserved,
    Scanned,
    Timer,
    Withdrawn,
)
from protocol.gossip.rumors import pages
from protocol.messages import Hello, Lacking, Message, RowsMessage
from protocol.names import OWN_FOLDER, private_facts, rescued_path
from protocol.scope import GuestScope
from protocol.shares.records import is_shared
from protocol.swim.view import NOTHING, Base
from protocol.values import STORE_BYTES, Batch, Digest, NodeId, Place, Record, RecordKey
from simulations.checks.rules import answers, deletions, originals, records, traffic, writes
from simulations.engine.disks import EPOCH_MS, LocalDisk, SimFile, StoreDisk
from simulations.engine.manifest import MemoryCatalog, Tables
from simulations.engine.meters import Meter
from simulations.engine.rng import between
from simulations.engine.schedule import Act
from simulations.fakes.blobstore import Publishing, SimBlobStore
from simulations.fakes.buckets import Uploader
from simulations.fakes.commits import SimCommitter
from simulations.fakes.delivery import CHECK_MS, check_delivery, take_inventory
from simulations.fakes.environment import Environment
from simulations.fakes.snapshot_sync import SimTables
from simulations.fakes.speculative import SimSpeculativeUploader
from simulations.fakes.speculative_receiver import SimSpeculativeReceiver
from simulations.fakes.trash import SimTrash
from simulations.fakes.watcher import SimWatcher

HEARTBEAT_MS = 8_000  # a process that stalls for longer loses its sessions
SPACE_MS = 2_000  # the interval of disk checks
SPACE_REPORT_MS = 10_000  # the core gets the disk state at least this often
RESERVE_MS = 2
PUBLISH_MS = 6  # fdatasync and rename of a batch
PAGE_ROWS = 200  # smaller than in the agent, so that small runs stream several pages


class ProcessCrashed(Exception):
    """Raised to crash the node's process immediately."""


@dataclass(slots=True)
class PlannedCrash:
    """A crash that happens once the process has passed some more crash points."""

    points_left: int = 0  # 0 if no crash is planned
    is_power_loss: bool = False


class SimNode:
    """One machine, and the agent's processes that run on it one after another."""

    def __init__(self, name: NodeId, env: Environment, store: StoreDisk, disk: LocalDisk, random: Random) -> None:
        # The machine. These outlive a process.
        self.name = name
        self.env = env  # the network, the schedule and the oracle, which all nodes share
        self.store = store  # the root, which several nodes may share
        self.disk = disk  # the data directory, with the manifest and the WAL
        self.random = random
        self.meter = Meter()  # counts traffic and disk usage for the report
        self.scope: GuestScope | None = None  # from its certificate, if it is a guest
        self.gone = False  # the machine is destroyed
        self.switched_off = False  # `start` does nothing
        self.clock_offset_ms = 0  # how far its wall clock is ahead of the simulation's time
        self._image: tuple[dict[str, SimFile], tuple[Tables, int, dict[RecordKey, Entry]]] | None = None  # both disks
        self._has_links = False  # the last process's unsynced hard links to its replicas have survived

        # The parts of the agent. `start` creates those that have no value here.
        self.blobstore = self._new_blobstore()
        self.watcher = SimWatcher(self)
        self.uploader = Uploader(self)  # to buckets
        self.tables = SimTables(self)  # serves and applies snapshot syncs
        self.core: NodeCore | Any
        self.committer: SimCommitter
        self.trash: SimTrash
        self.on_document: Callable[[], None] = lambda: None  # see workloads/configurations.py
        self._perform: dict[type, Callable[[Any], None]] = self._table()  # by the type of effect

        # The faults that workloads inject.
        self.planned_crash = PlannedCrash()
        self.commits_fail = False  # each write to the WAL or the manifest returns an error
        self.stalled = False  # the process is paused
        self.is_future_release = False  # its messages have unknown fields

        # The current process.
        self.up = False
        self.process_id = 0  # changes at each start and each end, which cancels the actions of the earlier process
        self.next_seed = 0  # for the next process's core, if it was drawn in advance
        self._process_offset_ms = 0  # `clock_offset_ms` at the start, less the time for which the clock was frozen
        self._performing = False  # the effects of an event are being executed
        self._stalled_actions: list[tuple[int, Act, tuple[Any, ...]]] = []  # with their process ids and arguments
        self._timers: dict[str, int] = {}  # when each token is due
        self._reported_space: tuple[bool, bool] | None = None  # whether replicas and local puts had space
        self._reported_space_ms = 0  # when the core was last told that

        # Incoming uploads, by sender and transfer number.
        self.reserved_uploads: dict[tuple[NodeId, int], None] = {}  # they have space, and have not begun
        self.running_uploads: dict[tuple[NodeId, int], None] = {}

    def _new_blobstore(self) -> SimBlobStore:
        env, name = self.env, self.name
        blobstore = SimBlobStore(name, self.store, self.disk, env.fleet.routing_for(name), self.random)
        blobstore.on_trouble = self.count_hit
        blobstore.on_full = lambda: env.optimizations.short_of_space(self.name)
        blobstore.seconds = lambda: self.clock_ms() / 1000
        blobstore.on_replace = lambda path, there, record: writes.replacing(env.oracle, name, path, there, record)
        blobstore.may_set_aside = lambda path: self.core.ctx.fleet.in_replicas_folder(path)  # noqa: PLW0108
        blobstore.recorded = lambda path, inode: (path, inode) in self.watcher.claims.recorded
        return blobstore

    # --- starting and stopping ---

    def start(self, base: Base = NOTHING) -> None:
        """Start the agent from the state on its disks. `base` is the initial membership of a pre-converged cluster."""
        if self.up or self.gone or self.switched_off:
            return
        self.up = True
        self.process_id += 1
        self.disk.boots += 1
        self._process_offset_ms = self.clock_offset_ms
        self._timers.clear()
        self._reported_space = None
        pending = tuple(self.blobstore.followed(self.disk.pending()))
        self.disk.catalog.apply([Batch(places=self.blobstore.unrecorded())])
        if pending:
            self.count_hit("booted_with_pending")
        self.env.oracle.booted(self.name, pending)
        seed = self.next_seed or self.random.getrandbits(32)
        self.next_seed = 0
        core = partial(NodeCore, many_rows=self.env.many_rows) if self.env.many_rows else NodeCore
        if self.scope is not None:
            core = partial(NodeCore, scope=self.scope)
        self.core = core(
            self.name, self.store.store, self.env.fleet, self.disk.catalog, Random(seed), self.disk.boots, base
        )
        self.tables.boot()
        self.trash = SimTrash(self.name, self.store, self.disk, self.clock_ms)
        self.committer = SimCommitter(self, self.disk, self.random, self.env.oracle)
        self.watcher.speculative_uploader = SimSpeculativeUploader(self, self.env.streams)
        self.env.streams.deltas.receivers[self.name] = SimSpeculativeReceiver(self)
        backups = self.uploader.boot([entry.record for entry in pending])
        self.handle(Boot(pending, self.disk.catalog.last_hlc(), backups, self.disk.acknowledged))
        self._poll_space()
        self.watcher.start()
        self.later(0, take_inventory, self, self.watcher, self._has_links)
        self.later(CHECK_MS, check_delivery, self)

    def crash(self, power: bool) -> None:
        """Kill the process. With `power`, unsynced writes may be lost too."""
        if not self.up:
            return
        self.count_hit("power_lost" if power else "killed")
        self._end(power, quick=not power)

    def _end(self, power: bool, quick: bool) -> None:
        self.up = False
        self._has_links = not (power or self.store.shared)  # a root peer's replicas have no link of ours
        self.process_id += 1
        self.planned_crash.points_left = 0
        self.stalled = False
        self._stalled_actions.clear()
        self.reserved_uploads.clear()
        self.running_uploads.clear()
        self.env.trace.note(self.env.schedule.now_ms, self.name, "down")
        lost = self.disk.crash(self.committer.unsynced, power, self.random)
        if lost:
            self.count_hit("wal_tail_lost")
        self.store.crash(self.name, power, self.random, self.env.schedule.now_ms)
        self.blobstore.forget_reservations()
        self.env.network.node_down(self.name, quick)
        self.env.oracle.down(self.name)

    def vanish(self) -> None:
        if self.gone:
            return
        self.crash(power=True)
        self.gone = True
        self.store.gone = not self.store.shared  # a shared root is on a server that outlives its clients
        self.env.oracle.vanished(self.name)
        self.count_hit("vanished")

    def replace_machine(self) -> None:
        """Start a new machine with empty disks under the name of this destroyed one."""
        self.disk = LocalDisk(MemoryCatalog(self.env.fleet.cluster, self.name))
        self._mount_empty_root()
        self.uploader = Uploader(self)
        self.gone = self.switched_off = False
        self.env.oracle.replaced(self.name, self.store, self.disk)
        self.count_hit("machine_replaced")
        self.start()

    def lose_root(self) -> None:
        """Delete the node's file storage while the agent runs. The manifest and the WAL survive."""
        self.env.oracle.lost_root(self.name)
        self.store.set_back({})
        self.store.gone = True
        self.count_hit("root_lost")
        self._report_space()

    def renew_root(self) -> None:
        """Restart the agent on an empty storage directory with a new UUID, after the old one was lost."""
        if self.gone or not self.store.gone:
            return
        self.crash(power=False)
        self.env.oracle.lost_root(self.name)  # also void what it accepted since the root was removed
        self._mount_empty_root()
        self.env.oracle.renewed(self.name, self.store, self.disk)
        self.start()

    def _mount_empty_root(self) -> None:
        uuid = self.random.randbytes(STORE_BYTES)
        self.store = StoreDisk(uuid, False, self.store.capacity_bytes, ephemeral=self.store.ephemeral)
        self.blobstore = self._new_blobstore()
        self._image = None

    def stall(self, duration_ms: int, clock_too: bool) -> None:
        """Pause the process. With `clock_too`, its clock stops as well, as in a suspended machine."""
        if not self.up or self.stalled:
            return
        self.stalled = True
        self.count_hit("clock_frozen" if clock_too else "stalled")
        if duration_ms > HEARTBEAT_MS:
            self.env.network.lose_touch(self.name)
        self.env.schedule.after(duration_ms, self._resume, self.process_id, duration_ms if clock_too else 0)

    def _resume(self, process_id: int, missed_ms: int) -> None:
        """End a stall and run the queued actions in order."""
        if self.process_id != process_id:
            return
        self._process_offset_ms -= missed_ms
        self.stalled = False
        waiting, self._stalled_actions = self._stalled_actions, []
        for act_process_id, act, args in waiting:
            self._in_process(act_process_id, act, args)

    def take_image(self) -> None:
        """Take an image of the machine, unless its store is shared or lost."""
        if not self.store.shared and not self.store.gone:
            self._image = (self.store.image(), self.disk.image())

    def set_back(self) -> bool:
        """Restore the machine from its image, losing all later state."""
        if self._image is None or self.store.gone:
            return False
        self.crash(power=True)
        files, local = self._image
        held = self.store.held()
        self.store.set_back(files)
        self.disk.set_back(local)
        self.env.oracle.set_back(self.name, held)
        self.count_hit("set_back")
        return True

    def is_ready(self) -> bool:
        """Whether the node would handle an event immediately."""
        return self.up and not self.stalled

    def is_running(self, process_id: int) -> bool:
        """Whether the process that had this id has neither stopped nor restarted."""
        return self.up and self.process_id == process_id

    def later(self, delay_ms: int, act: Act, *args: Any) -> None:
        """Schedule an action that is skipped if this node's process has stopped or restarted by then."""
        if self.up:
            self.env.schedule.after(delay_ms, self._in_process, self.process_id, act, args)

    def _in_process(self, process_id: int, act: Act, args: tuple[Any, ...]) -> None:
        """Run a scheduled action unless the process has restarted since; queue it while the process is stalled."""
        if self.is_running(process_id):
            if self.stalled:
                self._stalled_actions.append((process_id, act, args))
                return
            try:
                act(*args)
            except ProcessCrashed:
                self.crash(self.planned_crash.is_power_loss)

    def crash_point(self, point: str) -> None:
        """Count down to the planned crash, and crash here if it is due."""
        if self.planned_crash.points_left:
            self.planned_crash.points_left -= 1
            if not self.planned_crash.points_left:
                self.count_hit(point)
                raise ProcessCrashed

    def count_hit(self, point: str) -> None:
        self.env.bites[point] = self.env.bites.get(point, 0) + 1

    def clock_ms(self) -> int:
        """The wall clock at startup plus monotonic time, so that it never jumps while the process runs."""
        return EPOCH_MS + self.env.schedule.now_ms + self._process_offset_ms

    def skip_time(self, duration_ms: int) -> None:
        """Advance the clock without any events, whether or not the agent runs."""
        self.clock_offset_ms += duration_ms
        self._process_offset_ms += duration_ms

    # --- the core ---

    def hello(self) -> Hello:
        return self.core.hello()

    def handle(self, event: Event) -> None:
        """Pass an event to the core and execute its effects, unless the process crashes in between."""
        if not self.up:
            return
        if self.stalled:
            self._stalled_actions.append((self.process_id, self.handle, (event,)))
            return
        if self._performing:  # an event caused by an effect waits for the remaining effects
            self.later(0, self.handle, event)
            return
        now_ms = self.env.schedule.now_ms
        self.env.trace.note(now_ms, self.name, type(event).__name__)
        self.env.events[type(event)] = None
        self._performing = True
        try:
            for effect in self.core.handle(event, EPOCH_MS + now_ms + self._process_offset_ms):
                if self.planned_crash.points_left:
                    self.crash_point("crash_between_effects")
                self._perform[type(effect)](effect)
        except ProcessCrashed:
            self.crash(self.planned_crash.is_power_loss)
        finally:
            self._performing = False

    def _table(self) -> dict[type, Callable[[Any], None]]:
        return {
            f.Log: self._durable,
            f.Commit: self._durable,
            f.Release: self._release,
            f.Send: self.send,
            f.Dial: lambda effect: self.env.network.dial(self.name, effect.peer),
            f.Hangup: lambda effect: self.env.network.hangup(self.name, effect.peer, effect.why),
            f.Admit: self._admit,
            f.StreamRows: self._stream_rows,
            f.StreamPrints: self._stream_prints,
            f.ComparePrints: self._compare_prints,
            f.ServeTable: self.tables.serve,
            f.TakeRows: self.tables.take,
            f.Upload: lambda effect: self.env.streams.upload(self, effect),
            f.Abandon: lambda effect: self.env.streams.abandon(self, effect),
            f.MeasureSends: lambda effect: self.later(0, self.env.streams.measure, self, effect),
            f.PauseSends: lambda effect: self.env.streams.pause(self, effect),
            f.Fetch: lambda effect: self.env.streams.fetch(self, effect),
            f.Pull: lambda effect: self.env.streams.pull(self, effect),
            f.CutPull: lambda effect: self.env.streams.cut(self, effect.number),
            f.Reserve: self._reserve,
            f.Unreserve: self._unreserve,
            f.Discard: lambda effect: self.blobstore.discard(effect.digests),
            f.Publish: self._publish,
            f.Unlink: self._unlink,
            f.CheckHeld: self._check_held,
            f.CheckFiles: lambda effect: self.later(RESERVE_MS, self._check_files, effect),
            f.CompareRows: lambda effect: None,  # simulated content has no rows
            f.ReadAgain: lambda effect: None,  # stream faults are random, and corruption is found soon anyway
            f.Mark: lambda effect: self.store.marks.update({self.name: effect.nonce}),
            f.LookForMark: lambda effect: self.later(RESERVE_MS, self._mark_seen, effect),
            f.ClaimFiles: lambda effect: None,
            f.Index: lambda effect: self.later(between(self.random, 0, PUBLISH_MS), self._index, effect),
            f.ListPrivate: lambda effect: self.later(between(self.random, 0, PUBLISH_MS), self._list_private, effect),
            f.SetTimer: self._set_timer,
            f.Answer: self._answer,
            f.Scan: self._scan,
            f.Report: self._report,
            f.DocumentChanged: lambda effect: self.on_document(),
            f.Exit: self._exit,
        }

    # --- effects ---

    def _durable(self, effect: f.Log | f.Commit) -> None:
        if isinstance(effect, f.Log):
            records.logging(self.env.oracle, self.name, effect.entry.record)
            self.uploader.accepted(effect.entry.record)
        self.committer.add(effect)

    def _release(self, effect: f.Release) -> None:
        for record in effect.records:
            deletions.released(self.env.oracle, self.name, record)
        self.committer.release(effect.records)

    def send(self, effect: f.Send) -> None:
        message = effect.message
        traffic.sending(self.env.oracle, self.name, effect.peer, message)
        frame = self.env.network.send(self.name, effect.peer, message)
        self.meter.messages[type(message).__name__] += bool(frame)
        self.meter.control_bytes += len(frame)
        self.env.trace.note(self.env.schedule.now_ms, self.name, f"> {effect.peer} {type(message).__name__}", frame)

    def _admit(self, effect: f.Admit) -> None:
        self.env.network.admit(self.name, effect.peer, effect.instance, effect.refusal)

    def _stream_rows(self, effect: f.StreamRows) -> None:
        if effect.only is None:
            found = list(self.disk.catalog.rows_pages(PAGE_ROWS))
        else:
            found = pages(self.disk.catalog.rows_of(effect.only))
        self._send_slowly(effect.peer, [RowsMessage(page, effect.backlog) for page in found])

    def _stream_prints(self, effect: f.StreamPrints) -> None:
        self._send_slowly(effect.peer, list(self.disk.catalog.fingerprint_pages(PAGE_ROWS)))

    def _compare_prints(self, effect: f.ComparePrints) -> None:
        rows, lacking = self.disk.catalog.compare(effect.prints)
        if lacking:  # immediately: later, the rows might have arrived already
            self.send(f.Send(effect.peer, Lacking(lacking, backlog=True)))
        self._send_slowly(effect.peer, [RowsMessage(page, backlog=True) for page in pages(rows)] if rows else [])

    def _send_slowly(self, peer: NodeId, messages: Sequence[Message]) -> None:
        for index, message in enumerate(messages):
            self.later(index * 3, self.send, f.Send(peer, message))

    def _reserve(self, effect: f.Reserve) -> None:
        only_copies = {item.record.digest for item in effect.parcels if not self._knows_lasting_copy(item.record)}
        writes.reserving(self.env.oracle, self.name, effect, self._reported_space, only_copies)
        self.later(between(self.random, 0, RESERVE_MS), self._reserved, effect, only_copies)

    def _knows_lasting_copy(self, record: Record) -> bool:
        """Whether the manifest lists a copy on a connected persistent node. The oracle does not trust the effect."""
        members = self.core.members
        origin = members.row(record.origin)
        unreported = {each for batch in self.committer.unreported for each in batch.rows.holdings}
        known = {*self.disk.catalog.holdings(record.digest)} - unreported  # the core cannot know of that commit yet
        holders = {(each.node, each.store) for each in known}
        rows = (row for node, row in members.alive.items() if node in members.sessions and (node, row.store) in holders)
        stores = {row.store for row in rows if not (row.ephemeral or row.failed)}
        return not is_shared(record) and bool(stores - {self.core.ctx.store, origin.store if origin else b""})

    def _reserved(self, effect: f.Reserve, only_copies: set[Digest]) -> None:
        peer, transfer = effect.peer, effect.transfer
        missing, refused = self.blobstore.reserve(peer, transfer, effect.parcels, effect.only_copies)
        taken = {item.record.digest for item, why in zip(effect.parcels, refused, strict=True) if not why}
        cap_bytes = self.blobstore.cap_bytes(is_only_copy=bool(taken & only_copies))
        writes.reserved(self.env.oracle, self.name, self.store.used_bytes(), cap_bytes, refused)
        if taken and not self.blobstore.accepting:
            self.count_hit("only_copy_above_cap")
        if peer != self.name and not all(refused):
            self.reserved_uploads[peer, transfer] = None
        self.handle(Reserved(peer, transfer, missing, refused))

    def _unreserve(self, effect: f.Unreserve) -> None:
        self.reserved_uploads.pop((effect.peer, effect.transfer), None)
        self.running_uploads.pop((effect.peer, effect.transfer), None)
        self.blobstore.unreserve(effect.peer, effect.transfer)

    def _publish(self, effect: f.Publish) -> None:
        writes.publishing(self.env.oracle, self.name, effect)
        self.later(between(self.random, 1, PUBLISH_MS), self._rename, effect)

    def _rename(self, effect: f.Publish) -> None:
        self.crash_point("crash_in_publish")
        self.env.optimizations.publishing(self.name, effect.items, self.env.chunks)
        work = self.blobstore.rename(effect.items, self.env.schedule.now_ms)
        for item in work.renamed:
            self.watcher.published(item.path)
        for path, record in work.local:
            self.watcher.in_the_way(path, self.env.fleet.kind_of(record.name))
        self.later(between(self.random, 1, PUBLISH_MS), self._sync, effect.op, work)

    def _sync(self, op: int, work: Publishing) -> None:
        self.crash_point("crash_in_publish")
        done, failed = self.blobstore.sync(work, self.env.schedule.now_ms)
        self.crash_point("crash_in_publish")
        self.env.oracle.unpublished.update((self.store.store, record.key) for record, _ in failed)
        self.handle(Published(op, tuple(done), tuple(failed), tuple(work.moved)))

    def _unlink(self, effect: f.Unlink) -> None:
        if effect.only_unused:
            (place,) = effect.places
            if not self.store.is_same(place) or self.store.growing(place.path) is not None:
                return
            self.count_hit("original_deleted")
            originals.deleting(self.env.oracle, self.name, place, self.clock_ms())
        deletions.unlinking(self.env.oracle, self.name, effect.places)
        self.trash.unlinking(effect)
        self.blobstore.unlink(effect.places)
        for place in effect.places:
            if (effect.why or not place.private) and place.path not in self.store.files:
                why = effect.why or "it was removed with the last version that needed it"
                self.later(0, self.handle, Withdrawn(place, why))

    def _mark_seen(self, effect: f.LookForMark) -> None:
        found = self.store.marks.get(effect.peer) == effect.nonce
        if not found:
            self.count_hit("cloned_disk")  # the peer's root has the same UUID but is a different directory
        self.handle(MarkSeen(effect.peer, effect.nonce, found))

    def _index(self, effect: f.Index) -> None:
        file = self.store.files.get(effect.path)
        is_intact = file is not None and file.digest == effect.record.digest and not file.synced_by
        known = is_intact and file is not None and self.blobstore.recorded(effect.path, file.inode)
        place = None
        if known and file is not None:
            place = replace(self.store.place(effect.path, False), published=not file.users)
        if is_intact and effect.path.startswith(f"{OWN_FOLDER}/"):
            place = self.store.place(effect.path, True)
        self.handle(Indexed(effect.record, place, effect.path))

    def _list_private(self, effect: f.ListPrivate) -> None:
        owners = (*effect.nodes, "") if self.store.shared else effect.nodes
        places = []
        for path, file in self.store.files.items():
            facts = private_facts(path.rpartition("/")[2]) if path.startswith(f"{OWN_FOLDER}/") else None
            if facts and facts[1] in owners and not file.synced_by and self.disk.catalog.place(path) is None:
                places.append(self.store.place(path, True))
        self.handle(PrivateListed(tuple(places), not self.store.gone))

    def _check_held(self, effect: f.CheckHeld) -> None:
        self.later(between(self.random, 0, RESERVE_MS), self._held_checked, effect)

    def _held_checked(self, effect: f.CheckHeld) -> None:
        held = tuple(digest for digest in effect.stays if self._has_file(digest))
        self.handle(HeldChecked(effect.peer, effect.asked, held, effect.audit))

    def _check_files(self, effect: f.CheckFiles) -> None:
        for place in () if self.store.gone else effect.places:
            file = self.store.files.get(place.path)
            if file is None or (self.store.shared and not file.users and file.digest != place.digest):
                self.handle(self.withdrawal(place, "the file was removed or replaced"))
        self.handle(FilesChecked(effect.versions))

    def _set_timer(self, effect: f.SetTimer) -> None:
        self._timers[effect.token] = effect.at_ms
        self.later(effect.at_ms - self.clock_ms(), self._fire, effect)

    def _fire(self, timer: f.SetTimer) -> None:
        if self._timers.get(timer.token) == timer.at_ms:
            del self._timers[timer.token]
            self.handle(Timer(timer.token))

    def _answer(self, effect: f.Answer) -> None:
        answers.answered(self.env.oracle, self.name, effect)

    def _scan(self, effect: f.Scan) -> None:
        self.later(between(self.random, 1, 20), self._scanned, effect)

    def _scanned(self, effect: f.Scan) -> None:
        page, last = self.disk.catalog.scan(effect.after, effect.limit)
        self.handle(Scanned(effect.op, page, last))

    def _report(self, effect: f.Report) -> None:
        self.env.trace.note(self.env.schedule.now_ms, self.name, f"{effect.level} {effect.event}")
        self.env.oracle.reported(self.name, effect)

    def _exit(self, effect: f.Exit) -> None:
        self.count_hit("left")
        answers.left(self.env.oracle, self.name, effect.unsafe)
        self.later(0, self._end, False, True)

    # --- disk state ---

    def report_usage_soon(self) -> None:
        """Give the core the disk's usage at the next check, as the agent does at every check."""
        self._reported_space_ms = -SPACE_REPORT_MS

    def _poll_space(self) -> None:
        self._report_space()
        self.meter.peak_disk_bytes = max(self.meter.peak_disk_bytes, self.store.used_bytes())
        self.trash.collect(self.env.schedule.now_ms, self.blobstore.routing.trash_percent)
        self.later(SPACE_MS, self._poll_space)

    def _report_space(self) -> None:
        if self.store.gone:
            self._reported_space = (False, False)
            self.handle(DiskChanged(False, False, 0, 0, trouble=True))
            return
        now = self.env.schedule.now_ms
        space, excess = (self.blobstore.update_accepting(), self.blobstore.local_space()), self.blobstore.excess_bytes()
        if excess or not all(space):
            self.env.optimizations.short_of_space(self.name)
        if excess or space != self._reported_space or now - self._reported_space_ms >= SPACE_REPORT_MS:
            if self._reported_space is not None and not space[0]:
                self.count_hit("cap_reached")
            self._reported_space, self._reported_space_ms = space, now
            self.handle(DiskChanged(*space, self.store.capacity_bytes, self.store.used_bytes(), excess))

    def spool(self, digest: Digest, size: int) -> Source:
        """Make the content of a put durable: inline if it is small, else as a private copy."""
        if size <= INLINE_BYTES_MAX:
            return Inline(digest)
        return PrivateCopy(self.blobstore.keep(digest, size, self.env.schedule.now_ms))

    def reads(self, digest: Digest) -> bool:
        """Whether this node can read the content now, from a file or from its WAL."""
        return self._has_file(digest) or self.disk.inline(digest)

    def _has_file(self, digest: Digest) -> bool:
        """Whether an intact file has the content. Reports changed or missing files to the core."""

        def withdrawn(place: Place) -> None:
            self.later(0, self.handle, self.withdrawal(place, "the file was changed or removed"))

        return self.blobstore.has_file(digest, withdrawn)

    def withdrawal(self, place: Place, why: str) -> Withdrawn:
        """Build the event for a lost file. On NFS, it names a peer's saved copy if the version is unreplicated."""
        rescued = rescued_path(place.digest, place.path)
        if rescued in self.store.files:
            return Withdrawn(place, why, aside=self.store.place(rescued, True), vacated=True)
        unreplicated = self.store.shared and self.disk.protects(place.digest)
        aside = self.blobstore.aside(place.digest) if unreplicated else None
        vacated = (place.path, place.inode) in self.watcher.claims.vacated and place.path not in self.store.files
        return Withdrawn(place, why, aside=aside, vacated=vacated)
