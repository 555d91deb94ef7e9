"""What a simulated node stands in: time, network, streams, the fleet, the oracle, and the counters of what bit."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from protocol.fleet import Fleet
from protocol.values import Digest
from simulations.checks.optimizations import Shortcuts
from simulations.checks.oracle import Oracle
from simulations.engine.contents import Chunks
from simulations.engine.network import Network
from simulations.engine.schedule import Schedule, Trace
from simulations.reporting.further_failures import Copies

if TYPE_CHECKING:  # streams move bytes between nodes, and nodes start streams
    from simulations.engine.streams import Streams


@dataclass(slots=True, eq=False)
class Environment:
    """Shared by all nodes of one world. `bites` counts, for each fault, how often it really struck."""

    fleet: Fleet
    schedule: Schedule
    trace: Trace
    network: Network
    oracle: Oracle
    bites: dict[str, int]
    streams: Streams = field(init=False)
    shortcuts: Shortcuts = field(init=False)
    chunks: dict[Digest, Chunks] = field(default_factory=dict)  # of the contents that have any
    folders: bool = False  # somebody saves some, so nodes say at each start that they know them
    has_bucket: bool = False
    many_rows: int = 0  # a node that lacks this many rows reads a peer's tables; 0: nobody serves tables
    events: dict[type, None] = field(default_factory=dict)  # the types of all events that any core has handled
    left: Copies | None = None  # when the last machines were taken, if any were
