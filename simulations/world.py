"""Assembles the nodes, workloads, faults and checks of one seed, and runs them.

In the safety phase, users work and faults are injected, and no promise may be broken. In the liveness phase, all faults
are healed and the users stop, and the cluster must converge within a time limit and stay converged.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from random import Random
from typing import NamedTuple

from protocol.core import TICK_MS
from protocol.errors import Code, Reason
from protocol.fleet import ROLE_DEFAULT, Fleet
from protocol.placement.roles import role_patterns
from protocol.scope import QUOTA_BYTES_MAX, GuestScope
from protocol.values import NodeId, StoreId
from simulations.checks.delivery import Deliveries
from simulations.checks.failures import Failure
from simulations.checks.losses import judge_storm
from simulations.checks.optimizations import OptimizationRules
from simulations.checks.oracle import Oracle
from simulations.checks.rules import records
from simulations.engine.disks import LocalDisk, StoreDisk
from simulations.engine.links import Links
from simulations.engine.manifest import MemoryCatalog
from simulations.engine.network import Network
from simulations.engine.schedule import Schedule, Trace
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.fakes.streams import Streams
from simulations.fakes.uplinks import Uplinks
from simulations.fakes.watcher import Claims
from simulations.inspection.convergence import Convergence
from simulations.inspection.final import Verdict
from simulations.inspection.gossip import late_gossip
from simulations.inspection.growth import find_leaks
from simulations.inspection.invariants import Inspection
from simulations.inspection.paths import PathComparison
from simulations.workloads.alerts import Alerts
from simulations.workloads.broadcast import Broadcast
from simulations.workloads.cleanups import Cleanups
from simulations.workloads.clients import Clients
from simulations.workloads.faults import Faults
from simulations.workloads.jobs import Jobs
from simulations.workloads.old_fleet import KEPT_ROUNDS, OldFleet
from simulations.workloads.operators import Operators
from simulations.workloads.options import Options
from simulations.workloads.originals import Players
from simulations.workloads.runs import Runs
from simulations.workloads.savers import Savers
from simulations.workloads.script import Script
from simulations.workloads.settled import start_settled
from simulations.workloads.shared_files import SharedFiles
from simulations.workloads.stream_writers import StreamWriters
from simulations.workloads.trainers import Trainers
from simulations.workloads.workers import Workers

POLL_MS = 1_000  # the interval of convergence checks
STEADY_MS = 6_000  # the cluster must stay converged this long
PATHS_MS = 120_000  # for the paths of a converged cluster: the grace period of a lost node, and two delivery checks
GUEST_DISK_BYTES = 40 << 30
LONG_STEADY_MS = 40_000  # traffic that comes in rare bursts is averaged over several of them


class Totals(NamedTuple):
    """The bytes that all nodes have sent, and the rows that they have written, up to a time."""

    at_ms: int
    sent_bytes: int
    row_count: int


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable the garbage collector. A run creates few cycles, and collection would take a tenth of its time."""
    was = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was:
            gc.enable()


def _is_catching_up(node: SimNode) -> bool:
    return node.core.anti_entropy.is_hurrying(node.clock_ms())


