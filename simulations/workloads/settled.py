"""Starts a cluster in a converged state.

Every node has all member rows, sees all peers as alive and has its ring sessions. A cold start would send n rows to n
nodes, which dominates a run with thousands of nodes.
"""

from random import Random

from protocol.clock import COUNTER_BITS
from protocol.gossip.capabilities import declared
from protocol.gossip.features import FEATURES
from protocol.gossip.members import draw_instance
from protocol.swim.claims import Standing, first_incarnation
from protocol.swim.view import Base, Belief
from protocol.values import NO_DIGEST, Batch, Member, NodeId, Record, Rows
from simulations.engine.disks import EPOCH_MS
from simulations.engine.manifest import MemoryCatalog
from simulations.fakes.node import SimNode

BEFORE_MS = 3_600_000  # the age of the member rows


def start_settled(nodes: dict[NodeId, SimNode], with_features: bool = False) -> None:
    """Start all nodes. `with_features` also gives them the records in which their peers declare what they support."""
    everybody = list(nodes.values())
    env = everybody[0].env
    known = MemoryCatalog(env.fleet.cluster, "", len(everybody[0].disk.catalog.sketch()))
    features = tuple(map(_features, nodes)) if with_features else ()
    known.apply([Batch(Rows(features, members=tuple(_row(node) for node in everybody)))])
    for node in everybody:
        node.disk.catalog.adopt(known)
    base = Base.build({node.name: _entry(node) for node in everybody})
    for node in everybody:
        node.start(base)
    for node in everybody:
        for peer in node.core.members.swim.session_peers():
            is_mutual = node.name in nodes[peer].core.members.swim.session_peers()
            can_connect = env.network.dialable(node.name, peer) or env.network.dialable(peer, node.name)
            if can_connect and (node.name < peer or not is_mutual):
                env.network.introduce(node.name, peer)


def _entry(node: SimNode) -> Belief:
    """Draw the random seed of a node's first process in advance, and return the SWIM state that it will have."""
    node.next_seed = node.random.getrandbits(32) | 1
    return Belief(Standing.ALIVE, first_incarnation(1), draw_instance(Random(node.next_seed)))


def _features(node: NodeId) -> Record:
    event = declared(node, FEATURES)
    return Record(
        event.name, (EPOCH_MS - 2 * BEFORE_MS) << COUNTER_BITS, node, NO_DIGEST, NO_DIGEST, 0, meta=event.meta
    )


def _row(node: SimNode) -> Member:
    fleet = node.env.fleet
    host = fleet.host(node.name)
    return Member(
        node.name,
        (EPOCH_MS - BEFORE_MS) << COUNTER_BITS,
        host.dial_address or "",
        host.role,
        host.provider or "",
        fleet.domain(node.name),
        node.store.store,
        ephemeral=host.ephemeral,
        excluded=host.excluded,
        accepting=node.blobstore.update_accepting(),
        capacity_bytes=node.store.capacity_bytes,
        used_bytes=node.store.used_bytes(),
        policy_hash=fleet.hash[:16],
    )
