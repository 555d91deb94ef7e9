"""Series: what a program saves again and again under names that differ only in their last number.

`checkpoint-500`, `checkpoint-1000`, … of one folder and one writer are successors, as the versions of one name are.
They are ordered by save time (see save_times.py), so a run restarted at step 0 is newer than an old one at 10,000.
A checkpoint that a first scan found may be a fresh copy of an old one, so it supersedes lower numbers only. A kind
that has `keep: N` needs one copy elsewhere, not K, of what has N newer ones that
are durable: `eviction` gives up the others, and nobody makes them again.

The manifest has no index for this. Each sweep reads all records anyhow, and remembers the newest members of each
series. Two questions are asked of that:

- May copies go (`is_outgrown`)? Only if N newer ones are durable at this moment.
- Is one copy enough (`copies_needed`)? If N newer ones had copies elsewhere when they were last read. Were it asked
  as strictly, the death of a node that held the newest ones would have every older one copied again.

After a start nobody knows before the first sweep has ended: until then nothing goes, and nothing old is copied again.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from protocol.clock import SCANNED_MAX, modified_ns, saved_stamp, stamp_ms
from protocol.context import Context
from protocol.copies.debts import Debts
from protocol.copies.declarations import Declarations
from protocol.names import RESERVED_KIND, kind_in
from protocol.values import OPEN_MARK, Holding, NodeId, Record, RecordKey, State

MEMBERS_MAX = 50_000  # remembered of all series, some 15 MB; what does not fit has no successor, and keeps its copies
SPARE = 2  # times `keep` newest ones are remembered: the very newest may still be on their way
WHOLE_SHARE = 2  # what has less than half of the bytes was cut off, or is something else: it succeeds nothing
# The last number of a file's name, but for endings that have one themselves.
_LAST_NUMBER = re.compile(r"(.*?)([0-9]+)([^0-9]*(?:\.(?:h5|hdf5|pt2|bz2|lz4))?)", re.DOTALL)
# What stands before a number that counts no steps: parts of one save, and results that lie side by side.
_SIDE_BY_SIDE = re.compile(
    r"(?:rank|shard|part|process|proc|worker|states?|layer|expert|of|seed|fold|split"
    r"|exp|experiment|run|trial|try|attempt|job|task|config|variant)[-_.=]*$",
    re.IGNORECASE,
)
_EPOCH = re.compile(r"epoch=[0-9]+(?=-step=$)")  # Lightning's default name counts twice: `epoch=3-step=100.ckpt`
_PARTS_ENDING = ".distcp"  # torch.distributed.checkpoint: `__0_0.distcp`, `__0_1.distcp`, … are one checkpoint

Order = tuple[int, int, int, int]  # save time, modification time, number, stamp
SeriesKey = tuple[str, NodeId]


class SeriesEntry(NamedTuple):
    """The newest version of one name of a series."""

    order: Order
    size: int
    key: RecordKey


@lru_cache(maxsize=1024)  # a sweep asks several times of each record
def series_of(name: str) -> tuple[str, int] | None:
    """The series that a name belongs to, and its number there. None where it has no number or counts no steps, for
    versions with a name of their own (`NAME~label`), and for our own records."""
    folder, _, last = name.rpartition("/")
    found = _LAST_NUMBER.fullmatch(last)
    if found is None or "~" in last or kind_in(name) == RESERVED_KIND:
        return None
    before, number, after = found.groups()
    if after == _PARTS_ENDING or _SIDE_BY_SIDE.search(before):
        return None
    before = _EPOCH.sub("epoch=", before)
    return f"{folder}/{before}\0{after}", int(number)


class Series:
    """Knows the newest members of each series, as the last whole sweep read them."""

    def __init__(self, ctx: Context, debts: Debts, declarations: Declarations) -> None:
        self.ctx = ctx
        self.debts = debts
        self.declarations = declarations
        self._newest: dict[SeriesKey, dict[str, SeriesEntry]] = {}
        self._read: dict[SeriesKey, dict[str, SeriesEntry]] = {}  # by the sweep that runs
        self._members = 0  # in it
        self._is_full = False
        self.is_known = False
        self._from_ms = 0  # what was written since the start is new: it succeeds, and is succeeded by nothing yet

    # --- reading ---

    def boot(self) -> None:
        self._from_ms = self.ctx.now_ms

    def begin(self) -> None:
        """A sweep begins."""
        self._read, self._members, self._is_full = {}, 0, False

    def read(self, record: Record, holdings: Iterable[Holding]) -> None:
        """A live record with its present holdings. What nobody else has, or was still being written, succeeds none."""
        place = self._place_of(record)
        if place is None or self._is_full or OPEN_MARK in record.meta:
            return
        own = self.debts.origin_store(record)
        if all(holding.node == record.origin or holding.store == own for holding in holdings):
            return
        series, order = place
        members = self._read.setdefault(series, {})
        known = members.get(record.name)
        if known is not None and (known.order, known.key) >= (order, record.key):
            return
        members[record.name] = SeriesEntry(order, record.size, record.key)
        self._members += known is None
        if len(members) > SPARE * self._kept(record):
            del members[min(members, key=lambda name: members[name].order)]
            self._members -= 1
        if self._members >= MEMBERS_MAX:
            self._forget_lone_ones()
            self._is_full = self._members > MEMBERS_MAX // 2  # else it is worth while to go on

    def end(self) -> bool:
        """All records were read; whether it is known only now what was left alone until then."""
        self._forget_lone_ones()
        news = not self.is_known and bool(self._read)
        self._newest, self._read, self.is_known = self._read, {}, True
        return news

    def _forget_lone_ones(self) -> None:
        self._read = {series: members for series, members in self._read.items() if len(members) > 1}
        self._members = sum(map(len, self._read.values()))

    # --- asking ---

    def copies_needed(self, record: Record) -> int:
        """Of a version that was durable: 1 where newer ones of its series have taken its place, else 0, which stands
        for what policy and its user ask for."""
        place = self._place_of(record)
        if place is None or self._is_kept(record):
            return 0
        if not self.is_known:
            return int(stamp_ms(record.hlc) < self._from_ms)
        return int(len(self._newer(record, *place)) >= self._kept(record))

    def is_outgrown(self, record: Record) -> bool:
        """Whether as many newer ones as its kind keeps are durable now."""
        place = self._place_of(record)
        if place is None or self._is_kept(record) or not self.is_known:
            return False
        newer = self._newer(record, *place)
        return len(newer) >= self._kept(record) and sum(map(self._is_durable, newer)) >= self._kept(record)

    def _newer(self, record: Record, series: SeriesKey, order: Order) -> list[SeriesEntry]:
        members = self._newest.get(series, {}).values()
        later = (member for member in members if member.order > order and member.size * WHOLE_SHARE >= record.size)
        return [member for member in later if member.key.hlc >= SCANNED_MAX or member.order[2] > order[2]]

    def _is_durable(self, member: SeriesEntry) -> bool:
        record = self.ctx.catalogue.record(member.key)
        if record is None or record.state is not State.LIVE or self.ctx.deleted(record):
            return False
        return self.debts.enough(record, 0, 0)

    def _place_of(self, record: Record) -> tuple[SeriesKey, Order] | None:
        """Its series, and what sorts it there; None where its kind keeps all."""
        found = series_of(record.name) if self._kept(record) else None
        if found is None:
            return None
        series, number = found
        saved = saved_stamp(record)
        times = (saved, modified_ns(record)) if saved >= SCANNED_MAX else (0, 0)  # older releases stated none in a scan
        return (series, self.ctx.writer(record.origin)), (*times, number, record.hlc)

    def _kept(self, record: Record) -> int:
        kind = self.ctx.kind(record.name)
        return kind.newest_kept if kind else 0

    def _is_kept(self, record: Record) -> bool:
        """Whether a user has asked for its copies: by a number, a pin, or a broadcast."""
        return bool(record.copies_asked) or self.declarations.is_declared(record.name)
