"""The options of each scenario: its workload, and its faults with their rates, drawn from the seed."""

from dataclasses import dataclass, replace
from random import Random
from typing import Any

from protocol.fleet import MIB
from protocol.gossip.snapshot_sync import MANY_ROWS
from protocol.sketch.cells import CELLS_MAX
from simulations.engine.manifest import CELLS
from simulations.workloads.fleets import USUAL, Shape
from simulations.workloads.script import Action, Write

GIB = 1 << 30
LARGE_STORM = 50  # from this size on, a storm's cluster starts converged
LARGE_FLEET = 100  # above this size, broadcast kinds make a run slow without testing anything new


@dataclass(frozen=True, slots=True)
class Options:
    """The options of one run. Rates are per virtual second and cluster; chances are per message, step or attempt."""

    nodes: int
    busy_ms: int = 30_000  # the safety phase, with workload and faults
    heal_ms_max: int = 400_000  # the liveness phase: the cluster must converge within this time
    converge_within_ms: int | None = None  # the run fails if it takes longer, whatever the cause
    operations: int = 40  # user operations, spread over the safety phase
    commands: int = 0  # operator commands, spread over the safety phase (see operators.py)
    replica_moves: int = 0  # changes of the games' `replicas` directory, spread likewise
    bucket: bool = False  # every node uploads what it accepts to one bucket
    many_rows: int = 0  # a node that lacks this many rows reads a peer's tables; 0: nobody serves tables
    trainers: int = 0  # trainers that save checkpoint directories
    hooks: int = 0  # trainers that put their checkpoints with rotation
    checkpoint_bytes: int = 0  # the checkpoint size of one more trainer, which fills the cluster
    cleanups: int = 0  # renamed exports, and deletions of all replicas (see cleanups.py)
    shared_files: int = 0  # writes, deletions and moves of a few files with equal contents (see shared_files.py)
    originals: int = 0  # steps of players whose agents delete their files (see originals.py)
    savers: int = 0  # programs that repeatedly save weights, slowly
    directories: int = 0  # watched directories (see stream_writers.py)
    databases: int = 0  # live databases that are replicated as streams
    players: int = 0  # nodes with a live database under their own name
    games: int = 0  # small files and versions of the kinds with `namespace: node`
    jobs: int = 0  # training runs on several hosts (see jobs.py)
    attempts: int = 0  # of `spore run` under one name (see runs.py)
    alerts: bool = False  # one incident must reach a webhook (see alerts.py)
    ages: bool = False  # rentals come and go for years, and no table may keep growing (see old_fleet.py)
    guests: int = 0  # further nodes, which may write only watched directories
    quota_bytes: int = 100 * GIB  # of each guest
    intruder: bool = False  # the last guest makes the last attempt, and tries to end the run's history
    clock_error_ms: int = 0  # the largest difference between the clocks of a run's machines
    save_bytes: int = 0  # the size of each save of jobs that keep them all and fill the disks; 0: drawn from the seed
    broadcasts: bool = True  # users also write kinds that are replicated to every node
    large_share: float = 0.15  # the share of large artifacts; a fifth of those are ingested by reference
    capacity_bytes: int = 40 * GIB
    faults_per_second: float = 0.0
    loss: float = 0.0
    packet_loss: float = 0.0
    stream_breaks: float = 0.0
    stream_lies: float = 0.0
    stream_stalls: float = 0.0
    disk_trouble: float = 0.0
    weights: tuple[tuple[str, int], ...] = ()  # the relative frequency of each node fault
    clock_ms_max: int = 0  # the largest clock jump
    skew_ms_max: int = 0  # the largest initial clock offset
    cloned_disks: float = 0.0  # the share of machines whose root has another machine's UUID
    shape: Shape = USUAL  # the shape of the generated cluster, if none is given
    script: tuple[Action, ...] = ()  # faults at fixed times, in addition to the random ones
    storm: bool = False  # all ephemeral machines are destroyed within seconds
    besides: float = 0.0  # the chance that persistent machines also die before the repair is done
    upgrade: bool = False  # nodes are restarted one by one with a future version
    absence: bool = False  # one node is offline for longer than tombstones last, and rejoins
    deletes: int = 4  # the weight of deletes; the other operations sum to about 100
    what_if: bool = False  # users only add artifacts, and losses are reported instead of failing the run
    writes: tuple[Write, ...] = ()  # the user's own workload for such a run
    first_write_ms: int = 2_000  # by then the nodes have connected
    cells: int = CELLS  # of each node's sketch
    settled: bool = False  # the cluster starts converged
    budgets: bool = False  # uplinks use the agent's rate limits and priorities
    broadcast_bytes: int = 0  # the size of a single broadcast artifact, which replaces the workload unless 0
    deaths: int = 0  # receivers that die during the broadcast
    equal_latency_ms: int = 0  # a fixed message latency; 0 means by domain


