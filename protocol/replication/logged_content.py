"""Finds small content that is only in its origin's WAL, for which no node states a holding yet."""

from protocol.composites import INHERITED_MARK
from protocol.context import Context
from protocol.effects import INLINE_BYTES_MAX
from protocol.gossip.members import Membership
from protocol.values import Digest, NodeId


def logging_origins(ctx: Context, members: Membership, digest: Digest) -> set[NodeId]:
    """Return the live members from whose WAL a guest can download some content.

    A member need not ask, because it gets a replica. In a cluster with one member, a small put never leaves the WAL.
    """
    origins: set[NodeId] = set()
    if ctx.scope is None or ctx.catalog.holdings(digest):
        return origins
    for record in ctx.catalog.sharers(digest):
        is_logged = record.size <= INLINE_BYTES_MAX and INHERITED_MARK not in record.meta
        if is_logged and record.origin in members.alive:
            origins.add(record.origin)
    return origins
