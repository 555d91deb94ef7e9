"""Tracks the retired parts of saves until their holders have deleted them. An earlier refusal omits that space."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import takewhile

from protocol.context import Context
from protocol.replication.save_parts import is_save_part
from protocol.values import Digest, Holding, Record, StoreId

FREED_MS = 2_000  # after a holder has retracted its copy, it has unlinked the file within this time
REPORTED_MS = 6_000  # a holder that accepts nothing measures its disk and tells its peers within this time
STUCK_MS = 600_000  # a holder that still has a deleted checkpoint by then needs the bytes for another name
GUEST_MS = 6_000  # a guest hears of no retraction; members accept its retirement and recount its quota in this time


@dataclass(frozen=True, slots=True)
class _RetiredPart:
    record: Record
    deadline_ms: int
    freed_ms: dict[StoreId, int]  # from when each holder's refusals include its space


class Freeing:
    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.is_awaited = True  # not before a shutdown, when the newest save matters more than an old one
        self._parts: dict[Digest, _RetiredPart] = {}  # the oldest first

    def on_retired(self, records: Iterable[Record]) -> None:
        now_ms = self.ctx.now_ms
        deadline_ms = now_ms + (GUEST_MS if self.ctx.scope else STUCK_MS)
        for record in filter(is_save_part, records):
            for old in list(takewhile(lambda part: part.deadline_ms + STUCK_MS < now_ms, self._parts.values())):
                del self._parts[old.record.digest]
            stores = (held.store for held in self.ctx.catalog.holdings(record.digest) if held.store != self.ctx.store)
            earlier = self._parts.get(record.digest)
            if earlier is None or earlier.record != record:
                self._parts.pop(record.digest, None)
                self._parts[record.digest] = _RetiredPart(record, deadline_ms, dict.fromkeys(stores, deadline_ms))

    def on_holdings(self, holdings: Iterable[Holding]) -> None:
        for held in holdings if self._parts and not self.ctx.scope else ():
            part = self._parts.get(held.digest)
            if part is not None and not held.present and held.store in part.freed_ms:
                part.freed_ms[held.store] = min(part.freed_ms[held.store], self.ctx.now_ms + FREED_MS)

    def stored_at(self, at_ms: int, store: StoreId | None) -> Iterator[Record]:
        """Yield the retired parts that one store, or any if it is None, may still have had at some time."""
        for part in self._parts.values():
            if any(at_ms < freed_ms and store in (None, holder) for holder, freed_ms in part.freed_ms.items()):
                yield part.record
