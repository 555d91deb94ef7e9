"""Decides when a guest uploads a large artifact only once, and has the other holders download it from the first.

No node can dial a guest, so the holders cannot share its uplink as they share a member's (see `swarm`).
"""

from protocol.chunks import CHUNK_BYTES
from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.replication.pending import PendingReplication
from protocol.transfers.uplink import Uplink
from protocol.values import NodeId

TRIES_MAX = 20  # about one a second, while the second holder has not heard of the first copy; then the guest uploads
SECONDS_MAX = 60  # a holder whose rate limit needs longer for one artifact is used only if the guest is no faster


class Forwarding:
    def __init__(self, ctx: Context, members: Membership, uplink: Uplink) -> None:
        self._ctx, self._members, self._uplink = ctx, members, uplink

    def uploads_once(self, pending: PendingReplication, first: NodeId) -> bool:
        """Whether the other holders should get an artifact from the holder `first`."""
        size_bytes = pending.record.size
        if self._ctx.scope is None or size_bytes <= CHUNK_BYTES or pending.forwarding_tries >= TRIES_MAX:
            return False
        limit = self._ctx.fleet.egress_bytes_per_second(first)
        if limit is None or size_bytes <= limit * SECONDS_MAX:
            return True
        own_rate = self._uplink.measured_rate() or self._ctx.egress_bytes_per_second or 0
        return own_rate <= 2 * limit  # otherwise two uploads end before the holder has sent one

    def has_source(self, pending: PendingReplication) -> bool:
        """Whether a holder can forward an artifact now."""
        if self._ctx.scope is None:
            return False
        holders = (holder.node for holder in pending.receipts.values())
        return any(self._members.is_alive(node) and self.uploads_once(pending, node) for node in holders)

    def on_refusal(self, pending: PendingReplication, has_failed: bool) -> None:
        """Count a holder's answer that it is busy, or that its download has failed."""
        pending.forwarding_tries += TRIES_MAX if has_failed else 1
