"""Tracks the uploads that this node has agreed to receive. A peer cannot push anything that is not listed here.

The agent calls `expect` before it accepts a peer's offer, and `forget` when it abandons the transfer. A server thread
calls `claim` when the upload begins. Each transfer reports `Arrived` once, unless it is forgotten before it begins.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest

from node.peers.content.progress import Meter, Progress
from protocol.chunks import CHUNK_BYTES, chunk_count
from protocol.errors import Code, SporeError
from protocol.events import Arrived
from protocol.links.parallelism import CONNECTIONS_MAX, WIDE_CONNECTIONS_MAX
from protocol.values import ChunkRange, Digest, NodeId, OfferItem, Record

EXPECTED_MAX = 256  # the core accepts 64 at once; abandoned ones may remain until `forget`
SIDES_MAX = 48  # side connections of all uploads; the listener has as many threads beside those for other requests
WIDE_SIDES_MAX = WIDE_CONNECTIONS_MAX - 1  # an upload exceeds `CONNECTIONS_MAX` only within these, and leaves the rest


class NoSpareConnectionError(SporeError):
    """This node receives as many side connections as it allows."""

    code = Code.AGENT_BUSY


@dataclass(slots=True)
class Item:
    """One content digest in an expected upload, with the records that share it and the number of chunks requested.

    `staged` means that this node already had all the chunks when it accepted the offer, so the sender sends none.
    """

    records: list[Record]
    chunks: int
    staged: bool
    size_bytes: int
    settled: bool = False
    side_error: str = ""  # why a side connection could not store its chunks

    @property
    def record(self) -> Record:
        return self.records[0]


@dataclass(slots=True)
class Expected:
    """An upload that this node has agreed to receive. Once it begins, only the receiving thread modifies it."""

    peer: NodeId
    transfer: int
    items: dict[Digest, Item]
    meter: Meter
    abort: Callable[[], None] | None = None
    main: Expected | None = None  # set for a side connection, whose own results are not reported
    sides: list[Expected] = field(default_factory=list)  # the open side connections; guarded by the inbox's lock
    complete: list[Record] = field(default_factory=list)
    failed: list[tuple[Record, str]] = field(default_factory=list)

    def settle(self, item: Item, error: str = "") -> None:
        """Record an item as verified in staging, or as failed with `error`. Only the first call counts."""
        if item.settled:
            return
        item.settled = True
        if error:
            self.failed.extend((record, error) for record in item.records)
        else:
            self.complete.extend(item.records)


class Inbox:
    """The expected transfers, by peer and the peer's transfer number. Thread-safe."""

    def __init__(self, on_arrived: Callable[[Arrived], None]) -> None:
        self._on_arrived = on_arrived
        self._lock = threading.Lock()
        self._waiting: dict[tuple[NodeId, int], Expected] = {}
        self._running: dict[tuple[NodeId, int], Expected] = {}
        self.side_count = 0  # open side connections

    def expect(
        self, peer: NodeId, transfer: int, parcels: Sequence[OfferItem], missing: Sequence[tuple[ChunkRange, ...]] = ()
    ) -> None:
        """Allow `peer` to upload these items. `missing[i]`, if given, replaces the chunk ranges offered for item i."""
        items: dict[Digest, Item] = {}
        for offered, lacking in zip_longest(parcels, missing):
            item = items.get(offered.record.digest)
            if item is None:
                items[offered.record.digest] = _item(offered.record, lacking or offered.stripes)
            else:
                item.records.append(offered.record)
        meter = Meter(transfer, peer, "in", sum(item.size_bytes for item in items.values()))
        with self._lock:
            evicted = self._waiting.pop(next(iter(self._waiting))) if len(self._waiting) >= EXPECTED_MAX else None
            self._waiting[peer, transfer] = Expected(peer, transfer, items, meter)
        if evicted is not None:
            self._report(evicted, "too many transfers were expected at once")

    def forget(self, peer: NodeId, transfer: int) -> None:
        """Stop expecting an upload. If it has begun, abort its connection; its result is still reported."""
        with self._lock:
            self._waiting.pop((peer, transfer), None)
            running = self._running.get((peer, transfer))
        if running is not None and running.abort is not None:
            running.abort()
            self._abort_sides(running)

    def claim(self, peer: NodeId, transfer: int, abort: Callable[[], None]) -> Expected | None:
        """Start receiving a transfer, or return None if it is not expected. The caller must call `finish`."""
        with self._lock:
            if (peer, transfer) in self._running:
                return None  # the number was reused while the old stream is open; the core resolves that
            expected = self._waiting.pop((peer, transfer), None)
            if expected is not None:
                expected.abort = abort
                self._running[peer, transfer] = expected
            return expected

    def claim_side(self, peer: NodeId, transfer: int, abort: Callable[[], None]) -> Expected | None:
        """Admit a side connection to a running upload of one artifact, or return None. The caller must `finish` it.

        Raises NoSpareConnectionError.
        """
        with self._lock:
            main = self._running.get((peer, transfer))
            if main is None or len(main.items) != 1:
                return None
            is_wide = len(main.sides) + 1 >= CONNECTIONS_MAX
            if self.side_count >= (WIDE_SIDES_MAX if is_wide else SIDES_MAX):
                raise NoSpareConnectionError("this node has no connection to spare")
            items = {digest: replace(item) for digest, item in main.items.items() if not (item.staged or item.settled)}
            side = Expected(peer, transfer, items, main.meter, abort, main)
            main.sides.append(side)
            self.side_count += 1
            return side

    def _abort_sides(self, main: Expected) -> None:
        with self._lock:
            for side in main.sides:
                if side.abort is not None:
                    side.abort()

    def finish(self, expected: Expected, why: str) -> None:
        """End an incoming upload and report its results. Items without a result fail with the message `why`."""
        if expected.main is not None:
            expected.meter.leave()
            with self._lock:
                # Its connection may now carry another request, so it must not be aborted.
                expected.main.sides = [side for side in expected.main.sides if side is not expected]
                self.side_count -= 1
            return
        with self._lock:
            self._running.pop((expected.peer, expected.transfer), None)
        self._abort_sides(expected)
        self._report(expected, why)

    def snapshot(self) -> tuple[Progress, ...]:
        with self._lock:
            running = list(self._running.values())
        return tuple(expected.meter.read() for expected in running)

    def _report(self, expected: Expected, why: str) -> None:
        """Report an upload's results. Items without one fail with the message `why`."""
        for item in expected.items.values():
            expected.settle(item, why)
        self._on_arrived(Arrived(expected.peer, expected.transfer, tuple(expected.complete), tuple(expected.failed)))


def _item(record: Record, stripes: tuple[ChunkRange, ...]) -> Item:
    count = sum(stripe.count for stripe in stripes) if stripes else chunk_count(record.size)
    return Item([record], count, bool(stripes) and not count, asked_bytes(record.size, stripes))


def asked_bytes(size: int, stripes: Sequence[ChunkRange]) -> int:
    """Return the size in bytes of these chunk ranges of an artifact. No ranges means the whole artifact."""
    return payload_bytes(size, stripes) if stripes else size


def payload_bytes(size: int, stripes: Iterable[ChunkRange]) -> int:
    ends = ((s.first * CHUNK_BYTES, (s.first + s.count) * CHUNK_BYTES) for s in stripes)
    return sum(min(size, end) - min(size, first) for first, end in ends)
