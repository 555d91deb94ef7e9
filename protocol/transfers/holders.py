"""Finds the nodes that can send us an artifact."""

from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.replication.logged_content import logging_origins
from protocol.transfers.inbound_state import hash_order
from protocol.values import Digest, NodeId


def holders(ctx: Context, members: Membership, digest: Digest, offered_by: NodeId = "") -> list[NodeId]:
    """Return the live nodes that can send this content. Each node orders them differently, to spread the load."""
    holdings = ctx.catalog.holdings(digest)
    nodes = {offered_by, *(holding.node for holding in holdings)} & members.alive.keys()
    nodes |= members.live.root_peers_of(dict.fromkeys(holding.store for holding in holdings))
    nodes |= logging_origins(ctx, members, digest)
    return sorted(nodes, key=lambda node: (hash_order(node, ctx.node), node))
