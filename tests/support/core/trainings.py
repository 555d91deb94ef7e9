"""Simulated trainings at real sizes, on default settings apart from the rate limits.

The nodes run the real core. A trainer writes each save beside the previous one, and then deletes that. Its disk counts
a file once while the agent holds it too, as a hard link does. To save CPU, the clocks jump to the next save once the
cluster is idle.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from random import Random

from protocol.events import VolumeMeasured
from protocol.fleet import Bandwidth, Fleet, Host, Routing
from protocol.retention import save_retention
from protocol.scope import GuestScope
from protocol.shares.records import Share
from protocol.streams.sharing import ShareWriter
from protocol.streams.summary import Summary
from protocol.values import Digest
from simulations.checks.headroom import TrainerDisk
from simulations.checks.runs import RunRules
from simulations.checks.saves import TrueSave
from simulations.fakes.node import SimNode
from simulations.fakes.uplinks import Uplinks
from simulations.workloads.jobs import Host as JobHost
from simulations.workloads.jobs import hosts_of
from simulations.workloads.options import Options
from simulations.workloads.programs import Program, declare, run_program
from simulations.workloads.run_directories import Layout, files_of, with_save
from simulations.workloads.run_watches import RunWatch, Workspace
from simulations.world import World, gc_disabled

MB, GB = 10**6, 10**9
STREAM = "watch/run7"
ONE_WAY_MS = 75
START_MS = 5_000  # by then the nodes have connected
POLL_MS = 1_000
IDLE_MS = 6_000  # from the last save's durability to the jump of the clocks: the time to prune
WRITES = 8  # per save; the agent measures the volume after each


@dataclass(frozen=True)
class Training:
    """One job and its cluster. Sizes are those of a whole save, and each host writes an equal share."""

    save_bytes: int
    saves: int
    interval_ms: int
    uplink: int  # of each host, in bytes per second
    holder_uplink: int
    hosts: int = 1
    holders: int = 2
    are_guests: bool = True
    disk_saves: float = 3.5  # the size of each host's disk, in its shares
    has_hidden_quota: bool = False  # the hosts' disks report the free space of a large pool
    holder_saves: float = 3.5
    quota_bytes: int = GuestScope().quota_bytes

    @property
    def share_bytes(self) -> int:
        return self.save_bytes // self.hosts

    @property
    def bound_ms(self) -> float:
        """The time that the uplinks need to send one save once."""
        return self.share_bytes * 1000 / self.uplink


@dataclass
class Outcome:
    saved_ms: dict[int, int] = field(default_factory=dict)  # by the number of the save
    durable_ms: dict[int, int] = field(default_factory=dict)
    out_of_space: list[int] = field(default_factory=list)  # the saves that a trainer could not write
    sent_bytes: int = 0  # by the job's hosts
    staged_bytes: int = 0  # on the holders at the end
    given_up: int = 0  # saves, by the job's hosts
    violations: list[str] = field(default_factory=list)

    @property
    def delays_ms(self) -> list[int]:
        return [at_ms - self.saved_ms[number] for number, at_ms in self.durable_ms.items()]


class Volume:
    """A host's disk, with its trainer's files."""

    def __init__(self, node: SimNode, training: Training, holders: list[SimNode]) -> None:
        self.node, self.share_bytes = node, training.share_bytes
        self._holders = holders
        self.files: dict[Digest, int] = {}
        self._deleted: list[dict[Digest, int]] = []  # the saves, oldest first
        self.hidden_bytes = 10**15 if training.has_hidden_quota else 0
        self.truth = node.env.oracle.trainers[node.name] = TrainerDisk(training.share_bytes)
        node.store.capacity_bytes = int(training.disk_saves * training.share_bytes)

    def replace_save(self, files: dict[Digest, int]) -> Program:
        """Write a save, and then delete the previous one. Raises OSError if the disk is full."""
        for number in range(1, WRITES + 1):
            self.truth.written_bytes = self.share_bytes * number // WRITES
            self.measure()
            if self.node.store.free_bytes() < 0:
                self.truth.written_bytes = 0
                raise OSError("no space left on device")
            yield 200
        self.node.store.by_user |= dict.fromkeys(self.files, self.node.env.schedule.now_ms)
        self.truth.deleted.update(self.files)
        self._deleted.append(self.files)
        self.files, self.truth.written_bytes = files, 0

    def measure(self) -> None:
        """Report the free space and the files that only the agent holds, as the agent does."""
        node, store = self.node, self.node.store
        unlinked_bytes = sum(size for digest, size in self.files.items() if not store.holds(digest))
        store.other_bytes = self.truth.written_bytes + unlinked_bytes
        held = tuple(place for place in node.core.held_saves.files() if place.digest not in self.files)
        free_bytes = store.free_bytes() - node.core.ctx.routing.min_free_bytes + self.hidden_bytes
        self.truth.surplus.update(self._surplus())
        node.handle(
            VolumeMeasured(0, free_bytes, self.share_bytes, held, has_watch=True, is_space_known=not self.hidden_bytes)
        )

    def _surplus(self) -> list[Digest]:
        """Return the files of the deleted saves but one: the oldest that is being uploaded, or else the newest."""
        held = [save for save in self._deleted if any(map(self.node.store.holds, save))]
        if len(held) < 2:
            return []
        arriving = {digest for holder in self._holders for digest in holder.blobstore.staged}
        staying = next((save for save in held if arriving.intersection(save)), held[-1])
        return [digest for save in held if save is not staying for digest in save]


class Cluster(ABC):
    """Runs one training. Subclasses store the saves, as the agent does for one host or for several."""

    def __init__(self, training: Training, seed: int = 1) -> None:
        self.training, self.random, self.outcome = training, Random(seed), Outcome()
        self.world = world = _world_for(training, seed)
        self.nodes = [*world.nodes.values(), *world.guests.values()]
        self.holders, self.hosts = self.nodes[: training.holders], self.nodes[training.holders :]
        self.volumes = [Volume(node, training, self.holders) for node in self.hosts]
        self.skipped_ms = 0

    @property
    def now_ms(self) -> int:
        return self.world.schedule.now_ms + self.skipped_ms

    @gc_disabled()
    def run(self) -> Outcome:
        training, world, outcome = self.training, self.world, self.outcome
        world.start()
        world.schedule.run_until(START_MS)
        self.begin()
        for number in range(1, training.saves + 1):
            self.save(number)
            next_ms = self.now_ms + (training.interval_ms if number < training.saves else int(4 * training.bound_ms))
            self._run_until_idle(number, next_ms)
            self._skip(next_ms - self.now_ms)
        outcome.sent_bytes = sum(world.env.streams.uplinks.sent_bytes(node.name) for node in self.hosts)
        outcome.staged_bytes = sum(each.space_bytes for node in self.holders for each in node.blobstore.staged.values())
        outcome.given_up = sum(node.core.held_saves.given_up_count for node in self.hosts)
        outcome.violations = list(world.oracle.violations)
        return outcome

    def _run_until_idle(self, number: int, until_ms: int) -> None:
        durable_ms, schedule = self.outcome.durable_ms, self.world.schedule
        while self.now_ms < min(until_ms, durable_ms.get(number, until_ms) + IDLE_MS):
            schedule.run_until(schedule.now_ms + POLL_MS)
            for waiting in self.outcome.saved_ms.keys() - durable_ms.keys():
                if self.is_durable(waiting):
                    durable_ms[waiting] = self.now_ms

    def _skip(self, duration_ms: int) -> None:
        for node in self.nodes if duration_ms > 0 else ():
            node.skip_time(duration_ms)
        self.skipped_ms += max(0, duration_ms)

    def write(self, number: int, volume: Volume, files: dict[Digest, int]) -> Program:
        try:
            yield from volume.replace_save(files)
        except OSError:
            self.outcome.out_of_space.append(number)
        self.outcome.saved_ms[number] = self.now_ms

    def have_copies(self, files: dict[Digest, int]) -> bool:
        """Whether two holders' disks have each of these files."""
        return all(sum(holder.store.holds(digest) for holder in self.holders) >= 2 for digest in files)

    @abstractmethod
    def begin(self) -> None:
        """Set up the job, once the nodes have connected."""

    @abstractmethod
    def save(self, number: int) -> None:
        """Start to write and store a save."""

    @abstractmethod
    def is_durable(self, number: int) -> bool:
        """Whether a save has its copies, and the job's first host knows that."""