EVERY_FAULT = (
    ("fuse", 10),
    ("power", 3),
    ("kill", 2),
    ("partition", 2),
    ("fill", 3),
    ("io", 2),
    ("clock", 2),
    ("leave", 1),
    ("move", 1),
    ("vanish", 1),
)


def first_light(random: Random, nodes: int | None) -> Options:
    return Options(
        nodes=nodes or random.randint(5, 12),
        operations=random.randint(25, 50),
        faults_per_second=random.choice((0.1, 0.3, 0.6)),
        loss=random.choice((0.0, 0.0005, 0.003)),
        stream_breaks=random.choice((0.0, 0.05)),
        stream_lies=random.choice((0.0, 0.03)),
        stream_stalls=random.choice((0.0, 0.01)),
        disk_trouble=random.choice((0.0, 0.02)),
        weights=EVERY_FAULT,
        clock_ms_max=10 * 60_000,
    )


def convergence(random: Random, nodes: int | None) -> Options:
    """No faults. A large cluster starts converged and writes no models, which every node would have to hold."""
    large = (nodes or 0) > LARGE_FLEET
    return Options(
        nodes=nodes or 12,
        operations=20 if large else 60,
        broadcasts=not large,
        settled=large,
        large_share=0.1,
        busy_ms=20_000,
    )


def crash(random: Random, nodes: int | None) -> Options:
    """A few nodes that crash constantly, between effects and inside commits and publications."""
    return Options(
        nodes=nodes or random.randint(4, 6),
        operations=60,
        faults_per_second=1.2,
        weights=(("fuse", 12), ("power", 4), ("kill", 2), ("clock", 2)),
        clock_ms_max=10 * 60_000,
    )


def disk_full(random: Random, nodes: int | None) -> Options:
    return Options(
        nodes=nodes or random.randint(5, 8),
        operations=60,
        large_share=0.4,
        capacity_bytes=2 * GIB,
        faults_per_second=0.6,
        disk_trouble=0.1,
        weights=(("fill", 6), ("io", 4), ("fuse", 2)),
    )


def partition(random: Random, nodes: int | None) -> Options:
    """A partition that outlasts the heartbeat timeout, with users active on both sides."""
    start_ms = random.randint(3_000, 8_000)
    end_ms = start_ms + random.randint(15_000, 40_000)
    return Options(
        nodes=nodes or random.randint(6, 10),
        busy_ms=end_ms + 5_000,
        operations=60,
        script=(Action("halve", start_ms, end_ms),),
        faults_per_second=0.1,
        weights=(("kill", 2), ("fuse", 2), ("one_way", 1)),
    )


def spot_storm(random: Random, nodes: int | None) -> Options:
    """An ephemeral third of the cluster is preempted at once, half of it with a notice.

    In some runs persistent machines die too; the resulting losses are reported but are not violations. A large cluster
    starts converged and writes no models, as in `convergence`.
    """
    large = (nodes or 0) >= LARGE_STORM
    return Options(
        nodes=nodes or random.randint(6, 12),
        operations=60,
        broadcasts=not large,
        settled=large,
        shape=Shape(ephemeral_share=1 / 3),
        storm=True,
        besides=0.3,
        faults_per_second=0.1,
        weights=(("fuse", 3), ("kill", 1)),
    )


