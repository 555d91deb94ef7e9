"""Injects random faults during the safety phase, and heals them at its end."""

from random import Random

from protocol.events import Flush
from protocol.values import NodeId, State
from simulations.checks.further_failures import count_copies
from simulations.engine.links import Cut
from simulations.engine.manifest import MemoryCatalog
from simulations.engine.rng import between
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.options import Options

AWAY_MS = (500, 15_000)  # from a crash to the restart
FUSE_MAX = 60  # the most steps before a planned crash
TROUBLE_MS = (2_000, 12_000)  # how long a disk fails or is full
PARTED_MS = (4_000, 20_000)  # most partitions outlast the heartbeat timeout, so that both sides try to redial
STALL_MS = (500, 12_000)  # from a GC pause to a suspended laptop; most end before the heartbeat timeout
WIPED_MS = (1_000, 45_000)  # from the removal of a root to the restart; a store stops counting after 30 s
CLOG_MS = (1_000, 8_000)
IMAGE_AGE_MS = (2_000, 10_000)  # the age of an image when it is restored
STORM_MS = (5_000, 20_000)  # the start of the storm
STORM_SPREAD_MS = 3_000  # from the first preempted machine to the last
BESIDES_MS = (0, 3_000)  # from the end of the storm to the further failures
BESIDES_MAX = 3
BESIDES_SHARE = 4  # at most one in this many persistent machines
NOTICE_MS = 10_000  # shorter than any provider's, so that the final flush is sometimes incomplete
LEAVE_MS = 4_000  # the deadline of a SIGTERM
ABSENT_FROM_MS = (3_000, 8_000)  # the start of a long absence
SETTLED_MS = 1_000  # the interval for checking whether the other nodes have converged
ABSENCE_DAYS = 125  # tombstones live for 120, certificates for at most 90
FORGOTTEN_MS = (2_000, 30_000)  # from the clock jump to the node's return, during which the others drop tombstones


