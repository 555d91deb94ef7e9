"""The report of a run: its measurements, its violations, and the command that reproduces it."""

from dataclasses import dataclass

from protocol.errors import Code, Reason
from protocol.values import NodeId, State
from simulations.checks.delivery import Lag
from simulations.checks.further_failures import FurtherFailure
from simulations.checks.losses import Loss, at_risk, durable_losses, losses
from simulations.checks.retention import copies_kept
from simulations.fakes.node import SimNode
from simulations.workloads.broadcast import Broadcast
from simulations.world import World


@dataclass(frozen=True, slots=True)
class HostUsage:
    """One host's totals over the whole run. `Meter` describes them."""

    host: NodeId
    role: str
    sent_bytes: int
    received_bytes: int
    control_bytes: int
    messages: int
    commits: int
    disk_bytes: int
    peak_disk_bytes: int


@dataclass(frozen=True, slots=True)
class Report:
    """The result of a run.

    - `coverage`: the share of (live node, live record) pairs in which the node has the record.
    - `lost`: the broken promises; in a what-if run, all accepted artifacts that no disk has, as listed in `losses`.
    - `losses`, after a storm: replicated artifacts whose persistent holders died too, which is not a violation.
    - `perils`: the losses that further failures would have caused right after the last machines were destroyed.
    - `bites`: how often each fault or rare code path occurred.
    """

    scenario: str
    seed: int
    nodes: int
    coverage: float
    hops: int
    seconds_to_full: float
    copies_per_node: float
    bytes_per_node_per_second: float
    lost: int
    violations: tuple[str, ...]
    trace_hash: str
    reproduce: str
    bites: tuple[tuple[str, int], ...] = ()
    accepted: int = 0
    losses: tuple[Loss, ...] = ()
    perils: tuple[FurtherFailure, ...] = ()
    at_risk: int = 0
    refused: int = 0
    steps: int = 0
    figures: tuple[tuple[str, float], ...] = ()  # the measurements of a broadcast
    converged: bool = True
    converged_seconds: float | None = None  # after the workload and the faults ended
    obstacles: tuple[Reason, ...] = ()  # why it did not converge
    is_overdue: bool = False  # the case requires convergence, and it came too late or not at all
    simulated_seconds: float = 0.0
    lags: tuple[Lag, ...] = ()
    hosts: tuple[HostUsage, ...] = ()

    @property
    def passed(self) -> bool:
        return not (self.lost or self.violations or self.is_overdue)


def report(world: World, scenario: str, command: str) -> Report:
    count = len(world.listed_and_joined)
    seconds = max(1.0, world.schedule.now_ms / 1000)
    held = sum(store.digests() for store in world.oracle.distinct_stores())
    settled = max(0, world.settled_ms - max(world.clients.last_ms, 0))
    what_if_losses = losses(world.oracle) if world.options.what_if else ()
    obstacles = _obstacles(world)
    took_ms = None if obstacles or world.quiet_ms is None else world.quiet_ms - world.options.busy_ms
    limit_ms = world.options.converge_within_ms
    return Report(
        scenario=scenario,
        seed=world.seed,
        nodes=count,
        coverage=_coverage(world),
        hops=world.oracle.hops(),
        seconds_to_full=settled / 1000,
        copies_per_node=round(held / count, 2),
        bytes_per_node_per_second=round(world.env.network.bytes / count / seconds, 1),
        lost=len(what_if_losses) if world.options.what_if else len(world.verdict.lost),
        violations=tuple(world.oracle.violations),
        trace_hash=world.env.trace.hexdigest(),
        reproduce=command,
        bites=tuple(sorted(world.env.bites.items())),
        accepted=len(world.oracle.promises),
        losses=durable_losses(world.oracle) if world.options.storm else what_if_losses,
        perils=world.env.left.further_failures() if world.env.left is not None else (),
        at_risk=at_risk(world.oracle),
        refused=world.env.deliveries.refused.total(),
        steps=world.schedule.steps,
        figures=tuple(world.clients.figures().items()) if isinstance(world.clients, Broadcast) else (),
        converged=took_ms is not None,
        converged_seconds=None if took_ms is None else took_ms / 1000,
        obstacles=obstacles,
        is_overdue=limit_ms is not None and (took_ms is None or took_ms > limit_ms),
        simulated_seconds=seconds,
        lags=world.env.deliveries.lags() if world.options.what_if else (),
        hosts=tuple(map(_usage, world.listed_and_joined.values())),
    )


def _obstacles(world: World) -> tuple[Reason, ...]:
    if world.options.what_if:
        return (*world.network_obstacles, *world.convergence.obstacles())
    if lacking := at_risk(world.oracle, copies_kept):
        return (Reason(Code.UNDER_REPLICATED, f"the surviving hosts have too few copies of {lacking} artifacts"),)
    return ()


def _usage(node: SimNode) -> HostUsage:
    meter = node.meter
    disk_bytes = node.store.used_bytes()
    return HostUsage(
        host=node.name,
        role=node.env.fleet.host(node.name).role,
        sent_bytes=meter.sent_bytes,
        received_bytes=meter.received_bytes,
        control_bytes=meter.control_bytes,
        messages=meter.messages.total(),
        commits=meter.commits,
        disk_bytes=disk_bytes,
        peak_disk_bytes=max(disk_bytes, meter.peak_disk_bytes),
    )


def _coverage(world: World) -> float:
    """Return the share of (running node, live record) pairs where the node has the record; 1 if all were deleted."""
    living, may_differ = world.verdict.living(), world.verdict.may_differ()
    tables = [node.disk.catalog.tables.records for node in living]
    live = {
        key
        for node, records in zip(living, tables, strict=True)
        for key, record in records.items()
        if record.state is State.LIVE and not (may_differ and world.verdict.is_left_over(node, record))
    }
    if tables and world.oracle.records and not live:
        return 1.0
    known = sum(len(live & records.keys()) for records in tables)
    return round(known / (len(tables) * len(live)), 4) if tables and live else 0.0
