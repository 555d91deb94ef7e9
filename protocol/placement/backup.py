"""Copies outside the fleet: which node makes those that are due, as a pure function of what all have heard.

On a schedule, every node ranks the eligible nodes by price and by a hash of the storage and the moment that was
scheduled; the first of them that has not failed at it runs. Each says how its own attempt stands in a replicated record
of its own, `spore/external/<key>/<node>`. Who says nothing for a while, or is no longer there, is passed over: its
successor takes over by the same rule.

At once (`live`), each version has its own few uploaders (`Uploaders.of`): the first sends it, and the others ask the
bucket later whether it has (`step`). No row says what lies in a bucket; the same one record of each node says whether
it can reach it, and which large versions it is sending.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple

from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import RESERVED_KIND, ExternalStorage
from protocol.names import called
from protocol.placement.ranking import weight
from protocol.values import NodeId, Record, State

START_SECONDS = 180  # who does not begin within this is passed over, the next one within twice this, and so on
SILENT_SECONDS = 600  # a running attempt says so each minute; silent for this long it counts as failed
WHY_CHARACTERS_MAX = 300
RUNNING, DONE, FAILED = "running", "done", "failed"
AT_ONCE = 0  # the `occurrence` of attempts that have no scheduled moment
UPLOADERS = 3  # keep an eye on one version; when all of them are gone, a look at every record finds it
DURABLE_SECONDS = 20.0  # the uplink is for copies in the fleet first, but no version waits longer for them
OPEN_SECONDS = 60.0  # a file that its program still writes goes once it has had no newer version for so long
OPEN_SECONDS_MAX = 600.0  # and this often if it is never quiet: each time it is uploaded whole, and kept
TURN_SECONDS = 60.0  # an uploader that says nothing of a version is passed over after this, the next after twice this
ASKED_SECONDS = 2.0  # the same where somebody waits for it
BACKLOG_SECONDS = 3600.0  # the same where that uploader says that it is working on others
_PREFIX = f"{RESERVED_KIND}/external/"
_NO_PRICES: Mapping[NodeId, float | None] = {}


@dataclass(frozen=True, slots=True)
class Attempt:
    """How one node's work for one scheduled moment stands. Times are seconds since 1970."""

    node: NodeId
    occurrence: int
    state: str
    at: int
    files: int = 0  # that were sent and verified
    size_bytes: int = 0
    left: int = 0  # that could not be sent: no node has them now, or they changed
    why: Reason = NO_REASON
    sending: tuple[str, ...] = ()  # the marks of large versions that are on their way

    @property
    def meta(self) -> tuple[tuple[str, str | int], ...]:
        return (
            ("at", self.at),
            ("bytes", self.size_bytes),
            ("files", self.files),
            ("left", self.left),
            ("occurrence", self.occurrence),
            *([("sending", " ".join(self.sending))] if self.sending else []),
            ("state", self.state),
            ("why", self.why[:WHY_CHARACTERS_MAX]),
        )


def key_of(storage: ExternalStorage) -> str:
    """What stands for a storage in names of records: where it is, whatever its schedule."""
    parts = (storage.host, storage.path, *filter(None, (storage.endpoint, storage.folder)))
    return blake2b("\0".join(parts).encode(), digest_size=8).hexdigest()


def record_name(key: str, node: NodeId) -> str:
    return f"{_PREFIX}{key}/{node}"


def attempt_of(record: Record) -> Attempt | None:
    """What a record says of an attempt; None for one that says nothing understandable."""
    meta = dict(record.meta)
    node = record.name.rpartition("/")[2]
    numbers = [meta.get(name) for name in ("occurrence", "at", "files", "bytes", "left")]
    if record.state is not State.LIVE or record.origin != node or not all(type(n) is int for n in numbers):
        return None
    occurrence, at, files, size_bytes, left = (int(number or 0) for number in numbers)
    why, sending = str(meta.get("why", "")), tuple(str(meta.get("sending", "")).split())
    return Attempt(
        node,
        occurrence,
        str(meta.get("state")),
        at,
        files,
        size_bytes,
        left,
        Reason(Code.TRANSFER_FAILED, why),
        sending,
    )


