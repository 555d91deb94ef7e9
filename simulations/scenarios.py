"""The named scenarios, and the functions that run a case and return its report."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random
from shlex import quote

from protocol.fleet import Fleet
from simulations.fakes.buckets import with_bucket
from simulations.reporting.report import Report, report
from simulations.reporting.samples import Samples
from simulations.workloads import options as o
from simulations.workloads.fleets import generate_fleet, with_nat, with_window
from simulations.workloads.options import FAULT_NAMES, Options
from simulations.workloads.script import Action, InvalidCaseError, Request, Write, actions_of, with_guests
from simulations.world import World

NODES_MIN = 3  # an origin and two stores for its copies
REST_MS = 5_000  # the workload continues this long after the last scripted fault
GOSSIP_ROUNDS = 5  # a hosts file with a long gossip interval gets this many intervals to converge
NODES_MAX = 10_000  # the largest cluster that the protocol's limits allow

Watch = Callable[[float, float], None]  # gets (virtual seconds, workload duration); may raise to abort the run
POLL_MS = 250  # virtual time between progress calls: about a real second in a large cluster
SCENARIOS: dict[str, str] = {
    "first-light": "users work while nodes crash, disks fill, clocks jump and the network fails; then faults heal",
    "convergence": "no faults: measures the time and the traffic until all nodes have their records and replicas",
    "crash": "a few nodes that crash constantly, between any two effects and inside commits",
    "disk-full": "small disks that fill up, and writes that fail",
    "partition": "a partition that outlasts the heartbeat timeout, with users active on both sides",
    "spot-storm": "the ephemeral third of the fleet is preempted within seconds, half of it with a notice",
    "nfs-fleet": "groups of machines that share one root, with crashes, stalls and concurrent writers",
    "deletes": "names are deleted and rewritten during a partition; nodes return with old state, some after months",
    "rolling-restart": "an upgrade: nodes restart one by one and send fields that the others do not know",
    "flaky-wan": "links with loss, delay, congestion, one-way cuts and occasional partitions",
    "swarm": "fleet, faults and their rates are all drawn from the seed",
    "checkpoints": "as swarm, while trainers save whole checkpoint folders and keep the last one only",
    "cleanups": "as swarm, while programs rename new files and delete their replicas on disks that fill up",
    "shared-files": "as swarm, while writers, consumers and holders delete, move and recreate files with equal bytes",
    "originals": "as swarm, while players delete their own files once they are safe, and reuse the names",
    "weights": "slow saves of weights are uploaded speculatively or as deltas, while nodes crash and disks fill",
    "safety": "as swarm, with every operator command; nodes are destroyed right after `spore safe` answers yes",
    "streams": "watched directories and live databases move between nodes, fork and are deleted, under all faults",
    "self-play": "players write databases and files so often that nodes batch their rows, under all faults",
    "old-fleet": "rentals come and go for two years while games expire; no table may keep growing",
    "shards": "jobs save checkpoints from several hosts, die with their machines and resume on others, under faults",
    "runs": "trainers restart from zero, crash, clear their directory and are cut off; their history must survive",
    "runs-home": "as runs, with one member and its guests",
    "runs-bucket": "as runs, with one machine and the bucket of `--to`",
    "alerts": "a run or a holder has one problem, or none; a webhook must hear of it although a sender fails",
    "broadcast": "100 GB from one node to all, over unequal uplinks, while some receivers die",
    "rehearsal": "a what-if run: a normal workload or --write, with only the faults of --kill, --partition and --fill",
}
_OPTIONS: dict[str, Callable[[Random, int | None], Options]] = {
    "first-light": o.first_light,
    "convergence": o.convergence,
    "crash": o.crash,
    "disk-full": o.disk_full,
    "partition": o.partition,
    "spot-storm": o.spot_storm,
    "nfs-fleet": o.nfs_fleet,
    "deletes": o.deletes,
    "rolling-restart": o.rolling_restart,
    "flaky-wan": o.flaky_wan,
    "swarm": o.swarm,
    "checkpoints": o.checkpoints,
    "cleanups": o.cleanups,
    "shared-files": o.shared_files,
    "originals": o.originals,
    "weights": o.weights,
    "safety": o.safety,
    "streams": o.streams,
    "self-play": o.self_play,
    "old-fleet": o.old_fleet,
    "shards": o.shards,
    "runs": o.runs,
    "runs-home": o.runs_at_home,
    "runs-bucket": o.runs_in_bucket,
    "alerts": o.alerts,
    "broadcast": o.broadcast,
    "rehearsal": o.what_if,
}


@dataclass(frozen=True, slots=True)
class Case:
    """All inputs of a run. Fields that are None come from the seed or the scenario.

    `fleet` replaces the generated cluster, and `hosts` names its file for `command`. `requests` are faults from the
    command line, and `writes` is its workload. `guests` is the number and the role of further nodes that join with
    guest tokens. `watch` receives progress and does not affect the run.
    """

    scenario: str = "first-light"
    seed: int = 1
    nodes: int | None = None
    fleet: Fleet | None = None
    hosts: str = ""
    seconds: int | None = None
    operations: int | None = None
    faults: tuple[str, ...] | None = None
    requests: tuple[Request, ...] = ()
    writes: tuple[Write, ...] = ()
    disk_bytes: int | None = None
    converge_within_ms: int | None = None
    watch: Watch | None = field(default=None, compare=False)
    guests: tuple[int, str] | None = None

    def with_guests(self, fleet: Fleet) -> Fleet:
        return with_guests(fleet, *self.guests) if self.guests else fleet

    @property
    def command(self) -> str:
        words = ["spore simulate", self.scenario]
        if self.hosts:
            words.append(f"--hosts {quote(self.hosts)}")
        elif self.nodes is not None:
            words.append(f"--nodes {self.nodes}")
        if self.guests is not None:
            words.append("--guests {}:{}".format(*self.guests))
        words += [f"--{request.option} {quote(request.text)}" for request in self.requests]
        words += [f"--write {quote(write.text)}" for write in self.writes]
        if self.disk_bytes is not None:
            words.append(f"--disk {self.disk_bytes}")
        if self.converge_within_ms is not None:
            words.append(f"--converge-within {self.converge_within_ms / 1000}")
        if self.faults is not None:
            words.append(f"--faults {','.join(self.faults) or 'none'}")
        if self.operations is not None:
            words.append(f"--operations {self.operations}")
        if self.seconds is not None:
            words.append(f"--seconds {self.seconds}")
        return " ".join([*words, f"--seed {self.seed}"])


def run(
    scenario: str = "first-light", nodes: int | None = None, seed: int = 1, fleet: Fleet | None = None, hosts: str = ""
) -> Report:
    """Simulate a scenario with one seed and return its report. Raises InvalidCaseError for invalid arguments."""
    return run_case(Case(scenario, seed, nodes, fleet, hosts))


def run_case(case: Case) -> Report:
    return _run(build_case(case), case)


def run_sampled(case: Case) -> tuple[Report, Samples]:
    world = build_case(case)
    samples = Samples(world)
    samples.start()
    return _run(world, case), samples


def _run(world: World, case: Case) -> Report:
    if case.watch is not None:
        _poll(world, case.watch)
    world.run()
    return report(world, case.scenario, case.command)


def _poll(world: World, watch: Watch) -> None:
    watch(world.schedule.now_ms / 1000, world.options.busy_ms / 1000)
    world.schedule.steps -= bool(world.schedule.now_ms)  # progress calls are not steps; the first is not scheduled
    world.schedule.after(POLL_MS, _poll, world, watch)


def build(scenario: str, nodes: int | None, seed: int, fleet: Fleet | None = None, keep_trace: int = 0) -> World:
    return build_case(Case(scenario, seed, nodes, fleet), keep_trace)


def build_case(case: Case, keep_trace: int = 0) -> World:
    if case.scenario not in _OPTIONS:
        raise InvalidCaseError(f"there is no scenario {case.scenario!r}; use one of {', '.join(SCENARIOS)}")
    if case.nodes is not None and not NODES_MIN <= case.nodes <= NODES_MAX:
        raise InvalidCaseError(f"{case.nodes} nodes cannot be simulated; use {NODES_MIN} to {NODES_MAX:,}")
    random = Random(f"{case.seed}/{case.scenario}")
    options = _OPTIONS[case.scenario](random, case.nodes)
    fleet = case.fleet or with_nat(generate_fleet(random, options.nodes, options.shape), random)
    options = replace(options, nodes=len(fleet.hosts))
    fleet = case.with_guests(fleet)
    if options.ages:
        fleet = with_window(fleet)
    if options.bucket:
        fleet = with_bucket(fleet)
    return World(_as_asked(options, case, fleet), fleet, case.seed, keep_trace)


def _as_asked(options: Options, case: Case, fleet: Fleet) -> Options:
    script = (*options.script, *actions_of(case.requests, fleet))
    options = replace(options, script=script, busy_ms=max(options.busy_ms, _end_ms(script) + REST_MS))
    if case.operations is not None:
        options = replace(options, operations=case.operations)
    if case.seconds is not None:
        options = replace(options, busy_ms=case.seconds * 1000)
    if case.writes:
        options = o.with_writes(options, case.writes)
    if case.writes or case.converge_within_ms is not None:  # a fault that never occurs would prove nothing
        options = replace(options, busy_ms=max(options.busy_ms, _end_ms(script)))
    gossip_ms = round(fleet.routing.gossip_interval_seconds * 1000)
    options = replace(
        options,
        capacity_bytes=case.disk_bytes or options.capacity_bytes,
        converge_within_ms=case.converge_within_ms,
        heal_ms_max=max(options.heal_ms_max, case.converge_within_ms or 0, GOSSIP_ROUNDS * gossip_ms),
    )
    if case.faults is not None:
        unknown = [name for name in case.faults if name not in FAULT_NAMES]
        if unknown:
            raise InvalidCaseError(f"there is no fault {unknown[0]!r}; use none, or some of {', '.join(FAULT_NAMES)}")
        options = o.only(options, case.faults)
    return options


def _end_ms(script: tuple[Action, ...]) -> int:
    return max((max(action.at_ms, action.until_ms) for action in script), default=0)
