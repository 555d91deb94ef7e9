"""Finds the membership updates that a node has missed, by comparing its view with a peer's.

A claim is flooded only once, so a node that was disconnected at that time never receives it. Sending whole views would
cost 450 kB in a cluster of 10,000. Two nodes therefore narrow the difference down first:

1. A sends one checksum of its view (`ViewChecksum`). If B has the same checksum, the comparison ends.
2. B sends the checksums of its 64 hash buckets (`ViewBuckets`).
3. A sends its claims in the buckets that differ (`ViewPage`), and B answers with its own.
"""

from collections.abc import Callable

from protocol.swim.claims import BUCKETS, Claim, ViewBuckets, ViewChecksum, ViewPage
from protocol.swim.dissemination import Dissemination, claim_pages
from protocol.swim.state import SwimState
from protocol.swim.view import combined_checksum
from protocol.values import NodeId

COMPARE_MS = 10_000  # 40 bytes to one peer; bounds how long a missed claim stays missed, per hop
QUIET_MS = 3_000  # a flood ends within this time, so claims in flight are not taken for a difference
COMPARE_MS_MAX = 60_000  # under constant change, views are compared this often anyway
EXCHANGE_MS_MIN = 2_000  # a new node that connects to twenty peers exchanges its view with only one of them
ANSWERS_MAX = 4  # comparisons answered per tick: at worst 4 x 450 kB in a fleet of 10,000


class ViewComparison:
    """Both sides of a comparison. The only state between its steps is for rate limits."""

    __slots__ = ("_answered", "_apply_claims", "_compared_ms", "_dissemination", "_exchanged_ms", "state")

    def __init__(
        self,
        state: SwimState,
        dissemination: Dissemination,
        apply_claims: Callable[[tuple[Claim, ...], NodeId], object],
    ) -> None:
        self.state = state
        self._apply_claims = apply_claims  # takes claims and their sender
        self._dissemination = dissemination
        self._compared_ms = 0  # when we last began a periodic comparison
        self._exchanged_ms = -EXCHANGE_MS_MIN  # when we last began to exchange buckets
        self._answered = 0  # the number of differing checksums that we have answered since the last tick

    def tick(self) -> None:
        """Periodically compare views with a random peer, preferably while no update is spreading."""
        state = self.state
        self._answered = 0
        is_quiet = state.now_ms - self._dissemination.changed_ms >= QUIET_MS
        interval_ms = COMPARE_MS if is_quiet else COMPARE_MS_MAX
        if state.sessions and state.now_ms - self._compared_ms >= interval_ms:
            self._compared_ms = state.now_ms
            peer = state.random.choice(sorted(state.sessions))
            self._send_checksum(peer)

    def session_up(self, peer: NodeId) -> None:
        if self.state.node < peer:  # only one side starts
            self._send_checksum(peer)

    def on_view_checksum(self, peer: NodeId, message: ViewChecksum) -> None:
        """Send our bucket checksums if the peer's view differs from ours."""
        ours = self._checksums()
        if message.fold != combined_checksum(ours) and self._answered < ANSWERS_MAX:
            self._answered += 1
            self.state.send(peer, ViewBuckets(ours))

    def on_view_buckets(self, peer: NodeId, message: ViewBuckets) -> None:
        """Send the buckets whose checksums differ, and request the peer's."""
        ours = self._checksums()
        theirs = message.folds[:BUCKETS]
        differing = tuple(bucket for bucket, checksum in enumerate(theirs) if checksum != ours[bucket])
        if differing and self.state.now_ms - self._exchanged_ms >= EXCHANGE_MS_MIN:
            self._exchanged_ms = self.state.now_ms
            self._send_buckets(peer, differing, wanted=differing)

    def on_view_page(self, peer: NodeId, message: ViewPage) -> None:
        """Send the buckets that the peer requests, and then apply its claims."""
        requested = tuple(bucket for bucket in message.wanted if 0 <= bucket < BUCKETS)
        if requested:
            self._send_buckets(peer, requested, wanted=())
        self._apply_claims(message.claims, peer)

    def _checksums(self) -> tuple[int, ...]:
        return self.state.view.checksums(self.state.own_claim())

    def _send_checksum(self, peer: NodeId) -> None:
        checksum = combined_checksum(self._checksums())
        self.state.send(peer, ViewChecksum(checksum))

    def _send_buckets(self, peer: NodeId, buckets: tuple[int, ...], wanted: tuple[int, ...]) -> None:
        """Send a peer our claims in these buckets. The last page requests the `wanted` buckets."""
        claims: list[Claim] = []
        for bucket in buckets:
            claims += self.state.view.bucket(bucket)
        claims.append(self.state.own_claim())
        *pages, last_page = claim_pages(claims)
        for page in pages:
            self.state.send(peer, ViewPage(page))
        self.state.send(peer, ViewPage(last_page, wanted))