class World:
    def __init__(self, options: Options, fleet: Fleet, seed: int, keep_trace: int = 0) -> None:
        self.options = options
        self.fleet = fleet
        self.seed = seed
        self.schedule = Schedule()
        self.oracle = Oracle(self.schedule, fleet)
        self.oracle.on_record = lambda record: records.recording(self.oracle, record)
        bites: dict[str, int] = {}
        chance = Random(f"{seed}/network")
        links = Links(seed, chance, options.equal_latency_ms)
        network = Network(self.schedule, links, chance, bites)
        self.env = Environment(
            fleet, self.schedule, Trace(keep_trace), network, self.oracle, bites, Deliveries(self.oracle)
        )
        self.nodes: dict[NodeId, SimNode] = {}  # the members
        self.guests: dict[NodeId, SimNode] = {}
        self._build()
        everybody = self._everybody = dict(self.nodes)
        self._admit_guests()
        self.listed_and_joined = self.nodes | {name: self.guests[name] for name in fleet.joined}
        writers = (
            options.trainers,
            options.directories,
            options.databases,
            options.players,
            options.jobs,
            options.attempts,
            options.alerts,
            options.ages,
            options.writes,
        )
        self.env.folders = any(writers)
        self.env.many_rows, self.env.has_bucket = options.many_rows, options.bucket
        self.env.optimizations = OptimizationRules(self.oracle)
        self.env.streams = Streams(network, Random(f"{seed}/streams"), everybody)
        self.env.streams.relays = [name for name in self.nodes if fleet.routing_for(name).max_relays]
        self.env.streams.always_relays = options.what_if
        if options.budgets:
            self.env.streams.uplinks = Uplinks(self.schedule, fleet, self.oracle)
            self.env.streams.uplinks.is_exact = bool(options.writes)
        users = Broadcast if options.broadcast_bytes else Workers if options.what_if else Clients
        self.clients: Clients | Workers | Broadcast = users(self.env, self.listed_and_joined, options, seed)
        self.trainers = Trainers(self.clients) if isinstance(self.clients, Clients) else None
        self.cleanups = Cleanups(self.clients) if isinstance(self.clients, Clients) and options.cleanups else None
        self.shared_files = SharedFiles(self.clients) if isinstance(self.clients, Clients) else None
        self.players = Players(self.env, everybody, options, seed)
        self.writers = StreamWriters(self.env, self.nodes, options, seed)
        self.jobs = Jobs(self.env, self.nodes, options, seed)
        self.runs = Runs(self.env, everybody, options, seed)
        self.faults = Faults(self.env, self.nodes, options, seed)
        self.operators = Operators(self.env, self.nodes, options, seed)
        self.script = Script(self.env, self.listed_and_joined, options.script)
        self.verdict = Verdict(self.env, self.nodes)
        self.inspection = Inspection(self.env, everybody, options.cells, bool(options.writes))
        self.convergence = Convergence(self.env, self.listed_and_joined)
        self.settled_ms = 0
        self.quiet_ms: int | None = None  # since when the nodes have agreed and had no work left that they can do
        self.network_obstacles: list[Reason] = []  # why a what-if run did not get that far

    def _build(self) -> None:
        uuids = self._uuids()
        stores: dict[str, StoreDisk] = {}
        claims: dict[str, Claims] = {}
        for name in sorted(self.fleet.hosts):
            host = self.fleet.hosts[name]
            group = host.nfs_group or name
            if group not in stores:
                stores[group] = StoreDisk(uuids[group], host.nfs_group is not None, self.options.capacity_bytes)
            store = stores[group]
            store.ephemeral = host.ephemeral
            disk = LocalDisk(MemoryCatalog(self.fleet.cluster, name, self.options.cells))
            node = SimNode(name, self.env, store, disk, Random(f"{self.seed}/{name}"))
            node.watcher.claims = claims.setdefault(group, Claims())
            self.nodes[name] = node
            self.env.network.join(node, self.fleet.domain(name))
            if not host.dial_address:
                self.env.network.fault_state.deaf[name] = None
            self.oracle.join(name, store, disk)

    def _admit_guests(self) -> None:
        for number in range(self.options.guests):
            name = f"guest-{number}"
            guest = self.guests[name] = self._rent(name)
            has_role = self.options.shared_files or self.options.originals
            reads, writes = role_patterns(self.fleet, ROLE_DEFAULT) if has_role else ([], ["watch/*"])
            guest.scope = GuestScope(tuple(reads), tuple(writes), self.options.quota_bytes, f"token{number}")
        for name, host in self.fleet.joined.items():  # as from `spore token --guest --role`
            guest = self.guests[name] = self._rent(name, self.options.capacity_bytes)
            reads, writes = role_patterns(self.fleet, host.role)
            guest.scope = GuestScope(tuple(reads), tuple(writes), QUOTA_BYTES_MAX, host.role)

    def _rent(self, name: NodeId, capacity_bytes: int = GUEST_DISK_BYTES) -> SimNode:
        """Add a machine behind NAT that the hosts file does not list."""
        uuid = blake2b(f"{self.seed}/{name}".encode(), digest_size=16).digest()
        store = StoreDisk(uuid, False, capacity_bytes, ephemeral=True)
        disk = LocalDisk(MemoryCatalog(self.fleet.cluster, name, self.options.cells))
        node = self._everybody[name] = SimNode(name, self.env, store, disk, Random(f"{self.seed}/{name}"))
        self.env.network.join(node, name)
        self.env.network.fault_state.deaf[name] = None
        self.oracle.join(name, store, disk)
        return node

    def _uuids(self) -> dict[str, StoreId]:
        """Return each storage root's UUID, by NFS group or node. A cloned machine has the UUID of its original.

        A clone also has its original's failure domain and ephemeral flag. Otherwise the two would describe one store
        differently, and artifacts would stay at risk until an operator resolved that conflict.
        """
        random, found = Random(f"{self.seed}/images"), dict[str, StoreId]()
        images: dict[tuple[str, bool], list[StoreId]] = {}
        for name in sorted(self.fleet.hosts):
            group = self.fleet.hosts[name].nfs_group or name
            found[group] = blake2b(f"{self.seed}/{group}".encode(), digest_size=16).digest()
            alike = images.setdefault((self.fleet.domain(name), self.fleet.host(name).ephemeral), [])
            if group == name and alike and random.random() < self.options.cloned_disks:
                found[name] = random.choice(alike)
            alike.append(found[group])
        return found

    # --- the run ---

    def start(self) -> None:
        """Start the nodes: all at once if the cluster starts converged, else one by one."""
        for guest in self.guests.values():
            self.schedule.after(0, guest.start)
        if self.options.settled:
            start_settled(self.nodes, with_features=bool(self.options.writes))
            return
        for index, name in enumerate(sorted(self.nodes)):
            self.schedule.after(index * 7, self.nodes[name].start)

    @gc_disabled()
    def run(self) -> None:
        self.start()
        self.inspection.start()
        self._run_workloads()
        self.faults.heal()
        if self.options.what_if:
            self.convergence.count_sends()
        self.settle()
        if isinstance(self.clients, Clients) and self.options.operations and not self.oracle.records:
            self.clients.put_once()  # the faults prevented every write, and an empty run proves nothing
            self.settle()
        if not self.network_obstacles:
            self._compare_paths()
        if self.verdict.has_outdated_paths():  # content that has just arrived gets its other paths on the next tick
            self.schedule.run_until(self.schedule.now_ms + 2 * TICK_MS)
        can_connect = all(obstacle.code is not Code.PEER_UNREACHABLE for obstacle in self.network_obstacles)
        is_scripted = self.options.what_if or self.options.script  # such partitions and full disks can last any time
        self.verdict.judge(must_agree=can_connect, must_repair=not is_scripted)
        self.players.judge(self.verdict.living())
        self.writers.judge(self.verdict.living())
        self.jobs.judge(self.verdict.living())
        self.runs.judge(self.verdict.living())
        self.operators.destruction.judge()
        if isinstance(self.clients, Broadcast):
            self.clients.judge()
        if self.trainers is not None:
            self.trainers.judge()
        if self.shared_files is not None:
            self.shared_files.judge()
        if self.options.storm:
            judge_storm(self.oracle)
        self.inspection.judge()

    def _run_workloads(self) -> None:
        self.clients.schedule()
        if self.trainers is not None:
            self.trainers.schedule()
            Savers(self.trainers.clients).schedule()
        if self.cleanups is not None:
            self.cleanups.schedule()
        if self.shared_files is not None:
            self.shared_files.schedule()
        self.players.schedule()
        self.writers.schedule()
        self.jobs.schedule()
        self.runs.schedule()
        self.faults.schedule()
        self.operators.schedule()
        self.script.schedule()
        if self.options.alerts:
            Alerts(self.env, self.nodes | self.guests, self.seed).run()
        if self.options.ages:
            rounds = OldFleet(self.env, self.nodes, self._rent, self.seed).rounds()
            for leak in find_leaks(rounds, KEPT_ROUNDS):
                self.oracle.violation(leak, Failure.GROWTH)
        self.schedule.run_until(self.options.busy_ms)

    def settle(self) -> None:
        """Run until the cluster stays converged or time runs out. If it is then idle, check that it sends little.

        A late scan or an eviction can begin and end between two polls. The traffic is then measured again.
        """
        end = self.schedule.now_ms + self.options.heal_ms_max
        steady: Totals | None = None
        while self.schedule.now_ms < end:
            self.schedule.run_until(self.schedule.now_ms + POLL_MS)
            self.convergence.poll_uplinks()
            for job in self.writers.without_copy() if self.options.bucket else ():
                self.operators.adopt_reported(job.node, job.stream)
            if self.schedule.now_ms <= self.env.network.clogged_until_ms or self._unconverged():
                steady = self.quiet_ms = None
            elif steady is None:
                steady = self._totals()
                self.quiet_ms = steady.at_ms
            elif self.schedule.now_ms - steady.at_ms >= self._steady_ms():
                self.settled_ms = steady.at_ms
                if self._judge_traffic(steady, is_last=self.schedule.now_ms + 2 * LONG_STEADY_MS >= end):
                    return
                steady = self._totals()
        if self.options.what_if and steady is None:
            self.network_obstacles = list(self.convergence.network_obstacles())
            if loop := self.convergence.resend_loop():
                self.oracle.violation(loop, Failure.WASTE)
        if not self.network_obstacles:
            self._report_unconverged()

    def _compare_paths(self) -> None:
        """Give the periodic checks time to repair what events have missed, and report the paths that still differ."""
        if not self.path_differences():
            return
        end_ms = self.schedule.now_ms + PATHS_MS
        while self.path_differences() and self.schedule.now_ms < end_ms:
            self.schedule.run_until(self.schedule.now_ms + 2 * POLL_MS)
        for difference, failure in self.path_differences():
            self.oracle.violation(difference, failure)
        if not self.oracle.violations:
            self.settle()

    def path_differences(self) -> list[tuple[str, Failure]]:
        living = self.verdict.living() + [guest for guest in self.guests.values() if guest.up]
        return list(PathComparison(self.env, living, self.writers.rules.snapshots).differences())

    def _report_unconverged(self) -> None:
        """Report why time ran out. A failed check hides the later ones, so the run goes on if it found only waste."""
        problems = self._unconverged()
        blocking = [problem for problem in problems if problem not in self.oracle.known_waste]
        for problem in (blocking or problems)[:10]:
            failure = self.oracle.known_waste.get(problem, Failure.NO_COPIES)
            self.oracle.violation(f"after {self.options.heal_ms_max // 1000} healthy seconds {problem}", failure)
        if problems and not blocking:
            self.settle()

    def _totals(self) -> Totals:
        return Totals(self.schedule.now_ms, self.env.network.bytes, self.oracle.count_rows())

    def _judge_traffic(self, before: Totals, is_last: bool) -> bool:
        """Check the traffic since `before`. Returns False if nodes wrote rows, and it must be measured again."""
        now = self._totals()
        problem = self.inspection.traffic(now.sent_bytes - before.sent_bytes, now.at_ms - before.at_ms)
        if problem is None or self.verdict.offers_in_vain():
            return True
        if now.row_count != before.row_count and not is_last:
            return False
        self.oracle.violation(problem, Failure.WASTE)
        return True

    def _steady_ms(self) -> int:
        """Return how long the cluster must stay converged. Its traffic is measured over that time."""
        backlogs = [guest.core.backlog for guest in self.guests.values() if guest.up]
        is_over_quota = any(pending.no_space for backlog in backlogs for pending in backlog.open.values())
        return LONG_STEADY_MS if is_over_quota else STEADY_MS  # such a guest offers its parts every ten seconds

    def _unconverged(self) -> list[str]:
        living = self.verdict.living()
        problems = self.verdict.unconverged() or self.inspection.membership(living)
        problems = problems or late_gossip(living)
        problems = problems or [f"{node.name} is catching up for a command" for node in living if _is_catching_up(node)]
        problems = problems or (self.trainers.unconverged() if self.trainers else [])
        problems = problems or (self.cleanups.unconverged(living) if self.cleanups else [])
        problems = problems or (self.shared_files.unconverged() if self.shared_files else [])
        problems = problems or self.writers.unconverged(living) or self.jobs.unconverged(living)
        return problems or self.runs.unconverged(living) or self.convergence.unconverged()