def nfs_fleet(random: Random, nodes: int | None) -> Options:
    """Groups of machines share one NFS directory, and crash or stall while they compete to ingest its files."""
    return Options(
        nodes=nodes or random.randint(6, 12),
        operations=70,
        shape=Shape(nfs_size=random.randint(2, 4)),
        faults_per_second=0.4,
        weights=(("fuse", 6), ("kill", 3), ("power", 2), ("stall", 2), ("fill", 1), ("leave", 1)),
    )


def deletes(random: Random, nodes: int | None) -> Options:
    """Deletes during a partition, with crashes and restores. Sometimes a node returns after tombstones expire."""
    first_ms = random.randint(2_000, 5_000)
    end_ms = first_ms + random.randint(6_000, 15_000)
    return Options(
        nodes=nodes or random.randint(3, 5),
        busy_ms=end_ms + 3_000,
        operations=30,
        large_share=0.0,
        deletes=45,
        script=(Action("halve", first_ms, end_ms),),
        faults_per_second=0.25,
        weights=(("kill", 3), ("fuse", 2), ("set_back", 3), ("one_way", 1), ("leave", 1)),
        absence=random.random() < 0.5,
    )


def rolling_restart(random: Random, nodes: int | None) -> Options:
    """An upgrade: each node in turn shuts down gracefully and returns sending unknown fields."""
    return Options(nodes=nodes or random.randint(5, 9), busy_ms=60_000, operations=70, upgrade=True)


def flaky_wan(random: Random, nodes: int | None) -> Options:
    """Links with loss, delay, congestion, one-way cuts and occasional partitions."""
    return Options(
        nodes=nodes or random.randint(5, 10),
        busy_ms=40_000,
        faults_per_second=random.choice((0.3, 0.6)),
        loss=random.choice((0.001, 0.005)),
        packet_loss=random.choice((0.02, 0.1)),
        stream_breaks=0.1,
        stream_stalls=0.01,
        weights=(("partition", 2), ("one_way", 3), ("clog", 4), ("stall", 2), ("firewall", 2)),
        shape=Shape(domains=4, priorities=True),
        budgets=True,
    )


SWARM_WEIGHTS = (*EVERY_FAULT, ("one_way", 2), ("clog", 2), ("stall", 3), ("freeze", 1), ("set_back", 1))


STORE_FAULTS = (
    "replace",
    "wipe",
    "lose_backup",
)  # they destroy persistent copies; only `safety`, `streams` and `shards` draw them


def swarm(random: Random, nodes: int | None) -> Options:
    """Swarm testing: the seed chooses the cluster, the set of faults and their rates."""
    weights = tuple((kind, weight) for kind, weight in SWARM_WEIGHTS if random.random() < 0.5)
    return Options(
        nodes=nodes or random.randint(3, 9),
        busy_ms=random.choice((15_000, 25_000, 40_000)),
        operations=random.randint(20, 60),
        large_share=random.choice((0.0, 0.15, 0.5)),
        capacity_bytes=random.choice((2, 40)) * GIB,
        faults_per_second=random.choice((0.0, 0.2, 0.6, 1.2)) if weights else 0.0,
        loss=random.choice((0.0, 0.0, 0.001, 0.005)),
        packet_loss=random.choice((0.0, 0.0, 0.05)),
        stream_breaks=random.choice((0.0, 0.05)),
        stream_lies=random.choice((0.0, 0.03)),
        stream_stalls=random.choice((0.0, 0.01)),
        disk_trouble=random.choice((0.0, 0.02, 0.1)),
        weights=weights,
        clock_ms_max=random.choice((0, 10 * 60_000)),
        skew_ms_max=random.choice((0, 60_000)),
        shape=Shape(
            ephemeral_share=random.choice((0.0, 0.0, 0.3)),
            nfs_size=random.choice((0, 0, 2, 3)),
            domains=random.randint(1, 4),
        ),
        storm=random.random() < 0.1,
        upgrade=random.random() < 0.1,
        cloned_disks=0.05,
        savers=random.choice((0, 1, 2)),
    )


def checkpoints(random: Random, nodes: int | None) -> Options:
    """A random cluster and random faults, while trainers save checkpoint directories or `put` their checkpoints."""
    return replace(swarm(random, nodes), trainers=3, hooks=2)


