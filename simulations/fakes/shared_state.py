"""The objects that all simulated nodes share: time, network, cluster config and oracle."""

from collections.abc import Callable
from dataclasses import dataclass, field

from protocol.fleet import Fleet
from protocol.values import Digest, NodeId, Record
from simulations.checks.delivery import Deliveries
from simulations.checks.further_failures import Copies
from simulations.checks.optimizations import OptimizationRules
from simulations.checks.oracle import Oracle
from simulations.engine.contents import Chunks
from simulations.engine.network import Network
from simulations.engine.schedule import Schedule, Trace


@dataclass(slots=True, eq=False)
class SharedState:
    """The objects that all simulated nodes share. `bites` counts how often each fault or rare code path occurred."""

    fleet: Fleet
    schedule: Schedule
    trace: Trace
    network: Network
    oracle: Oracle
    bites: dict[str, int]
    deliveries: Deliveries
    optimizations: OptimizationRules = field(init=False)
    chunks: dict[Digest, Chunks] = field(default_factory=dict)  # the content that has miniature chunks
    folders: bool = False  # the workload has directory artifacts or streams, so nodes declare their support
    replica_folders: tuple[str, ...] = ()  # every `replicas` directory so far; an agent saves them in its manifest
    has_bucket: bool = False
    heads: Callable[[NodeId], list[Record]] = lambda node: []  # the newest snapshots of a node's own streams
    many_rows: int = 0  # a node that lacks this many rows reads a peer's tables; 0: nobody serves tables
    events: dict[type, None] = field(default_factory=dict)  # the types of all events that any core has handled
    left: Copies | None = None  # the copy counts after the last machines were destroyed, if any were