class OneHost(Cluster):
    """A watched directory with saves like those of an 8B model: four files of weights, and the optimizer state."""

    def begin(self) -> None:
        (node,), save_bytes = self.hosts, self.training.save_bytes
        self.layout = Layout(True, 1, save_bytes, shard_bytes=(save_bytes // 13,) * 4)
        self.rules = RunRules(self.world.oracle, STREAM, 0)
        self.space = Workspace(terms=Summary("watch", "", 1, "hash train", path="/out"))
        self.space.attempt = self.rules.began("token", node.name, True, "")
        self.watch = RunWatch(node, self.space, self.layout, self.rules, self.random)
        self.files: dict[int, dict[Digest, int]] = {}
        self._changed_ms = self._due_ms = self.now_ms
        run_program(node, self._watch())

    def _watch(self) -> Program:
        """Commit each save at once, and prune as often as the agent does."""
        while True:
            if self.space.content.saves and self.now_ms >= self._due_ms:
                yield from self.watch.update()
                self.volumes[0].measure()
                self.rules.skipped_ms = self.skipped_ms
                self.rules.check()
                self._due_ms = self.now_ms + min(15_000, (self.now_ms - self._changed_ms) // 4)
            yield 500

    def save(self, number: int) -> None:
        run_program(self.hosts[0], self._save(number))

    def _save(self, number: int) -> Program:
        content = with_save(self.space.content, self.layout, 100 * number, self.random)
        self.files[number] = files_of(content.saves[-1], self.layout)
        yield from self.write(number, self.volumes[0], self.files[number])
        self.space.content = content
        self._changed_ms = self._due_ms = self.now_ms

    def is_durable(self, number: int) -> bool:
        if not self.have_copies(self.files[number]):
            return False
        view = self.watch.view
        return any(Summary.of(each).step == 100 * number and view.is_durable(each) for each in view.snapshots(STREAM))


class ManyHosts(Cluster):
    """A job whose hosts each write the files of eight ranks."""

    def begin(self) -> None:
        self.job_hosts = hosts_of("attempt", self.hosts, ranks=8)
        self._saves: dict[int, TrueSave] = {}

    def save(self, number: int) -> None:
        size = self.training.share_bytes // 8
        files = [{self.random.randbytes(32): size for _ in range(8)} for _ in self.hosts]
        stores = [node.store for node in self.hosts]
        save = self._saves[number] = TrueSave(f"{STREAM}/step-{number}", stores, files, "attempt", progress=number)
        self.world.jobs.rules.saves.append(save)
        for host in self.job_hosts:
            run_program(host.node, self._save(number, host))

    def _save(self, number: int, host: JobHost) -> Program:
        node, save, volume = host.node, self._saves[number], self.volumes[host.job.host]
        yield from self.write(number, volume, save.files[host.job.host])
        share = Share(keep_last=3, began_ms=node.clock_ms(), saved_ms=node.clock_ms())
        writer = ShareWriter(node.core.streams, save.name, host.job, str(number))
        yield from self.world.jobs.store(node, writer, save, share)
        volume.measure()
        yield from self._follow(number, host, writer.epoch)

    def _follow(self, number: int, host: JobHost, epoch: str) -> Program:
        """Make space for a save until it is durable. The first host also prunes whenever the save has advanced."""
        core, state = host.node.core, None
        began_ms, space_ms = self.now_ms, self.now_ms + 1_000
        while number == max(self._saves) and (save := core.streams.save(self._saves[number].name, epoch)):
            before, state = state, (save.is_announced, save.is_whole and core.streams.has_copies(save.records))
            if state != before and not host.job.host:
                yield from declare(save_retention.plan(core.streams, STREAM).events())
            if state[1]:
                return
            is_refused = any(pending.no_space for pending in core.backlog.open.values())  # saves CPU
            if self.now_ms >= space_ms and is_refused:
                space_ms = self.now_ms + 10_000
                yield from declare(save_retention.plan_for_space(core.streams, core.rotation, STREAM).events())
            yield min(5_000, max(200, (self.now_ms - began_ms) // 16))
            self.volumes[host.job.host].measure()

    def is_durable(self, number: int) -> bool:
        true = self._saves[number]
        if not all(map(self.have_copies, true.files)):
            return False
        view = self.hosts[0].core.streams
        return any(save.head is not None and view.is_durable(save.head) for save in view.saves(true.name))


def _world_for(training: Training, seed: int) -> World:
    hosts = {}
    for number in range(training.holders):
        name = f"holder-{number}"
        hosts[name] = Host(name, f"10.0.0.{number + 1}:7946", bandwidth_limit=Bandwidth(training.holder_uplink))
    for number in range(0 if training.are_guests else training.hosts):
        name = f"trainer-{number}"
        hosts[name] = Host(name, f"10.0.1.{number + 1}:7946", ephemeral=True)
    fleet = Fleet("simulated", Routing(bandwidth_limit=Bandwidth(training.uplink)), hosts=hosts)
    capacity_bytes = int(training.holder_saves * training.save_bytes)
    guests = training.hosts if training.are_guests else 0
    options = Options(len(hosts), guests=guests, capacity_bytes=capacity_bytes, equal_latency_ms=ONE_WAY_MS)
    world = World(options, fleet, seed)
    world.env.folders = True
    world.env.streams.uplinks = Uplinks(world.schedule, fleet, world.oracle, training.holder_uplink)
    for guest in world.guests.values():
        guest.scope = GuestScope((), ("watch/*",), training.quota_bytes, "token")
    return world