def cleanups(random: Random, nodes: int | None) -> Options:
    """Programs rename new files and delete replicas, while disks fill up and the faults of `swarm` occur."""
    options = swarm(random, nodes or random.randint(4, 7))
    return replace(
        options,
        cleanups=6,
        busy_ms=40_000,
        operations=15,
        savers=0,
        databases=random.choice((0, 0, 1)),
        weights=tuple({**dict(options.weights), "fill": 10}.items()),
        faults_per_second=random.choice((0.2, 0.5)),
    )


def shared_files(random: Random, nodes: int | None) -> Options:
    """Programs write, delete and move a few files with equal contents, under the faults of `swarm`."""
    options = swarm(random, nodes or random.randint(4, 6))
    shape = replace(options.shape, shared_kinds=True)
    return replace(options, shared_files=50, busy_ms=25_000, operations=0, savers=0, shape=shape)


def originals(random: Random, nodes: int | None) -> Options:
    """Members and a guest delete their own files and reuse their names, under the faults of `swarm`."""
    options = swarm(random, nodes or random.randint(3, 6))
    shape = replace(options.shape, cleaned_kinds=True, ephemeral_share=random.choice((0.0, 0.5)))
    return replace(options, originals=80, guests=1, busy_ms=70_000, operations=0, savers=0, shape=shape)


def safety(random: Random, nodes: int | None) -> Options:
    """Random faults plus all operator commands, replaced machines, tiny clusters and sometimes a bucket."""
    options = swarm(random, nodes or random.choice((1, 2, None, None, None, None, None, None)))
    bucket = options.nodes == 1 or random.random() < 0.3
    faults = [kind for kind in STORE_FAULTS if random.random() < 0.5]
    options = replace(
        options,
        commands=random.randint(15, 30),
        many_rows=random.choice((0, 20)),
        trainers=random.choice((0, 0, 1)),
        hooks=random.choice((0, 0, 1)),
        savers=0,
        weights=(*options.weights, *((kind, 1) for kind in faults)),
        bucket=bucket,
        faults_per_second=options.faults_per_second or 0.1,
        shape=replace(options.shape, default_copies=options.nodes == 2 and random.random() < 0.7),
    )
    variant = random.choice((_with_expiry, _with_full_disks, None, None, None))
    return variant(options) if variant else options


def streams(random: Random, nodes: int | None) -> Options:
    """Watched directories and live databases, under the faults of `swarm` or `safety` or a long partition."""
    options = random.choice((swarm, safety))(random, nodes)
    options = replace(
        options,
        directories=random.randint(1, 2),
        databases=random.randint(0, 1),
        operations=10,
        large_share=min(options.large_share, 0.15),
        savers=0,
        checkpoint_bytes=0,
        capacity_bytes=max(options.capacity_bytes, 2 * GIB),
    )
    variant = random.choice((_with_partition, _with_partition, _with_absence, None, None))
    return variant(options) if variant and options.nodes > 2 else options


def self_play(random: Random, nodes: int | None) -> Options:
    """So many games that the nodes batch their rows, under the faults of `swarm` or `safety` or a long partition."""
    options = random.choice((swarm, safety))(random, nodes or random.randint(4, 9))
    options = replace(
        options,
        players=random.randint(1, 2),
        games=random.randint(20, 50),
        operations=15,
        deletes=20,
        large_share=min(options.large_share, 0.15),
        savers=0,
        checkpoint_bytes=0,
        capacity_bytes=max(options.capacity_bytes, 2 * GIB),
        shape=replace(options.shape, self_play=True, expire_seconds=0, gossip_seconds=random.choice((5.0, 30.0))),
    )
    return _with_partition(options) if random.random() < 0.2 else options


