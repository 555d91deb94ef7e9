"""Tracks the retired parts of saves until their holders have deleted them. An earlier refusal omits that space.

A member learns of a deletion from the holder's retraction. A guest gets no retractions, and a writer that has just
started does not know which parts were retired. Both therefore ask the other nodes which records they still have.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import inf

from protocol.clock import stamp_ms
from protocol.composites import EPOCH_RECORDS_MAX, RETIRED
from protocol.context import Context
from protocol.fleet import WATCH_KIND
from protocol.gossip.anti_entropy import AntiEntropy
from protocol.gossip.members import Membership
from protocol.names import called, is_composite
from protocol.replication.save_parts import is_save_part
from protocol.retention.versions.retirements import Retirements
from protocol.shares.records import is_shared
from protocol.values import Digest, Holding, NodeId, Record, StoreId

FREED_MS = 2_000  # after a holder has dropped a record, it has unlinked the file within this time
REPORTED_MS = 6_000  # a holder that accepts nothing measures its disk and tells its peers within this time
STUCK_MS = 600_000  # how long a writer waits for a deletion that no holder's answer can confirm


@dataclass(frozen=True, slots=True)
class _RetiredPart:
    record: Record
    retired_ms: int
    freed_ms: dict[tuple[NodeId, StoreId], float]  # from when each holder's refusals include its space


@dataclass(slots=True)
class _Inquiry:
    """The comparisons or listings that show whether other nodes still have retired parts of one run."""

    retired_ms: int = 0  # on a guest: the last retirement of a part that had a holder
    listed_ms: dict[NodeId, int] = field(default_factory=dict)  # on a guest: when a member last listed such a part
    answered_ms: dict[NodeId, int] = field(default_factory=dict)


class Freeing:
    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        self.started_ms = 0
        self.is_awaited = True  # not before a shutdown, when the newest save matters more than an old one
        self._retirements = Retirements(ctx)
        self._parts: dict[Digest, _RetiredPart] = {}
        self._inquiries: dict[str, _Inquiry] = defaultdict(_Inquiry)  # by `_folder_of`

    def on_retired(self, records: Iterable[Record]) -> None:
        parts = [record for record in records if is_save_part(record)]
        if parts:
            self._parts = {digest: part for digest, part in self._parts.items() if self._is_relevant(part)}
        for record in parts:
            holdings = self.ctx.catalog.holdings(record.digest)
            holders = [(held.node, held.store) for held in holdings if held.store != self.ctx.store]
            earlier = self._parts.get(record.digest)
            if self.ctx.scope is None and (earlier is None or earlier.record != record):
                self._parts[record.digest] = _RetiredPart(record, self.ctx.now_ms, dict.fromkeys(holders, inf))
            elif self.ctx.scope is not None and holders:
                self._inquiries[_folder_of(record)].retired_ms = self.ctx.now_ms

    def _is_relevant(self, part: _RetiredPart) -> bool:
        return any(self._stores_with(part, self.ctx.now_ms - STUCK_MS)) or self.ctx.now_ms < part.retired_ms + STUCK_MS

    def on_received(self, peer: NodeId, records: Iterable[Record]) -> None:
        """Note the retired parts among the records that a peer has sent. It has not dropped them yet."""
        retired = [record for record in records if is_save_part(record) and self._retirements.covers(record)]
        if self.ctx.scope is None:
            self.on_retired(retired)
            return
        for record in retired:
            retirement = self.ctx.retirement_record(record.name)
            # The members may refuse a guest's retirement, and do not tell it.
            if retirement is not None and self._is_recent(retirement):
                self._inquiries[_folder_of(record)].listed_ms[peer] = self.ctx.now_ms

    def on_holdings(self, holdings: Iterable[Holding]) -> None:
        for held in holdings if self._parts else ():
            part = self._parts.get(held.digest)
            holder = (held.node, held.store)
            if part is not None and held.present:
                part.freed_ms[holder] = inf
            elif part is not None and holder in part.freed_ms:
                part.freed_ms[holder] = min(part.freed_ms[holder], self.ctx.now_ms + FREED_MS)

    def stored_at(self, at_ms: int, store: StoreId) -> Iterator[Record]:
        """Yield the known retired parts that a store may still have had at some time."""
        return (part.record for part in self._parts.values() if store in self._stores_with(part, at_ms))

    def _stores_with(self, part: _RetiredPart, at_ms: int) -> Iterator[StoreId]:
        for (node, store), freed_ms in part.freed_ms.items():
            row = self.members.alive.get(node)
            if at_ms < freed_ms and row is not None and row.store == store:
                yield store

    # --- inquiries ---

    def is_unknown(self, node: NodeId, waiting: Record, at_ms: int) -> bool:
        """Whether a node may have had retired parts of a waiting record's run that `stored_at` does not list."""
        folder = _folder_of(waiting)
        since_ms = self._unknown_since(node, folder, bool(self._before_start(folder)))
        if not since_ms:
            return False
        answered_ms = self._inquiries.get(folder, _Inquiry()).answered_ms.get(node, 0)
        if answered_ms > since_ms:
            return at_ms < answered_ms + FREED_MS
        return node in self.members.sessions or self.ctx.now_ms < since_ms + STUCK_MS

    def inquire(self, anti_entropy: AntiEntropy, refused: Iterable[Record]) -> None:
        """Ask the connected nodes for the rows of the runs that lack space, and note who has answered."""
        for folder, inquiry in list(self._inquiries.items()):
            if self.ctx.now_ms >= max(self.started_ms, inquiry.retired_ms, *inquiry.listed_ms.values()) + STUCK_MS:
                del self._inquiries[folder]
        if not self._inquiries and self.ctx.now_ms >= self.started_ms + STUCK_MS:
            return
        for folder in sorted({_folder_of(record) for record in refused} - {""}):
            kind, _, name = folder.partition("/")
            run = name if kind == WATCH_KIND else ""
            earlier = self._before_start(folder)
            for retirement in earlier if self.ctx.scope is None else ():  # this node may not have applied it either
                self.on_retired(self._retirements.affected_by(retirement))
            unanswered_ms = 0
            for node in self.members.sessions:
                since_ms = self._unknown_since(node, folder, bool(earlier))
                if not since_ms or self._inquiries[folder].answered_ms.get(node, 0) > since_ms:
                    continue
                if node in anti_entropy.level_with(since_ms + 1, run):
                    self._inquiries[folder].answered_ms[node] = self.ctx.now_ms
                else:
                    unanswered_ms = max(unanswered_ms, since_ms)
            if unanswered_ms:
                anti_entropy.catch_up(unanswered_ms + 1, run)

    def _unknown_since(self, node: NodeId, folder: str, has_earlier: bool) -> int:
        """Return the time after which a node must have shown its rows of a run, or 0 if it need not."""
        inquiry = self._inquiries.get(folder, _Inquiry())
        return max(inquiry.retired_ms, inquiry.listed_ms.get(node, 0), self.started_ms if has_earlier else 0)

    def _before_start(self, folder: str) -> list[Record]:
        """Return a run's recent retirements from before this node started."""
        if not folder or self.ctx.now_ms >= self.started_ms + STUCK_MS:
            return []
        retirements = self.ctx.catalog.below(f"{RETIRED}/{folder}", EPOCH_RECORDS_MAX)
        return [each for each in retirements if stamp_ms(each.hlc) < self.started_ms and self._is_recent(each)]

    def _is_recent(self, retirement: Record) -> bool:
        return self.ctx.now_ms < stamp_ms(retirement.hlc) + STUCK_MS


def _folder_of(record: Record) -> str:
    """Return the prefix of the names of a record's run or series of multi-host saves, or "" if it has neither."""
    if not is_composite(record.name):
        return ""
    words = called(record.name).split("/")
    if record.kind == WATCH_KIND:
        return "/".join(words[:2])
    return "/".join(words[:-1]) if is_shared(record) else ""
