"""Decides which of the queued downloads start next.

A program loads the newest model that it finds, so each broadcast kind has a lane that is served newest first. All other
downloads share a lane in the order of the queue. Small and large artifacts have separate lanes, and lanes take turns.
The large versions of one name follow each other (`version_order`).

New artifacts may keep coming. After `OVERTAKES_MAX` of them, a lane therefore continues its way down the backlog.
"""

from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from protocol.context import Context
from protocol.multimap import grouped
from protocol.replication.save_times import SaveOrder, delivery_order, is_newest_first
from protocol.transfers.inbound_state import Wanted
from protocol.transfers.outbound import BATCH_BYTES, SMALL_BYTES
from protocol.transfers.version_order import download_waits
from protocol.values import Digest, Record

OVERTAKES_MAX = 3  # a backlog gets at least a quarter of its lane's downloads
HEAD_START_MS = 10_000  # a backlog's first download has the link to itself for at most this long, since it may stall
NEWEST_EXAMINED = 500  # of each lane in every round: one full upload request
IN_QUEUE_ORDER = ""  # in place of a kind

LaneKey = tuple[str, bool]  # the kind, and whether its artifacts are small


@dataclass(slots=True)
class _Lane:
    """The downloads of one broadcast kind."""

    orders: dict[Digest, SaveOrder] = field(default_factory=dict)
    ranked: list[Digest] = field(default_factory=list)  # the same digests, oldest first; some have left the queue
    running: dict[Digest, SaveOrder] = field(default_factory=dict)
    has_backlog: bool = False
    first: Digest = b""  # the download that has the head start
    head_start_until_ms: int = 0
    reached: SaveOrder | None = None  # the backlog continues from here downwards
    overtakes: int = 0  # downloads above `reached` since it last moved


class FetchOrder:
    def __init__(self, ctx: Context, wanted: Mapping[Digest, Wanted], is_running: Callable[[Digest], bool]) -> None:
        self.ctx = ctx
        self._wanted = wanted
        self._is_running = is_running
        self._lanes: dict[LaneKey, _Lane] = {}
        self._turns: dict[LaneKey, int] = {}  # the number of each lane's last download
        self._started = 0

    def add(self, wanted: Wanted) -> LaneKey:
        """Put a queued download into its lane, unless it is there already."""
        record = wanted.record
        is_small = record.size <= SMALL_BYTES
        key = (record.kind, is_small)
        if key in self._lanes and record.digest in self._lanes[key].orders:
            return key
        if not is_newest_first(self.ctx, record):
            return IN_QUEUE_ORDER, is_small
        lane = self._lanes.setdefault(key, _Lane())
        lane.has_backlog |= wanted.is_backlog
        lane.orders[record.digest] = delivery_order(record)
        insort(lane.ranked, record.digest, key=lane.orders.__getitem__)
        return key

    def newest(self) -> list[Digest]:
        """Return the newest queued digests of each lane, and forget finished downloads."""
        newest: list[Digest] = []
        for key, lane in list(self._lanes.items()):
            is_mostly_stale = len(lane.ranked) > 2 * len(self._wanted)
            queued: list[Digest] = []
            while lane.ranked and (is_mostly_stale or len(queued) < NEWEST_EXAMINED):
                digest = lane.ranked.pop()
                if digest in self._wanted:
                    queued.append(digest)
                else:
                    del lane.orders[digest]
            lane.ranked += reversed(queued)
            newest += queued[:NEWEST_EXAMINED]
            lane.running = {digest: order for digest, order in lane.running.items() if self._is_running(digest)}
            if not (lane.ranked or lane.running):
                del self._lanes[key]
        return newest

    def is_catching_up(self, record: Record) -> bool:
        """Whether a record's lane has a backlog. The origin may then have queued its offer behind older ones."""
        lane = self._lanes.get((record.kind, record.size <= SMALL_BYTES))
        return lane is not None and lane.has_backlog

    def frees_slot(self, record: Record) -> bool:
        """Whether the large downloads of a lane may be waiting for the end of this one."""
        lane = self._lanes.get((record.kind, False))
        return lane is not None and record.digest in lane.running

    def arrange(self, fetchable: Iterable[Digest]) -> Iterator[Digest]:
        """Yield the downloads that may start, best first. The caller starts or skips each before it takes the next."""
        by_lane = grouped(fetchable, lambda digest: self.add(self._wanted[digest]))
        queues = {key: self._serve(key, group) if key in self._lanes else iter(group) for key, group in by_lane.items()}
        while queues:
            key = min(queues, key=lambda each: self._turns.get(each, 0))
            for digest in queues[key]:
                record = self._wanted[digest].record
                if record.size > SMALL_BYTES and download_waits(self.ctx, record, self._wanted, self._is_running):
                    continue
                yield digest
                if self._is_running(digest):
                    self._started += 1
                    self._turns[key] = self._started
                    break
            else:
                del queues[key]

    def _serve(self, key: LaneKey, digests: list[Digest]) -> Iterator[Digest]:
        """Yield a lane's downloads. A batch of small ones is published as a whole, so its bytes are limited."""
        lane = self._lanes[key]
        _, is_small = key
        digests.sort(key=lane.orders.__getitem__)
        backlog = [digest for digest in digests if lane.reached is None or lane.orders[digest] <= lane.reached]
        newer = digests[len(backlog) :]
        if not backlog:
            backlog, newer = newer, []
        is_first_batch = is_small and not lane.first
        batch_bytes = 0
        while (newer or backlog) and batch_bytes < BATCH_BYTES:
            is_overdue = bool(backlog) and lane.overtakes >= OVERTAKES_MAX
            overtakes = bool(newer) and not is_overdue
            digest = newer.pop() if overtakes else backlog.pop()
            wanted = self._wanted[digest]
            order = lane.orders[digest]
            must_wait = self._is_behind_first(lane, order) and not is_first_batch
            has_slot = is_small or self._has_slot(lane, order)
            if wanted.is_backlog and not is_overdue and (must_wait or not has_slot):
                continue
            yield digest
            if self._is_running(digest):
                batch_bytes += wanted.record.size if is_small else 0
                self._note_start(lane, digest, overtakes)

    def _is_behind_first(self, lane: _Lane, order: SaveOrder) -> bool:
        return self.ctx.now_ms < lane.head_start_until_ms and order < lane.running.get(lane.first, order)

    def _has_slot(self, lane: _Lane, order: SaveOrder) -> bool:
        """Whether another large download may start. The last slot is kept for an artifact that is published later."""
        free = self.ctx.routing.max_concurrent_syncs - len(lane.running)
        if free != 1:
            return free > 1
        return all(order > running for running in lane.running.values())

    def _note_start(self, lane: _Lane, digest: Digest, overtakes: bool) -> None:
        lane.running[digest] = lane.orders[digest]
        if not lane.first:
            lane.first = digest
            lane.head_start_until_ms = self.ctx.now_ms + HEAD_START_MS
        if overtakes:
            lane.overtakes += 1
        else:
            lane.overtakes = 0
            lane.reached = lane.orders[digest]