def shards(random: Random, nodes: int | None) -> Options:
    """One short training run on a small cluster. Few faults per seed keep thousands of seeds cheap."""
    faults = (*SWARM_WEIGHTS, ("replace", 1), ("wipe", 1))
    weights = tuple((kind, weight) for kind, weight in faults if random.random() < 0.3)
    options = Options(
        nodes=nodes or random.choice((4, 4, 4, 4, 5, 5, 5, 6)),
        busy_ms=random.choice((8_000, 11_000)),
        operations=0,
        jobs=1,
        settled=True,
        capacity_bytes=2 * GIB,
        faults_per_second=random.choice((0.0, 0.2, 0.5)),
        loss=random.choice((0.0, 0.0, 0.003)),
        stream_breaks=random.choice((0.0, 0.05)),
        stream_lies=random.choice((0.0, 0.0, 0.03)),
        disk_trouble=random.choice((0.0, 0.0, 0.05)),
        weights=weights,
        clock_ms_max=random.choice((0, 0, 0, 10 * 60_000)),
        skew_ms_max=random.choice((0, 0, 0, 0, 60_000)),
        shape=Shape(ephemeral_share=random.choice((0.0, 0.6)), domains=random.randint(1, 3)),
    )
    variant = random.random()
    if variant < 0.1:  # the jobs take the nodes that only store for dead
        return replace(options, busy_ms=19_000, script=(Action("isolate", 3_000, 18_000),))
    if variant < 0.2:  # the stores have space for about four checkpoints
        return replace(options, busy_ms=14_000, capacity_bytes=96 * MIB, save_bytes=7 * MIB)
    if variant < 0.5:  # a later attempt has time to save, and to prune the saves of the first
        return replace(options, busy_ms=26_000)
    return options


def runs(random: Random, nodes: int | None) -> Options:
    """The attempts of one run on a small cluster. As in `shards`, few faults per seed keep the seeds cheap."""
    faults = (fault for fault in SWARM_WEIGHTS if fault[0] not in ("clock", "set_back"))
    options = Options(
        nodes=nodes or random.choice((3, 3, 3, 4, 4, 4, 4, 5)),
        busy_ms=random.choice((5_000, 8_000, 12_000)),
        operations=0,
        attempts=random.randint(3, 7),
        guests=random.choice((0, 0, 1)),
        settled=True,
        capacity_bytes=2 * GIB,
        faults_per_second=random.choice((0.0, 0.0, 0.15)),
        loss=random.choice((0.0, 0.0, 0.0, 0.002)),
        disk_trouble=random.choice((0.0, 0.0, 0.0, 0.03)),
        weights=tuple(fault for fault in faults if random.random() < 0.4),
        clock_error_ms=random.choice((0, 60_000, 40 * 60_000, 10 * 3_600_000)),
        shape=Shape(ephemeral_share=random.choice((0.0, 0.3)), domains=random.randint(1, 2)),
    )
    if random.random() < 0.25:  # long enough to replace a machine that is cut off
        options = replace(options, busy_ms=22_000)
    if options.clock_error_ms > 3_600_000:  # members refuse a guest whose clock is an hour ahead
        return replace(options, guests=0)
    variant = random.random()
    if variant < 0.05:  # the holders have space for four checkpoints
        return replace(options, nodes=nodes or 3, guests=1, busy_ms=30_000, capacity_bytes=96 * MIB, save_bytes=7 * MIB)
    if variant < 0.1:  # and here the quota has
        return replace(options, guests=1, busy_ms=30_000, quota_bytes=4 * MIB, save_bytes=900_000)
    if variant < 0.25:
        return replace(options, guests=options.guests + 1, intruder=True)
    return options


def runs_at_home(random: Random, nodes: int | None) -> Options:
    """The README's set-up: guests make the attempts, and one member keeps them."""
    options = _runs_with_one_member(random, nodes)
    clock_error_ms = min(options.clock_error_ms, 40 * 60_000)  # members refuse a guest whose clock is an hour ahead
    return replace(options, guests=options.guests + 2, clock_error_ms=clock_error_ms)


def runs_in_bucket(random: Random, nodes: int | None) -> Options:
    """`spore run --to`: the private node of one machine, and a bucket."""
    options = _runs_with_one_member(random, nodes)
    return replace(options, bucket=True, guests=0, intruder=False, save_bytes=0)


def _runs_with_one_member(random: Random, nodes: int | None) -> Options:
    return replace(runs(random, nodes or 1), shape=Shape(default_copies=True))