def runner(
    key: str,
    occurrence: int,
    now: int,
    eligible: Sequence[NodeId],
    attempts: Iterable[Attempt],
    prices: Mapping[NodeId, float | None] = _NO_PRICES,
) -> NodeId | None:
    """The node that is to run now; None when it is done, or everybody has failed at it."""
    tried = {attempt.node: attempt for attempt in attempts if attempt.occurrence == occurrence}
    if any(attempt.state == DONE for attempt in tried.values()):
        return None
    running = [n for n in eligible if n in tried and tried[n].state == RUNNING and now - tried[n].at < SILENT_SECONDS]
    if running:
        return _first(key, occurrence, running)
    left = [node for node in _ranked(key, occurrence, eligible) if node not in tried]
    left.sort(key=lambda node: _dearness(prices.get(node)))
    if not left:
        return None
    waited = max([occurrence, *(attempt.at for attempt in tried.values())])
    return left[min(max(0, now - waited) // START_SECONDS, len(left) - 1)]


def _ranked(key: str, occurrence: int, nodes: Iterable[NodeId]) -> list[NodeId]:
    about = blake2b(f"{key}\0{occurrence}".encode(), digest_size=32).digest()
    return sorted(nodes, key=lambda node: (weight(about, node), node))


def _first(key: str, occurrence: int, nodes: Iterable[NodeId]) -> NodeId:
    """Two that run at once, each before it heard of the other: the first goes on."""
    return _ranked(key, occurrence, nodes)[0]


def _dearness(price: float | None) -> float:
    """A price that nobody stated may be any."""
    return math.inf if price is None else price


# --- buckets ---


def path_in(storage: ExternalStorage, record: Record, per_node: bool) -> str | None:
    """What a version is called below the prefix of a bucket; None where that bucket does not take it."""
    if record.kind == RESERVED_KIND or (storage.kinds and record.kind not in storage.kinds):
        return None
    name = called(record.name)
    if not storage.folder:
        return name
    path = name.partition("/")[2]
    writer, slash, path = path.partition("/") if per_node else ("", "", path)
    if path != storage.folder and not path.startswith(f"{storage.folder}/"):
        return None
    return writer + slash + (path[len(storage.folder) + 1 :] or path.rpartition("/")[2])


def mark_of(record: Record) -> str:
    """What tells a version from every other."""
    said = f"{record.name}\0{record.hlc}\0{record.origin}\0".encode() + record.digest
    return blake2b(said, digest_size=8).hexdigest()


class Uploader(NamedTuple):
    """A node that is there and can reach a bucket, and what a gigabyte costs that it sends there."""

    node: NodeId
    price: float | None = None
    ephemeral: bool = False

    @property
    def rank(self) -> tuple[float, bool]:
        return _dearness(self.price), self.ephemeral


class Uploaders:
    """All of one bucket. Made when they change, asked for every version: an answer costs the same among thousands."""

    def __init__(self, able: Iterable[Uploader]) -> None:
        self._ranked = sorted(able, key=lambda each: (each.rank, each.node))
        self._by_node = {each.node: each for each in self._ranked}
        self._best = sum(each.rank == self._ranked[0].rank for each in self._ranked)

    def of(self, record: Record, holders: Collection[NodeId]) -> list[NodeId]:
        """Who sends a version, in order. Those who have its bytes come first: the cheapest, then one that lasts, then
        its origin, then by a hash. Any other would have to fetch them."""
        having = [self._by_node[node] for node in dict.fromkeys(holders) if node in self._by_node]
        having.sort(key=lambda each: (each.rank, each.node != record.origin, weight(record.digest, each.node)))
        start = int(mark_of(record), 16) % max(1, self._best)
        best = [self._ranked[(start + at) % self._best] for at in range(min(self._best, UPLOADERS))]
        others = [*best, *self._ranked[self._best : self._best + UPLOADERS]]
        return list(dict.fromkeys(each.node for each in (*having, *others)))[:UPLOADERS]


def can_upload(attempt: Attempt | None) -> bool:
    """Whether a node says that it reaches a live bucket. One of an older release, or without credentials, does not."""
    return attempt is not None and attempt.occurrence == AT_ONCE and attempt.state != FAILED


class Step(enum.Enum):
    """What a node does next about one version."""

    WAIT = "wait"  # and ask this again
    LOOK = "look"  # whether the bucket has it by now: it is another node's turn
    UPLOAD = "upload"  # unless the bucket has it
    FORGET = "forget"  # it is the business of others


class Due(NamedTuple):
    """A version that a node does not know to be in the bucket."""

    mark: str
    uploaders: Sequence[NodeId]
    waited_seconds: float  # since this node heard of it
    own: bool = False  # it was accepted here
    settled: bool = True  # it is durable in the fleet, or cannot become so
    still_open: bool = False  # its program goes on writing it
    asked_seconds: float | None = None  # for so long somebody here has waited for it
    behind_seconds: float = 0.0  # of a file that is still open: for so long none of its states has gone


def step(node: NodeId, due: Due, attempts: Mapping[NodeId, Attempt], now: int) -> Step:
    """`attempts`: what the other nodes that are there say of this bucket."""
    asked = due.asked_seconds is not None
    if not (asked or due.own or node in due.uploaders):
        return Step.FORGET
    if not asked and due.own and due.behind_seconds >= OPEN_SECONDS_MAX:
        return Step.UPLOAD  # it would be replaced before anybody else's turn
    if not asked and due.waited_seconds < max(DURABLE_SECONDS * (not due.settled), OPEN_SECONDS * due.still_open):
        return Step.WAIT
    working = [each for each in attempts.values() if each.state == RUNNING and now - each.at < SILENT_SECONDS]
    if any(due.mark in each.sending for each in working):
        return Step.LOOK
    before = due.uploaders[: due.uploaders.index(node)] if node in due.uploaders else due.uploaders
    if due.asked_seconds is not None:
        return Step.LOOK if before and due.settled and due.asked_seconds < ASKED_SECONDS else Step.UPLOAD
    turn_seconds = BACKLOG_SECONDS if any(each.node in before for each in working) else TURN_SECONDS
    return Step.UPLOAD if due.waited_seconds >= len(before) * turn_seconds else Step.LOOK
