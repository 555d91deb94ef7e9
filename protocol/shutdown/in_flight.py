"""What is on its way while a node leaves, and how far it is.

How many bytes have left is estimated: all that is being sent shares the uplink evenly. That a peer has taken all of an
upload is known, and so is that it has it on its disk: its receipt ends the flight.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from protocol.values import NodeId, RecordKey

WEIGHT = 4  # of a new answer in the average: one part in so many
PATIENCE = 2  # times as long as is usual here
SYNC_TIMES = 3  # the least patience, for a first receipt: nobody has shown yet how long the disks take


@dataclass(slots=True)
class Flight:
    """One offer of the plan under way."""

    peer: NodeId
    keys: tuple[RecordKey, ...]
    size_bytes: int
    since_ms: int
    taken_ms: int = 0
    expected_ms: int = 0
    gone_bytes: int = 0  # by the estimate
    overtaken_bytes: int = 0  # of transfers begun after it that are done
    hoped: bool = False  # it was begun against the estimate, when nothing else was left to send
    arrived_ms: int = 0  # the peer has taken all of it, and syncs it

    @property
    def left_bytes(self) -> int:
        return 0 if self.arrived_ms else max(0, self.size_bytes - self.gone_bytes)


@dataclass(slots=True)
class Flights:
    """All of them, by transfer. Where all peers take long to answer or to sync, the machine or the network is slow."""

    of: dict[int, Flight] = field(default_factory=dict)
    answer_ms: int = 0  # from an offer to its answer, on average
    sync_ms: int = 0  # from the last byte to the receipt
    _looked_ms: int = 0

    def begin(self, now_ms: int) -> None:
        self.of.clear()
        self.answer_ms, self.sync_ms, self._looked_ms = 0, 0, now_ms

    def to(self, peer: NodeId) -> list[Flight]:
        return [flight for flight in self.of.values() if flight.peer == peer]

    def left_bytes(self) -> int:
        return sum(flight.left_bytes for flight in self.of.values())

    def on_take(self, flight: Flight, now_ms: int, expected_ms: int) -> None:
        flight.taken_ms, flight.expected_ms = now_ms, expected_ms
        self.answer_ms = _mean(self.answer_ms, now_ms - flight.since_ms)

    def waits_too_long(self, flight: Flight, now_ms: int, least_ms: int) -> bool:
        """For an answer, or for a receipt of what has arrived."""
        if flight.arrived_ms:
            patience_ms = max(least_ms, PATIENCE * self.sync_ms) if self.sync_ms else SYNC_TIMES * least_ms
            return now_ms - flight.arrived_ms >= patience_ms
        return not flight.taken_ms and now_ms - flight.since_ms >= max(least_ms, PATIENCE * self.answer_ms)

    def move(self, now_ms: int, rate: int | None) -> None:
        """What has left since the last look."""
        elapsed_ms, self._looked_ms = now_ms - self._looked_ms, now_ms
        self.credit(elapsed_ms * (rate or 0) // 1000)

    def credit(self, size_bytes: int) -> None:
        """So many bytes have gone, to all that are being sent."""
        sending = [flight for flight in self.of.values() if flight.taken_ms and not flight.arrived_ms]
        for flight in sending:
            flight.gone_bytes += size_bytes // len(sending)

    def on_receipt(self, transfer: int, size_bytes: int, now_ms: int) -> None:
        """A receipt has come: what was begun earlier and is still on its way was overtaken."""
        done = self.of.get(transfer)
        if done is None:
            return
        self.sync_ms = _mean(self.sync_ms, now_ms - (done.arrived_ms or now_ms))
        for flight in self.of.values():
            flight.overtaken_bytes += size_bytes if 0 < flight.taken_ms < done.taken_ms else 0


def _mean(before: int, new: int) -> int:
    """The first one counts whole; 0 stands for none."""
    return max(1, before + (new - before) // WEIGHT if before else new)
