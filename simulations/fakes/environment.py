"""The surroundings of the simulated nodes: their shared state, and the transfers between them."""

from dataclasses import dataclass, field

from simulations.fakes.shared_state import SharedState
from simulations.fakes.streams import Streams


@dataclass(slots=True, eq=False)
class Environment(SharedState):
    streams: Streams = field(init=False)
