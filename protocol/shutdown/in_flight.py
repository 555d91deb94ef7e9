"""Tracks the offers in flight during an evacuation, and how long peers take to answer them."""

from dataclasses import dataclass, field

from protocol.transfers.outbound import Outgoing
from protocol.values import NodeId, RecordKey

WEIGHT = 4  # a new sample contributes one part in this many to a moving average
TIMEOUT_FACTOR = 2  # a timeout is this many times the average
SYNC_TIMES = 3  # the timeout for the first receipt, as a multiple of the minimum: disk speeds are unknown


@dataclass(slots=True)
class InFlightOffer:
    offer: Outgoing
    keys: tuple[RecordKey, ...]
    size_bytes: int
    since_ms: int
    is_first: bool  # when it was offered, no other copy had arrived
    taken_ms: int = 0
    overtaken_bytes: int = 0  # bytes of later transfers that have already finished
    arrived_ms: int = 0  # when the upload ended; the peer is now fsyncing it

    @property
    def peer(self) -> NodeId:
        return self.offer.peer


@dataclass(slots=True)
class InFlightOffers:
    """All offers in flight, by transfer number, with average delays from which the timeouts are derived."""

    of: dict[int, InFlightOffer] = field(default_factory=dict)
    answer_ms: int = 0  # from an offer to its answer, on average
    sync_ms: int = 0  # from the last byte to the receipt, on average

    def to(self, peer: NodeId) -> list[InFlightOffer]:
        return [flight for flight in self.of.values() if flight.peer == peer]

    def on_take(self, flight: InFlightOffer, now_ms: int) -> None:
        flight.taken_ms = now_ms
        self.answer_ms = _mean(self.answer_ms, now_ms - flight.since_ms)

    def waits_too_long(self, flight: InFlightOffer, now_ms: int, least_ms: int) -> bool:
        """Whether an offer's answer, or a finished upload's receipt, is overdue."""
        if flight.arrived_ms:
            timeout_ms = max(least_ms, TIMEOUT_FACTOR * self.sync_ms) if self.sync_ms else SYNC_TIMES * least_ms
            return now_ms - flight.arrived_ms >= timeout_ms
        return not flight.taken_ms and now_ms - flight.since_ms >= max(least_ms, TIMEOUT_FACTOR * self.answer_ms)

    def on_receipt(self, transfer: int, size_bytes: int, now_ms: int) -> None:
        """Update the average fsync time, and add a finished upload's size to each earlier one's `overtaken_bytes`."""
        done = self.of.get(transfer)
        if done is None:
            return
        self.sync_ms = _mean(self.sync_ms, now_ms - (done.arrived_ms or now_ms))
        for flight in self.of.values():
            flight.overtaken_bytes += size_bytes if 0 < flight.taken_ms < done.taken_ms else 0


def _mean(before: int, new: int) -> int:
    """Return an updated moving average. `before` is 0 if there is no sample yet."""
    return max(1, before + (new - before) // WEIGHT if before else new)
