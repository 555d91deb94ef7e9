"""What is on its way in, and what should be: the values that `inbound` keeps its account with."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from hashlib import blake2b

from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import Digest, Holding, NodeId, Record, RecordKey

ALONE_MS = 5_000  # a dial takes less, and the next holder is asked meanwhile
PUSH_GRACE_MS = 3_000  # a target of the origin's push waits this long for the offer before it fetches by itself
CONSIDERED_PER_TICK = 1_000  # records that were not pushed here are looked at each second: 50 ms of work
REPEAT_MS = 3_600_000  # a failure that lasts is reported again after this
WANTED_MAX = 100_000  # digests we mean to fetch; the sweep finds again what did not fit


@dataclass(slots=True)
class Incoming:
    """One transfer being received: from a peer's offer, or our own fetch (then `peer` is our own node)."""

    peer: NodeId
    transfer: int
    offered: list[Record]
    verdicts: list[str]  # aligned with the offer: "" to take, else why not
    request: int = 0  # a user's `get`: fetch only, hold nothing
    direct: bool = False  # a fetch that may not go through a relay: it is for one
    offered_by: NodeId = ""  # a source of our own fetch that may not have stated its holding
    answers: bool = False  # the offer answers our UploadRequest; else it is a push, of what its sender owes
    pushed: bool = False  # our own fetch, begun because its bytes were offered: nobody else wants them here
    tries: int = 0  # of our own fetch: how often its bytes were asked for before
    offers: dict[NodeId, int] = field(default_factory=dict)  # offers that our own fetch answers, by who made them
    wanted: dict[Digest, Wanted] = field(default_factory=dict)  # what it brings of that; else it is wanted again
    deadline_ms: int = 0  # when its sender must have given up too; 0 before the Take, and for our own fetches
    holdings: list[Holding] = field(default_factory=list)
    failed: list[tuple[Digest, str]] = field(default_factory=list)

    @property
    def key(self) -> tuple[NodeId, int]:
        return (self.peer, self.transfer)

    def brings_small_ones(self) -> bool:
        """Whether it is a push of artifacts that travel many to an offer."""
        return not self.answers and len(self.offered) > 1

    def accepted(self) -> list[Record]:
        return [record for record, why in zip(self.offered, self.verdicts, strict=True) if not why]


@dataclass(slots=True)
class Wanted:
    """An artifact that should lie here: when to begin, and who offered it (it may be nobody's holding yet)."""

    record: Record
    due_ms: int
    offered_by: NodeId = ""
    tries: int = 0  # how often it was asked of somebody
    unconnected_ms: int = 0  # since when no session with a holder could be had; 0: none was missed

    def alone(self, now_ms: int) -> bool:
        """Whether no holder can be asked for an upload: then the driver fetches it, by whatever way there is."""
        return bool(self.unconnected_ms) and now_ms - self.unconnected_ms >= ALONE_MS


class Expected:
    """Records that their origins may yet push here: when to ask whether we should fetch them by ourselves."""

    def __init__(self) -> None:
        self._records: OrderedDict[RecordKey, tuple[int, Record]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._records)

    def add(self, records: Iterable[Record], now_ms: int) -> None:
        for record in records:
            if len(self._records) < WANTED_MAX:
                self._records[record.key] = (now_ms + PUSH_GRACE_MS, record)

    def came(self, record: Record) -> None:
        self._records.pop(record.key, None)

    def overdue(self, now_ms: int, pushing: Collection[NodeId]) -> list[Record]:
        """Those whose time is over, as many as one event may cost. What comes from a node that is pushing many small
        ones comes in its turn."""
        over = list[Record]()
        for _ in range(min(len(self._records), CONSIDERED_PER_TICK)):
            key, (due_ms, record) = next(iter(self._records.items()))
            if due_ms > now_ms:
                break
            del self._records[key]
            if record.origin in pushing and record.size <= SMALL_BYTES:
                self.add([record], now_ms)
            else:
                over.append(record)
        return over


class Failures:
    """Those of fetches that were reported: a fetch is tried every few seconds, and a disk stays full for days."""

    def __init__(self) -> None:
        self._told_ms: OrderedDict[tuple[Digest, str], int] = OrderedDict()

    def is_news(self, digest: Digest, why: str, now_ms: int) -> bool:
        """Whether to report this one. The same reason with other figures is no news."""
        told = self._told_ms
        while told and (len(told) > WANTED_MAX or next(iter(told.values())) + REPEAT_MS <= now_ms):
            told.popitem(last=False)
        key = (digest, "".join(filter(str.isalpha, why)))
        rumors = key not in told
        told.setdefault(key, now_ms)
        return rumors


def hash_order(node: NodeId, own: NodeId) -> int:
    """A stable order of peers that differs from node to node."""
    return int.from_bytes(blake2b(f"{node}\0{own}".encode(), digest_size=4).digest(), "big")
