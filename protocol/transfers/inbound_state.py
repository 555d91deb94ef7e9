"""The state of incoming transfers and queued fetches, used by `inbound`."""

from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from hashlib import blake2b

from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import Digest, Holding, NodeId, Record, RecordKey

ALONE_MS = 5_000  # how long to try for a session with a holder before fetching instead; a dial takes less
PUSH_GRACE_MS = 3_000  # a target of the origin's push waits this long for the offer before it fetches by itself
CONSIDERED_PER_TICK = 1_000  # records that were not pushed here, examined per second: 50 ms of work
REPEAT_MS = 3_600_000  # a failure that lasts is reported again after this
WANTED_MAX = 100_000  # queued fetches; the sweep finds the rest


@dataclass(slots=True)
class Incoming:
    """One transfer being received: from a peer's offer, or our own fetch (then `peer` is our own node)."""

    peer: NodeId
    transfer: int
    offered: list[Record]
    verdicts: list[str]  # one per offered record: "" to accept, else the refusal
    request: int = 0  # a user's `get`: fetch only, hold nothing
    direct: bool = False  # do not use a relay: this node is the relay
    offered_by: NodeId = ""  # a source for our fetch that may have no holding yet
    answers: bool = False  # we asked for it, by an `UploadRequest` or as a batch of downloads
    source: NodeId = ""  # the holder from which we download a batch
    size_bytes: int = 0  # of that batch
    optional: bool = False  # our fetch began for an offer or for placement, so only placement repeats it
    tries: int = 0  # earlier attempts of our fetch
    offers: dict[NodeId, int] = field(default_factory=dict)  # the offers that our fetch answers, by sender
    wanted: dict[Digest, Wanted] = field(default_factory=dict)  # queued fetches that it serves; requeued if it fails
    deadline_ms: int = 0  # when the sender has timed out too; 0 before the `Take`, and for our own fetches
    holdings: list[Holding] = field(default_factory=list)
    failed: list[tuple[Digest, str]] = field(default_factory=list)

    @property
    def key(self) -> tuple[NodeId, int]:
        return (self.peer, self.transfer)

    def brings_small_ones(self) -> bool:
        """Whether this is a pushed batch of small artifacts."""
        return not self.answers and len(self.offered) > 1

    def accepted(self) -> list[Record]:
        return [record for record, why in zip(self.offered, self.verdicts, strict=True) if not why]


@dataclass(slots=True)
class Wanted:
    """A queued download: when it is due, and the node that offered it, which may not be a listed holder yet."""

    record: Record
    due_ms: int
    offered_by: NodeId = ""
    tries: int = 0  # attempts so far
    unconnected_ms: int = 0  # when a holder first had no session; 0: never
    optional: bool = False  # see `Incoming`
    is_for_peer: bool = False  # a peer lacked copies of it, and may have asked other stores too
    is_backlog: bool = False  # we learned of this broadcast artifact late, so it may wait for newer ones
    unbatched_until_ms: int = 0  # it has failed, so it is fetched alone, which tries all holders and transports

    def alone(self, now_ms: int) -> bool:
        """Whether connecting to a holder has failed for so long that the download should try other transports."""
        return bool(self.unconnected_ms) and now_ms - self.unconnected_ms >= ALONE_MS


class Expected:
    """Records whose data the origin may still push to us, each with the time when we may download it instead."""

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
        """Return a bounded batch of the due records, postponing small ones whose origin is still pushing to us."""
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
    """Deduplicates warnings about failed downloads, which are retried every few seconds, possibly for days."""

    def __init__(self) -> None:
        self._told_ms: OrderedDict[tuple[Digest, str], int] = OrderedDict()

    def should_report(self, digest: Digest, why: str, now_ms: int) -> bool:
        """Whether to log a failure. Reasons that differ only in their numbers count as the same."""
        told = self._told_ms
        while told and (len(told) > WANTED_MAX or next(iter(told.values())) + REPEAT_MS <= now_ms):
            told.popitem(last=False)
        key = (digest, "".join(filter(str.isalpha, why)))
        is_new = key not in told
        told.setdefault(key, now_ms)
        return is_new


def hash_order(node: NodeId, own: NodeId) -> int:
    """A stable order of peers that differs from node to node."""
    return int.from_bytes(blake2b(f"{node}\0{own}".encode(), digest_size=4).digest(), "big")
