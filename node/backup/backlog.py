"""The queue of artifact versions that this node has yet to upload to, or verify in, one bucket."""

import asyncio
import itertools
import time
from collections import defaultdict
from dataclasses import dataclass, field

from node.context.polling import wait_at_most
from protocol.errors import NO_REASON, Code, Reason
from protocol.values import Record, RecordKey

LARGE_BYTES = 16 << 20  # larger uploads are announced to other nodes and use several streams
ITEMS_MAX = 20_000  # about 20 MB; a later scan of the manifest finds the versions that did not fit

QUEUED = Reason(Code.QUEUED, "it is queued for upload")
QueueKey = tuple[bool, bool]  # (awaited by a user, large): separate queues, so that neither blocks the other


@dataclass(slots=True, eq=False)
class Item:
    """A queued version that is not yet verified in the bucket, with its retry state. Times are monotonic."""

    record: Record
    path: str
    since: float = field(default_factory=time.monotonic)
    asked_at: float | None = None  # when an immediate upload was requested
    requests: int = 0  # the callers that have asked for it, and have not finished
    waiters: int = 0  # the urgent ones among them
    checks: int = 0
    failures: int = 0
    why: Reason = NO_REASON  # why it is not in the bucket yet
    url: str = ""  # set once it is in the bucket
    replaced: bool = False  # it was deleted, or superseded by a newer version
    ticket: int = 0  # identifies its current queue entry; older entries are ignored
    running: bool = False
    timer: asyncio.TimerHandle | None = None

    @property
    def is_large(self) -> bool:
        return self.record.size > LARGE_BYTES


class Backlog:
    """An upload queue. `next` hands each item to one worker, which must then call `later` (retry) or `drop`."""

    def __init__(self) -> None:
        self.items: dict[RecordKey, Item] = {}
        self._tickets = itertools.count(1)
        self._queues: dict[QueueKey, asyncio.Queue[tuple[int, Item]]] = defaultdict(asyncio.Queue)

    @property
    def is_full(self) -> bool:
        return len(self.items) >= ITEMS_MAX

    def add(self, record: Record, path: str, queued: bool = True) -> Item:
        """Add a version. Unless `queued`, no worker gets it, and the caller sees to its upload."""
        if record.key not in self.items:
            self.items[record.key] = Item(record, path, running=not queued)
            self.now(self.items[record.key])
        return self.items[record.key]

    def now(self, item: Item) -> None:
        if not item.running and self.items.get(item.record.key) is item:
            self._unschedule(item)
            self._queues[item.waiters > 0, item.is_large].put_nowait((item.ticket, item))

    def wake(self) -> None:
        """Requeue all items that await a retry, after the bucket has recovered or an uploading node dropped out."""
        for item in self.items.values():
            if item.timer is not None:
                item.checks = 0
                self.now(item)

    async def next(self, queue: QueueKey) -> Item:
        while True:
            ticket, item = await self._queues[queue].get()
            if ticket == item.ticket:
                item.running = True
                return item

    def later(self, item: Item, seconds: float) -> None:
        self._unschedule(item)
        item.running, item.timer = False, asyncio.get_running_loop().call_later(seconds, self.now, item)

    def drop(self, item: Item) -> None:
        self._unschedule(item)
        if self.items.get(item.record.key) is item:
            del self.items[item.record.key]

    def clear(self) -> None:
        for item in list(self.items.values()):
            self.drop(item)

    def _unschedule(self, item: Item) -> None:
        if item.timer is not None:
            item.timer.cancel()
        item.ticket, item.timer = next(self._tickets), None


async def within(event: asyncio.Event, seconds: float | None) -> None:
    """Wait for an event or a timeout, and reset the event."""
    await wait_at_most(event, seconds)
    event.clear()
