"""Asks a holder that we cannot dial to upload an artifact, for a user's `get` or for a peer that we relay for.

This is the fallback if no holder can be dialled or fetching failed. The request goes over an existing session. The data
is served from staging, and becomes a holding only if policy wants it here anyway.
"""

from dataclasses import dataclass

from protocol.context import Context
from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.gossip.members import Membership
from protocol.messages import BUSY, HAVE, UploadRequest
from protocol.replication.policy import Policy
from protocol.transfers.holders import holders
from protocol.transfers.inbound_state import Incoming
from protocol.transfers.outbound import upload_timeout_ms
from protocol.values import Digest, NodeId, Record

REQUESTED_UPLOADS_MAX = 64  # equals the limit of incoming transfers


@dataclass(frozen=True, slots=True)
class RequestedUpload:
    """One requested artifact. The request fails at `until_ms`."""

    request: int
    record: Record
    source: NodeId
    until_ms: int
    is_relayed: bool  # a relay also serves a stored copy, while a `get` reads from staging


def not_fetched(record: Record, why: str) -> Reason:
    """Return the error for a user's failed download."""
    code = Code.DISK_FULL if code_in(why) is Code.DISK_FULL else Code.UNAVAILABLE
    return Reason(code, f"{record.name} could not be fetched: {why}")


class RequestedUploads:
    def __init__(self, ctx: Context, members: Membership, policy: Policy) -> None:
        self.ctx = ctx
        self.members = members
        self.policy = policy
        self.open: dict[Digest, RequestedUpload] = {}

    def begin(self, request: int, record: Record, is_relayed: bool = False) -> bool:
        """Ask a connected holder for an upload. Returns False if there is none, or if we cannot be dialled either.

        A relay may ask a dialable holder too.
        """
        source = self._source(record.digest, any_holder=is_relayed)
        busy = record.digest in self.open or len(self.open) >= REQUESTED_UPLOADS_MAX
        if source is None or busy or not self.members.own.address:
            return False
        until_ms = self.ctx.now_ms + upload_timeout_ms(record.size)
        self.open[record.digest] = RequestedUpload(request, record, source, until_ms, is_relayed)
        self.ctx.send(source, UploadRequest(len(self.open), (record.digest,)))
        return True

    def _source(self, digest: Digest, any_holder: bool) -> NodeId | None:
        """Choose a holder, preferably one that announced the copy itself: a cloned disk has the UUID but no files."""
        stating = {holding.node for holding in self.ctx.catalog.holdings(digest)}
        connected = (node for node in holders(self.ctx, self.members, digest) if node in self.members.sessions)
        able = (node for node in connected if any_holder or not self.members.peers[node].address)
        return min(able, key=lambda node: node not in stating, default=None)

    def on_transfer_ended(self, complete: list[Record], incoming: Incoming) -> list[Record]:
        """Answer the requests waiting for a finished transfer. Returns the received records to keep as replicas."""
        for digest, why in incoming.failed if incoming.peer != self.ctx.node else ():
            self.failed(digest, why)
        has_space = self.members.own.accepting  # a user's download may have exceeded the cap
        kept = []
        for record in complete:
            upload = self.open.get(record.digest)
            is_relayed = upload is not None and upload.is_relayed
            if is_relayed and has_space and not incoming.answers and not self.policy.refusal(record):
                kept.append(record)  # its origin needs this copy; `tick` answers once it is stored
            elif not self._came(record) or (has_space and self.policy.wants(record)):
                kept.append(record)
        return kept

    def on_judged(self, incoming: Incoming) -> None:
        """Fail the requests whose upload this node itself refused, because the holder will not offer it again."""
        for record, verdict in zip(incoming.offered, incoming.verdicts, strict=True):
            upload = self.open.get(record.digest)
            if upload is not None and upload.source == incoming.peer and verdict not in ("", BUSY, HAVE):
                self.failed(record.digest, verdict)

    def _came(self, record: Record) -> bool:
        upload = self.open.pop(record.digest, None)
        if upload is not None:
            self.ctx.answer(upload.request, NO_REASON, upload.record)
        return upload is not None

    def failed(self, digest: Digest, why: str) -> None:
        upload = self.open.pop(digest, None)
        if upload is not None:
            self.ctx.answer(upload.request, not_fetched(upload.record, why), upload.record)

    def session_down(self, peer: NodeId) -> None:
        for upload in [e for e in self.open.values() if e.source == peer]:
            self.failed(upload.record.digest, f"the session with {peer} ended")

    def tick(self) -> None:
        for upload in [e for e in self.open.values() if e.is_relayed and self.ctx.holds(e.record.digest)]:
            self._came(upload.record)
        for upload in [e for e in self.open.values() if e.until_ms <= self.ctx.now_ms]:
            self.failed(upload.record.digest, f"{upload.source} did not upload it in time")
