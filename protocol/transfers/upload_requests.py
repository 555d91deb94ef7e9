"""Asks a holder that we cannot dial to upload an artifact, for a user's `get` or for a peer that we relay for.

This is the fallback if no holder can be dialled or fetching failed. The request goes over an existing session. The data
is served from staging, and becomes a holding only if policy wants it here anyway.
"""

from __future__ import annotations

from dataclasses import dataclass

from protocol.context import Context
from protocol.effects import Answer
from protocol.errors import NO_REASON, Code, Reason
from protocol.gossip.members import Membership
from protocol.messages import BUSY, HAVE, UploadRequest
from protocol.replication.policy import Policy
from protocol.transfers.holders import holders
from protocol.transfers.inbound_state import Incoming
from protocol.transfers.outbound import RECEIPT_MS_MAX, UPLOAD_BYTES_PER_SECOND_MIN
from protocol.values import Digest, NodeId, Record

ERRANDS_MAX = 64  # equals the limit of incoming transfers


@dataclass(frozen=True, slots=True)
class Errand:
    """One requested artifact. The request fails at `until_ms`."""

    request: int
    record: Record
    source: NodeId
    until_ms: int


def not_fetched(record: Record, why: str) -> Reason:
    """Return the error of a fetch that a user waits for. Released clients match its wording."""
    return Reason(Code.UNAVAILABLE, f"{record.name} could not be fetched: {why}")


class Errands:
    """The open upload requests, by digest."""

    def __init__(self, ctx: Context, members: Membership, policy: Policy) -> None:
        self.ctx = ctx
        self.members = members
        self.policy = policy
        self.open: dict[Digest, Errand] = {}

    def begin(self, request: int, record: Record, any_holder: bool = False) -> bool:
        """Ask a connected holder for an upload. Returns False if there is none, or if we cannot be dialled either.

        With `any_holder`, a dialable holder may be asked too.
        """
        source = self._source(record.digest, any_holder)
        busy = record.digest in self.open or len(self.open) >= ERRANDS_MAX
        if source is None or busy or not self.members.own.address:
            return False
        until_ms = self.ctx.now_ms + RECEIPT_MS_MAX + record.size * 1000 // UPLOAD_BYTES_PER_SECOND_MIN
        self.open[record.digest] = Errand(request, record, source, until_ms)
        self.ctx.send(source, UploadRequest(len(self.open), (record.digest,)))
        return True

    def _source(self, digest: Digest, any_holder: bool) -> NodeId | None:
        """Choose a holder, preferring the holding's author: a cloned disk has a store's UUID without its files."""
        stating = {holding.node for holding in self.ctx.catalog.holdings(digest)}
        connected = (node for node in holders(self.ctx, self.members, digest) if node in self.members.sessions)
        able = (node for node in connected if any_holder or not self.members.peers[node].address)
        return min(able, key=lambda node: node not in stating, default=None)

    def on_transfer_ended(self, complete: list[Record], incoming: Incoming) -> list[Record]:
        """Answer the requests that a finished transfer serves. Returns the records to publish."""
        for digest, why in incoming.failed if incoming.peer != self.ctx.node else ():
            self.failed(digest, why)
        return [record for record in complete if not self._came(record) or self.policy.wants(record)]

    def on_judged(self, incoming: Incoming) -> None:
        """Fail the requests whose upload this node has refused itself: the holder does not offer it again."""
        for record, verdict in zip(incoming.offered, incoming.verdicts, strict=True):
            errand = self.open.get(record.digest)
            if errand is not None and errand.source == incoming.peer and verdict not in ("", BUSY, HAVE):
                self.failed(record.digest, verdict)

    def _came(self, record: Record) -> bool:
        errand = self.open.pop(record.digest, None)
        if errand is not None:
            self.ctx.emit(Answer(errand.request, NO_REASON, errand.record))
        return errand is not None

    def failed(self, digest: Digest, why: str) -> None:
        errand = self.open.pop(digest, None)
        if errand is not None:
            self.ctx.emit(Answer(errand.request, not_fetched(errand.record, why), errand.record))

    def session_down(self, peer: NodeId) -> None:
        for errand in [e for e in self.open.values() if e.source == peer]:
            self.failed(errand.record.digest, f"the session with {peer} ended")

    def tick(self) -> None:
        for errand in [e for e in self.open.values() if e.until_ms <= self.ctx.now_ms]:
            self.failed(errand.record.digest, f"{errand.source} did not upload it in time")