def alerts(random: Random, nodes: int | None) -> Options:
    """Persistent nodes that send alerts, and a guest or an ephemeral member with a run. The workload has the faults."""
    guests = random.randint(0, 1)
    count = nodes or 4 - guests
    shape = Shape(ephemeral_share=0.0 if guests else 1.5 / count)
    return Options(count, busy_ms=0, operations=0, alerts=True, guests=guests, settled=True, shape=shape)


def old_fleet(random: Random, nodes: int | None) -> Options:
    """The permanent hosts of a fleet with a window. The workload adds and destroys the rentals."""
    return Options(nodes or 3, busy_ms=0, operations=0, ages=True)


def _with_partition(options: Options) -> Options:
    """The halves are apart for long enough that each takes the other's writers for dead."""
    return replace(options, busy_ms=40_000, script=(Action("halve", 8_000, 34_000),))


def _with_absence(options: Options) -> Options:
    """Months pass after the workload, so that incomplete snapshots and retirements expire."""
    weights = tuple((kind, weight) for kind, weight in options.weights if kind not in {"vanish", *STORE_FAULTS})
    shape = replace(options.shape, expire_seconds=0)
    return replace(options, absence=True, storm=False, commands=0, weights=weights, shape=shape)


def _with_expiry(options: Options) -> Options:
    """Checkpoints expire within the run. The clocks agree, so that the oracle knows the age of a version."""
    return replace(options, shape=replace(options.shape, expire_seconds=15), clock_ms_max=0, skew_ms_max=0)


def _with_full_disks(options: Options) -> Options:
    """Each store has space for four checkpoints of a run that saves eight."""
    return replace(options, capacity_bytes=288 * MIB, checkpoint_bytes=40 * MIB, large_share=0.0, trainers=0)


def weights(random: Random, nodes: int | None) -> Options:
    """Mostly slow saves of weights, with crashes, partitions and small disks that fill up."""
    return Options(
        nodes=nodes or random.randint(4, 7),
        operations=15,
        savers=4,
        capacity_bytes=random.choice((1, 4)) * GIB,
        faults_per_second=0.3,
        stream_breaks=0.02,
        stream_lies=0.01,
        weights=(("fuse", 3), ("kill", 2), ("power", 2), ("fill", 3), ("partition", 1), ("vanish", 1)),
        budgets=random.random() < 0.5,
    )


def broadcast(random: Random, nodes: int | None) -> Options:
    """100 GB from one node to all, over unequal uplinks, while one node in twenty dies."""
    count = nodes or random.randint(8, 30)
    return Options(
        nodes=count,
        busy_ms=60_000,
        heal_ms_max=4 * 3_600_000,
        capacity_bytes=400 * GIB,
        settled=True,
        shape=Shape(domains=3, uplinks=(25, 50, 100, 125)),
        broadcast_bytes=100_000_000_000,
        deaths=count // 20,
    )


def what_if(random: Random, nodes: int | None) -> Options:
    return Options(nodes=nodes or 9, what_if=True)


def with_writes(options: Options, writes: tuple[Write, ...]) -> Options:
    """Run a user's workload. Its costs are reported, so sketches, catching up and rate limits are as in the agent."""
    settled = options.nodes >= LARGE_STORM
    return replace(options, writes=writes, cells=CELLS_MAX, many_rows=MANY_ROWS, budgets=True, settled=settled)


def only(options: Options, faults: tuple[str, ...]) -> Options:
    """Restrict a run to these faults, which are names from `FAULT_NAMES`."""
    rates: dict[str, Any] = {field: getattr(options, field) if name in faults else 0 for name, field in RATES.items()}
    weights = tuple((kind, weight) for kind, weight in options.weights if kind in faults)
    return replace(options, weights=weights, **rates)


RATES = {  # faults that have a chance per message, step or attempt
    "loss": "loss",
    "packets": "packet_loss",
    "breaks": "stream_breaks",
    "lies": "stream_lies",
    "stalls": "stream_stalls",
    "disk": "disk_trouble",
    "skew": "skew_ms_max",
    "clone": "cloned_disks",
}
FAULT_NAMES = (*(kind for kind, _ in SWARM_WEIGHTS), "firewall", *STORE_FAULTS, *RATES)
