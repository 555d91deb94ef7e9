"""The workload and the checks of the scenario `broadcast`, which sends one large artifact from one node to all.

Uplinks differ by a factor of five, nodes are in three domains, and some die. Every surviving eligible node must get the
artifact, in little more than the minimum time and with little more than the minimum traffic.
"""

from hashlib import blake2b
from random import Random

from protocol.effects import PrivateCopy
from protocol.errors import Code, Reason
from protocol.events import Put
from protocol.replication.broadcast_time import Bound, bound
from protocol.values import NodeId, StoreId
from simulations.checks.failures import Failure
from simulations.checks.oracle import Request
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.options import Options

FIRST_MS = 5_000  # by then the nodes have connected
NAME = "model/everywhere"
TIMES_MAX = 1.6  # the allowed multiple of the minimum time
TIMES_MAX_DEATHS = 2.0
WIRE_MAX = 1.05  # bytes sent per byte received, including those that dead nodes had received


class Broadcast:
    """Puts the artifact, kills some receivers and checks the result."""

    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], options: Options, seed: int) -> None:
        self.env = env
        self.nodes = nodes
        self.size = options.broadcast_bytes
        self.digest = blake2b(f"{seed}/broadcast".encode(), digest_size=32).digest()
        self.random = Random(f"{seed}/broadcast")
        self.deaths = options.deaths
        self.last_ms = 0
        self.refused = 0
        self.source = self.random.choice([name for name in sorted(nodes) if self._may_be_source(name)])

    def _may_be_source(self, name: NodeId) -> bool:
        host = self.env.fleet.host(name)
        return bool(host.dial_address) and not (host.excluded or host.ephemeral or host.nfs_group)

    def schedule(self) -> None:
        self.env.schedule.after(FIRST_MS, self._put)
        span_ms = int(self.bound().seconds * 1000)
        mortal = [name for name in sorted(self.nodes) if name != self.source and self._may_be_source(name)]
        for name in self.random.sample(mortal, min(self.deaths, len(mortal) // 2)):
            self.env.schedule.after(FIRST_MS + self.random.randrange(span_ms), self.nodes[name].vanish)

    def _put(self) -> None:
        node = self.nodes[self.source]
        now_ms = self.last_ms = self.env.schedule.now_ms
        request = self.env.oracle.ask(Request(node.name, "put", NAME, self.digest, 0, now_ms + 30_000))
        kept = node.blobstore.keep(self.digest, self.size, now_ms)
        node.handle(Put(request, NAME, self.digest, self.digest, self.size, 0o644, PrivateCopy(kept)))

    # --- results ---

    def receivers(self) -> list[NodeId]:
        """Return one surviving node for each eligible store, except the source's."""
        stores: dict[StoreId, NodeId] = {}
        for name in sorted(self.nodes):
            node = self.nodes[name]
            if not node.gone and not self.env.fleet.host(name).excluded:
                stores.setdefault(node.store.store, name)
        return [name for store, name in stores.items() if store != self.nodes[self.source].store.store]

    def bound(self) -> Bound:
        """Return a lower bound on the broadcast's duration, given that the data enters each failure domain once."""
        receivers = self.receivers()
        least = bound(self.size, self._uplinks([self.source, *receivers]), self.source, len(receivers))
        return max([least, *self._bounds_within(receivers)], key=lambda known: known.seconds)

    def _bounds_within(self, receivers: list[NodeId]) -> list[Bound]:
        found = []
        fleet = self.env.fleet
        for domain in sorted({fleet.domain(name) for name in receivers}):
            inside = [name for name in receivers if fleet.domain(name) == domain]
            first = 0 if fleet.domain(self.source) == domain else 1  # the first copy comes from elsewhere
            uplinks = self._uplinks(inside if first else [self.source, *inside])
            total = sum(rate or 0 for rate in uplinks.values())
            if total:
                why = Reason(Code.RATE_LIMITED, f"the uplinks within {domain}")
                found.append(Bound((len(inside) - first) * self.size / total, why))
        return found

    def _uplinks(self, names: list[NodeId]) -> dict[NodeId, int | None]:
        """Return the egress limits of the nodes that can be dialled. The others only receive."""
        fleet = self.env.fleet
        return {name: fleet.egress_bytes_per_second(name) for name in names if fleet.host(name).dial_address}

    def figures(self) -> dict[str, float]:
        """Return the time until the last survivor had the artifact, the minimum time, and the traffic ratios."""
        arrived = [self.nodes[name].store.held_since.get(self.digest) for name in self.receivers()]
        known = [at for at in arrived if at is not None]
        seconds = (max(known) - self.last_ms) / 1000 if len(known) == len(arrived) and known else 0.0
        useful = self.size * len(known) + self._left_with_the_dead()
        sent = sum(self.env.streams.sent_bytes.values())
        return {
            "makespan_seconds": round(seconds, 1),
            "bound_seconds": round(self.bound().seconds, 1),
            "times_bound": round(seconds / self.bound().seconds, 2),
            "wire": round(sent / useful, 3) if useful else 0.0,
            "source_sent": round(self.env.streams.sent_bytes.get(self.source, 0) / self.size, 2),
        }

    def _left_with_the_dead(self) -> int:
        dead = [node for node in self.nodes.values() if node.gone]
        staged = [node.blobstore.staged.get(self.digest) for node in dead]
        part = sum(s.written.bit_count() * self.size // s.chunks for s in staged if s is not None)
        return part + self.size * sum(self.digest in node.store.held_since for node in dead)

    def judge(self) -> None:
        oracle, figures = self.env.oracle, self.figures()
        for name in self.receivers():
            if self.digest not in self.nodes[name].store.held_since:
                oracle.violation(f"{name} never got {NAME}", Failure.NO_COPIES)
        times_max = TIMES_MAX_DEATHS if any(node.gone for node in self.nodes.values()) else TIMES_MAX
        if figures["times_bound"] > times_max:
            oracle.violation(f"the broadcast took {figures['times_bound']} times the minimum time", Failure.WASTE)
        if figures["wire"] > WIRE_MAX:
            oracle.violation(f"{figures['wire']} bytes were sent for each byte received", Failure.WASTE)