class Faults:
    """Injects faults into single nodes or the network. Faults may overlap."""

    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], options: Options, seed: int) -> None:
        self.env = env
        self.nodes = nodes
        self.options = options
        self.seed = seed
        self.random = Random(f"{seed}/faults")
        self.healed = False

    def schedule(self) -> None:
        fault_state = self.env.streams.fault_state
        fault_state.breaks, fault_state.lies = self.options.stream_breaks, self.options.stream_lies
        fault_state.stalls = self.options.stream_stalls
        self.env.network.fault_state.loss = self.options.loss
        self.env.network.fault_state.packet_loss = self.options.packet_loss
        for node in self._nodes():
            node.blobstore.trouble = self.options.disk_trouble
        if self.options.skew_ms_max:
            self._skew()
        if self.options.storm:
            self._later(STORM_MS, self._storm)
        if self.options.upgrade:
            self._upgrade()
        if self.options.absence:
            self._later(ABSENT_FROM_MS, self._go_away)
        count = int(self.options.faults_per_second * self.options.busy_ms / 1000) if self.options.weights else 0
        for _ in range(count):
            self.env.schedule.after(self.random.randint(1_000, self.options.busy_ms), self._inject)

    def _nodes(self) -> list[SimNode]:
        return [self.nodes[name] for name in sorted(self.nodes)]

    def _skew(self) -> None:
        """Give every machine a random clock offset from its first start."""
        for node in self._nodes():
            node.clock_offset_ms = between(self.random, -self.options.skew_ms_max, self.options.skew_ms_max)
            self._count_hit("clock_skewed")

    def _inject(self) -> None:
        kinds = [kind for kind, _ in self.options.weights]
        kind = self.random.choices(kinds, weights=[weight for _, weight in self.options.weights])[0]
        node = self.random.choice(self._nodes())
        getattr(self, f"_{kind}")(node)

    def _later(self, bounds_ms: tuple[int, int], act: object) -> None:
        assert callable(act)
        self.env.schedule.after(self.random.randint(*bounds_ms), act)

    def _count_hit(self, point: str) -> None:
        self.env.bites[point] = self.env.bites.get(point, 0) + 1

    # --- crashes ---

    def _fuse(self, node: SimNode) -> None:
        """Plan a crash after a random number of further steps."""
        node.planned_crash.points_left = self.random.randint(1, FUSE_MAX)
        node.planned_crash.is_power_loss = self.random.random() < 0.5
        self._later(AWAY_MS, node.start)
        self.env.schedule.after(AWAY_MS[1] + 1, node.start)

    def _power(self, node: SimNode) -> None:
        node.crash(power=True)
        self._later(AWAY_MS, node.start)

    def _kill(self, node: SimNode) -> None:
        node.crash(power=False)
        self._later(AWAY_MS, node.start)

    def _move(self, node: SimNode) -> None:
        """Stop the machine and copy its disk, which changes the inodes."""
        if not node.store.shared:
            node.crash(power=False)
            node.store.renumber()
            self._count_hit("disk_moved")
            self._later(AWAY_MS, node.start)

    def _leave(self, node: SimNode) -> None:
        """Send SIGTERM, which triggers a final flush, and restart the node later."""
        if node.up:
            process_id = node.process_id
            node.handle(Flush(0, node.clock_ms() + LEAVE_MS, leave=True))
            self.env.schedule.after(LEAVE_MS + self.random.randint(*AWAY_MS), self._start_after_exit, node, process_id)

    def _start_after_exit(self, node: SimNode, process_id: int) -> None:
        if node.is_running(process_id):  # a frozen clock has delayed the end of its flush
            self.env.schedule.after(LEAVE_MS, self._start_after_exit, node, process_id)
        else:
            node.start()

    def _vanish(self, node: SimNode) -> None:
        ephemeral = [n for n in self._nodes() if self.env.fleet.host(n.name).ephemeral and not n.gone]
        if ephemeral and self.random.random() < 0.5:
            self.random.choice(ephemeral).vanish()

    def _replace(self, node: SimNode) -> None:
        """Destroy a machine with its disk. A new one joins under the same name, maybe before peers notice."""
        if not (node.store.shared or node.gone or node.switched_off):
            node.vanish()
            node.switched_off = True
            self._later(AWAY_MS, node.replace_machine)

    def _wipe(self, node: SimNode) -> None:
        """Delete a running agent's root and restart it later, sometimes after peers stop counting its copies."""
        if node.is_ready() and not (node.store.shared or node.store.gone):
            node.lose_root()
            self._later(WIPED_MS, node.renew_root)

    def _lose_backup(self, node: SimNode) -> None:
        node.uploader.lose(everything=self.random.random() < 0.2)

    def _clock(self, node: SimNode) -> None:
        """Change the wall clock and restart the agent, which reads it only at startup."""
        node.clock_offset_ms = self.random.randint(-self.options.clock_ms_max, self.options.clock_ms_max)
        self._count_hit("clock_jumped")
        self._kill(node)

    def _stall(self, node: SimNode) -> None:
        node.stall(between(self.random, *STALL_MS), clock_too=False)

    def _freeze(self, node: SimNode) -> None:
        node.stall(between(self.random, *STALL_MS), clock_too=True)

    def _set_back(self, node: SimNode) -> None:
        node.take_image()
        self._later(IMAGE_AGE_MS, lambda: self._restore(node))

    def _restore(self, node: SimNode) -> None:
        if not self.healed and node.set_back():
            self._later(AWAY_MS, node.start)

    def _go_away(self) -> None:
        """Switch one node off. After the workload, once the others have converged, advance all clocks by months."""
        node = self.random.choice(self._nodes())
        node.crash(power=False)
        node.switched_off = True
        self.env.schedule.after(SETTLED_MS, self._months_later, node)

    def _months_later(self, absent: SimNode) -> None:
        """Advance all clocks by months and restart the other nodes. The absent node must then rejoin."""
        others = [node for node in self._nodes() if node is not absent]
        agreed = len({node.disk.catalog.sketch().fold() for node in others}) == 1
        swept = all(_is_swept(node.disk.catalog) for node in others)  # a real cluster would have had months to sweep
        if not (self.healed and agreed and swept and all(node.up for node in others)):
            self.env.schedule.after(SETTLED_MS, self._months_later, absent)
            return
        for node in self._nodes():
            node.clock_offset_ms += ABSENCE_DAYS * 24 * 3_600_000
        for node in others:
            node.crash(power=False)
            node.start()
        self._later(FORGOTTEN_MS, lambda: self._rejoin(absent))

    def _rejoin(self, node: SimNode) -> None:
        self._count_hit("joined_anew")
        node.disk.forget_cluster()
        self.env.oracle.forgot_cluster(node.name)
        node.switched_off = False
        node.start()

    def _storm(self) -> None:
        """Preempt all ephemeral machines, and give every second one a notice."""
        doomed = [n for n in self._nodes() if self.env.fleet.host(n.name).ephemeral and not n.gone]
        for index, node in enumerate(doomed):
            notice_ms = NOTICE_MS if index % 2 else 0
            if notice_ms and node.up:
                self._count_hit("notice_given")
                node.handle(Flush(0, node.clock_ms() + notice_ms, leave=True))
            self.env.schedule.after(notice_ms + between(self.random, 0, STORM_SPREAD_MS), node.vanish)
        self.env.schedule.after(NOTICE_MS + STORM_SPREAD_MS + 1, self._after_storm)

    def _after_storm(self) -> None:
        """Count the remaining copies, and in some runs destroy persistent machines too."""
        self.env.left = count_copies(self.env.oracle)
        random = Random(f"{self.seed}/besides")
        if random.random() < self.options.besides:
            mortal = [n for n in self._nodes() if not (n.gone or n.store.shared or self._is_excluded(n))]
            for node in random.sample(mortal, min(random.randint(1, BESIDES_MAX), len(mortal) // BESIDES_SHARE)):
                self._count_hit("died_besides")
                self._later(BESIDES_MS, node.vanish)

    def _is_excluded(self, node: SimNode) -> bool:
        return self.env.fleet.host(node.name).excluded

    def _upgrade(self) -> None:
        """Restart each node in turn with a future version, before the workload ends."""
        nodes = self._nodes()
        gap_ms = self.options.busy_ms // (len(nodes) + 1)
        for index, node in enumerate(nodes):
            self.env.schedule.after((index + 1) * gap_ms - LEAVE_MS, self._replace_version, node)

    def _replace_version(self, node: SimNode) -> None:
        self._leave(node)
        node.is_future_release = True
        self._count_hit("upgraded")

    # --- networks ---

    def _one_way(self, node: SimNode) -> None:
        here = {name: None for name in sorted(self.nodes) if self.random.random() < 0.5}
        there = {name: None for name in sorted(self.nodes) if name not in here}
        cut = Cut(here, there, both=False)
        self.env.network.cut(cut)
        self._later(PARTED_MS, lambda: self.env.network.mend(cut))

    def _firewall(self, node: SimNode) -> None:
        """Block a node's inbound connections. Outbound dials and existing sessions still work."""
        walled = self.env.network.fault_state.walled
        walled[node.name] = None
        self._count_hit("port_closed")
        self._later(PARTED_MS, lambda: walled.pop(node.name, None))

    def _clog(self, node: SimNode) -> None:
        """Delay everything that a node sends for a while."""
        until_ms = self.env.schedule.now_ms + between(self.random, *CLOG_MS)
        for peer in sorted(self.nodes):
            self.env.network.clog(node.name, peer, until_ms)

    def _partition(self, node: SimNode) -> None:
        sides = {name: self.random.randint(0, 1) for name in sorted(self.nodes)}
        self.env.network.partition(sides)
        self._later(PARTED_MS, lambda: self.env.network.partition({}))

    # --- disks ---

    def _fill(self, node: SimNode) -> None:
        """Fill the disk with other data, to around the cap or almost completely."""
        share = self.random.choice((0.69, 0.72, 0.9, 0.999))
        node.store.other_bytes = max(0, int(node.store.capacity_bytes * share))
        self._count_hit("disk_filled")
        self._later(TROUBLE_MS, lambda: self._empty(node))

    def _empty(self, node: SimNode) -> None:
        node.store.other_bytes = 0

    def _io(self, node: SimNode) -> None:
        """Every group commit of this node fails for a while."""
        node.commits_fail = True
        self._later(TROUBLE_MS, lambda: self._io_ends(node))

    def _io_ends(self, node: SimNode) -> None:
        node.commits_fail = False

    # --- healing ---

    def heal(self) -> None:
        self.env.streams.fault_state.breaks = self.env.streams.fault_state.lies = 0.0
        self.env.streams.fault_state.stalls = 0.0
        self.healed = True
        self.env.network.fault_state.heal()
        for node in self._nodes():
            node.planned_crash.points_left = 0
            node.blobstore.trouble = 0.0
            node.commits_fail = False
            if not self.options.what_if:
                self._empty(node)
            node.start()


def _is_swept(catalog: MemoryCatalog) -> bool:
    """Whether retention has dropped every version that a tombstone deletes."""
    tables = catalog.tables
    return all(tables.records[key].state is State.LIVE for keys in tables.names.values() for key in keys[1:])
