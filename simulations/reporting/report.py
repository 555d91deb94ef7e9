"""The report of a run: its measurements, its violations, and the command that reproduces it."""

from __future__ import annotations

from dataclasses import dataclass

from protocol.values import State
from simulations.checks.further_failures import FurtherFailure
from simulations.checks.losses import Loss, at_risk, durable_losses, losses
from simulations.workloads.broadcast import Broadcast
from simulations.workloads.workers import Workers
from simulations.world import World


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

    @property
    def passed(self) -> bool:
        return not self.lost and not self.violations


def report(world: World, scenario: str, command: str) -> Report:
    count = len(world.nodes)
    seconds = max(1.0, world.schedule.now_ms / 1000)
    held = sum(store.digests() for store in world.oracle.distinct_stores())
    settled = max(0, world.settled_ms - max(world.clients.last_ms, 0))
    what_if_losses = losses(world.oracle) if world.options.what_if else ()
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
        refused=world.clients.deliveries.refused.total() if isinstance(world.clients, Workers) else 0,
        steps=world.schedule.steps,
        figures=tuple(world.clients.figures().items()) if isinstance(world.clients, Broadcast) else (),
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
