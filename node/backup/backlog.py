"""The versions that a node does not know to be in one bucket, and when each is looked at next."""

from __future__ import annotations

import asyncio
import itertools
import time
from dataclasses import dataclass, field

from protocol.errors import NO_REASON, Code, Reason
from protocol.values import Record, RecordKey

LARGE_BYTES = 16 << 20  # above, an upload takes long enough to tell others of it, and has several streams itself
ITEMS_MAX = 20_000  # some 20 MB; what finds no room is found again in the manifest

QUEUED = Reason(Code.QUEUED, "it is queued for upload")
Lane = tuple[bool, bool]  # whether somebody waits for it, and whether it is large: neither holds up the other kind


@dataclass(slots=True, eq=False)
class Item:
    """One version, from when it is heard of until it is there, or nobody's business here. Times are monotonic."""

    record: Record
    path: str
    since: float = field(default_factory=time.monotonic)
    asked_at: float | None = None  # since then it is wanted now
    waiters: int = 0
    looks: int = 0
    failures: int = 0
    why: Reason = NO_REASON  # it is not there yet
    url: str = ""  # it is there
    replaced: bool = False  # it was deleted, or has made room for a newer version
    ticket: int = 0  # of its place in a lane; earlier ones are void
    running: bool = False
    timer: asyncio.TimerHandle | None = None

    @property
    def is_large(self) -> bool:
        return self.record.size > LARGE_BYTES


class Backlog:
    """`next` gives each item to one worker at a time, who ends with `later` or `drop`."""

    def __init__(self) -> None:
        self.items: dict[RecordKey, Item] = {}
        self._tickets = itertools.count(1)
        self._lanes: dict[Lane, asyncio.Queue[tuple[int, Item]]] = {
            lane: asyncio.Queue() for lane in ((False, False), (False, True), (True, False), (True, True))
        }

    @property
    def is_full(self) -> bool:
        return len(self.items) >= ITEMS_MAX

    def add(self, record: Record, path: str) -> Item:
        if record.key not in self.items:
            self.items[record.key] = Item(record, path)
            self.now(self.items[record.key])
        return self.items[record.key]

    def now(self, item: Item) -> None:
        if not item.running and self.items.get(item.record.key) is item:
            self._call_off(item)
            self._lanes[item.waiters > 0, item.is_large].put_nowait((item.ticket, item))

    def wake(self) -> None:
        """All that wait for their time: something has changed."""
        for item in self.items.values():
            if item.timer is not None:
                item.looks = 0
                self.now(item)

    async def next(self, lane: Lane) -> Item:
        while True:
            ticket, item = await self._lanes[lane].get()
            if ticket == item.ticket:
                item.running = True
                return item

    def later(self, item: Item, seconds: float) -> None:
        self._call_off(item)
        item.running, item.timer = False, asyncio.get_running_loop().call_later(seconds, self.now, item)

    def drop(self, item: Item) -> None:
        self._call_off(item)
        if self.items.get(item.record.key) is item:
            del self.items[item.record.key]

    def clear(self) -> None:
        for item in list(self.items.values()):
            self.drop(item)

    def _call_off(self, item: Item) -> None:
        if item.timer is not None:
            item.timer.cancel()
        item.ticket, item.timer = next(self._tickets), None
