"""Chooses the node that makes a backup, as a pure function of replicated state.

Many nodes can reach a backup's destination. Only one should pay for each upload, and another must take over if that
node fails, although no node leads.

For a scheduled backup, every node ranks the eligible nodes by price and by a hash of the destination and the scheduled
time. The first node that has not failed runs it. Each node reports its attempt in its own control record,
`spore/external/<key>/<node>`. If that node stays silent or goes down, the next one takes over.

For a `live` bucket, each version has a few uploaders (`Uploaders.of`). The first uploads it, and the others check the
bucket later (`step`). No row lists a bucket's contents. Each node's control record says whether it can reach the bucket
and which large versions it is uploading.

A bucket is not a holder, because nodes would count it and try to fetch from it. A row per object would double the
manifest.
"""

import enum
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple

from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import RESERVED_KIND, ExternalStorage
from protocol.names import called, short_hash
from protocol.placement.ranking import weight
from protocol.values import NodeId, Record, State

START_SECONDS = 180  # each node in the ranking has this long to start before the next takes over
SILENT_SECONDS = 600  # a running attempt reports every minute; after this long without a report it has failed
WHY_CHARACTERS_MAX = 300  # an error message must fit in a record's metadata
AT_ONCE = 0  # the `occurrence` of attempts for a live bucket
UPLOADERS = 3  # nodes that track one version; if all are gone, a scan of all records finds it
DURABLE_SECONDS = 20.0  # an upload waits this long at most for replication, which has the uplink first
OPEN_SECONDS = 60.0  # a file that is still open is uploaded after this long without a newer version
OPEN_SECONDS_MAX = 600.0  # or this often if it keeps changing: each upload is a full, retained copy
TURN_SECONDS = 60.0  # each uploader has this long to report on a version before the next takes over
ASKED_SECONDS = 2.0  # the same while a user waits for the backup
BACKLOG_SECONDS = 3600.0  # the same while that uploader reports that it is busy with other versions
_PREFIX = f"{RESERVED_KIND}/external/"
_NO_PRICES: Mapping[NodeId, float | None] = {}

# The states of an attempt, as its control record spells them.
RUNNING = "running"
DONE = "done"
FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Attempt:
    """The status of one node's attempt at one scheduled backup. Times are seconds since 1970."""

    node: NodeId
    occurrence: int  # the scheduled time of the backup, or `AT_ONCE`
    state: str  # `RUNNING`, `DONE` or `FAILED`
    at: int  # when the node reported this status
    files: int = 0  # the number of files that were uploaded and verified
    size_bytes: int = 0  # their total size
    left: int = 0  # files not uploaded, because no node has them now or they changed
    why: Reason = NO_REASON  # the error, if there was one
    sending: tuple[str, ...] = ()  # the `mark_of` each large version being uploaded

    def is_active(self, now: int) -> bool:
        """Whether the attempt is running and has reported recently."""
        return self.state == RUNNING and now - self.at < SILENT_SECONDS

    @property
    def meta(self) -> tuple[tuple[str, str | int], ...]:
        """The metadata of the attempt's control record."""
        sending = [("sending", " ".join(self.sending))] if self.sending else []
        return (
            ("at", self.at),
            ("bytes", self.size_bytes),
            ("files", self.files),
            ("left", self.left),
            ("occurrence", self.occurrence),
            *sending,
            ("state", self.state),
            ("why", self.why[:WHY_CHARACTERS_MAX]),
        )


def key_of(storage: ExternalStorage) -> str:
    """Return the key of a destination in record names. It depends on the location, not on the schedule."""
    parts = (storage.host, storage.path, *filter(None, (storage.endpoint, storage.folder)))
    return short_hash("\0".join(parts))


def record_name(key: str, node: NodeId) -> str:
    return f"{_PREFIX}{key}/{node}"


def attempt_of(record: Record) -> Attempt | None:
    """Parse the control record of an attempt. Returns None if it is malformed."""
    meta = dict(record.meta)
    _, _, node = record.name.rpartition("/")
    numbers = [meta.get(name) for name in ("occurrence", "at", "files", "bytes", "left")]
    if record.state is not State.LIVE or record.origin != node or not all(type(n) is int for n in numbers):
        return None
    occurrence, at, files, size_bytes, left = (int(number or 0) for number in numbers)
    state = str(meta.get("state"))
    why = Reason(Code.TRANSFER_FAILED, str(meta.get("why", "")))
    sending = str(meta.get("sending", "")).split()
    return Attempt(node, occurrence, state, at, files, size_bytes, left, why, tuple(sending))


def runner(
    key: str,
    occurrence: int,
    now: int,
    eligible: Sequence[NodeId],
    attempts: Iterable[Attempt],
    prices: Mapping[NodeId, float | None] = _NO_PRICES,
) -> NodeId | None:
    """Return the node that should run a backup now, or None if it is done or every node has failed."""
    tried = {attempt.node: attempt for attempt in attempts if attempt.occurrence == occurrence}
    if any(attempt.state == DONE for attempt in tried.values()):
        return None
    ranked = _ranked(key, occurrence, eligible)
    for node in ranked:  # if several nodes started before they heard of each other, the best-ranked one continues
        if node in tried and tried[node].is_active(now):
            return node

    # The other nodes take turns, cheapest first. The last node's turn does not end.
    untried = [node for node in ranked if node not in tried]
    if not untried:
        return None
    untried.sort(key=lambda node: _price_rank(prices.get(node)))
    report_times = [attempt.at for attempt in tried.values()]
    idle_since = max([occurrence, *report_times])
    turn = max(0, now - idle_since) // START_SECONDS
    return untried[min(turn, len(untried) - 1)]


def _ranked(key: str, occurrence: int, nodes: Iterable[NodeId]) -> list[NodeId]:
    """Order nodes by a rendezvous hash, which differs for each destination and scheduled time."""
    seed = blake2b(f"{key}\0{occurrence}".encode(), digest_size=32).digest()
    return sorted(nodes, key=lambda node: (weight(seed, node), node))


def _price_rank(price: float | None) -> float:
    """Return a sort key that puts an unknown price last."""
    return math.inf if price is None else price


def path_in(storage: ExternalStorage, record: Record, per_node: bool) -> str | None:
    """Return a version's path below a bucket's prefix, or None if the bucket does not back it up.

    For a part or an index, this is the path of its stream's plain file. Its own key is below `.spore/streams/`.
    """
    if record.kind == RESERVED_KIND or (storage.kinds and record.kind not in storage.kinds):
        return None
    name = called(record.name)
    if not storage.folder:
        return name

    # The name is KIND/PATH, or KIND/WRITER/PATH if `per_node`. The result omits the kind and the backed-up folder.
    _, _, path = name.partition("/")
    prefix = ""
    if per_node:
        writer, slash, path = path.partition("/")
        prefix = writer + slash
    if path != storage.folder and not path.startswith(f"{storage.folder}/"):
        return None
    below_folder = path[len(storage.folder) + 1 :]
    _, _, base_name = path.rpartition("/")
    return prefix + (below_folder or base_name)


def mark_of(record: Record) -> str:
    """Return a short id of a version."""
    identity = f"{record.name}\0{record.hlc}\0{record.origin}\0".encode() + record.digest
    return blake2b(identity, digest_size=8).hexdigest()


class Uploader(NamedTuple):
    """A live node that can reach a bucket."""

    node: NodeId
    price: float | None = None  # per gigabyte from the node to the bucket, or None if it is unknown
    ephemeral: bool = False  # whether the machine may vanish at any time

    @property
    def rank(self) -> tuple[float, bool]:
        """A sort key: cheaper nodes first, and then persistent ones."""
        return _price_rank(self.price), self.ephemeral


class Uploaders:
    """The nodes that can upload to one bucket, ranked by price. A lookup takes constant time in their number."""

    def __init__(self, able: Iterable[Uploader]) -> None:
        self._ranked = sorted(able, key=lambda each: (each.rank, each.node))  # best first
        self._by_node = {each.node: each for each in self._ranked}
        # The number of nodes that share the best rank.
        self._best_count = sum(each.rank == self._ranked[0].rank for each in self._ranked)

    def of(self, record: Record, holders: Collection[NodeId]) -> list[NodeId]:
        """Return a version's uploaders in order.

        Holders come first, because other nodes must fetch the data: the cheapest, then persistent ones, then the
        origin, then by hash.
        """
        holding = [self._by_node[node] for node in dict.fromkeys(holders) if node in self._by_node]
        holding.sort(key=lambda each: (each.rank, each.node != record.origin, weight(record.digest, each.node)))
        # Each version starts at another of the best-ranked nodes, which spreads the uploads over them.
        start = int(mark_of(record), 16)
        count = min(self._best_count, UPLOADERS)
        best = [self._ranked[(start + offset) % self._best_count] for offset in range(count)]
        next_best = self._ranked[self._best_count : self._best_count + UPLOADERS]
        distinct = dict.fromkeys(uploader.node for uploader in holding + best + next_best)
        return list(distinct)[:UPLOADERS]


def stream_uploaders(
    able: Iterable[Uploader], stream: str, origin: NodeId, holders: Collection[NodeId]
) -> list[NodeId]:
    """Return the uploaders of a stream in order, which is the same for all its snapshots.

    `holders` are the nodes that placement chooses. They come before the origin, which deletes its disposable parts.
    """
    seed = blake2b(stream.encode(), digest_size=32).digest()

    def order(uploader: Uploader) -> tuple[bool, tuple[float, bool], bool, bytes]:
        must_fetch = uploader.node not in {*holders, origin}
        is_origin = uploader.node == origin
        return must_fetch, uploader.rank, is_origin, weight(seed, uploader.node)

    ranked = sorted(able, key=order)
    return [uploader.node for uploader in ranked[:UPLOADERS]]


def can_upload(attempt: Attempt | None) -> bool:
    """Whether a node reports that it can reach a continuous-backup bucket."""
    return attempt is not None and attempt.occurrence == AT_ONCE and attempt.state != FAILED


class Step(enum.Enum):
    """This node's next action for one version and one bucket."""

    WAIT = "wait"  # and call `step` again later
    LOOK = "look"  # check whether the bucket has it: it is another node's turn
    UPLOAD = "upload"  # unless the bucket has it
    FORGET = "forget"  # other nodes are responsible


class Due(NamedTuple):
    """The state of a version that may still have to be uploaded to a bucket."""

    mark: str  # the `mark_of` the version
    uploaders: Sequence[NodeId]  # the responsible nodes, in the order of their turns
    waited_seconds: float  # since this node learned of it
    own: bool = False  # whether this node is its origin
    settled: bool = True  # it is durable in the fleet, or cannot become so
    still_open: bool = False  # its file is still being written
    asked_seconds: float | None = None  # how long a local user has waited for it, or None if no user waits
    behind_seconds: float = 0.0  # for an open file: the time since any version of it was uploaded


def step(node: NodeId, due: Due, attempts: Mapping[NodeId, Attempt], now: int) -> Step:
    """Decide whether this node uploads a version, checks the bucket, waits, or leaves it to other nodes."""
    if due.asked_seconds is None:
        if not due.own and node not in due.uploaders:
            return Step.FORGET
        if due.own and due.behind_seconds >= OPEN_SECONDS_MAX:
            return Step.UPLOAD  # it would be superseded before another node's turn
        replication_seconds = 0 if due.settled else DURABLE_SECONDS
        writer_seconds = OPEN_SECONDS if due.still_open else 0
        if due.waited_seconds < max(replication_seconds, writer_seconds):
            return Step.WAIT

    active = [attempt for attempt in attempts.values() if attempt.is_active(now)]
    if any(due.mark in attempt.sending for attempt in active):
        return Step.LOOK

    # This node uploads once the uploaders ahead of it have had their turns.
    ahead = due.uploaders
    if node in ahead:
        ahead = ahead[: ahead.index(node)]
    if due.asked_seconds is not None:
        is_our_turn = not ahead or not due.settled or due.asked_seconds >= ASKED_SECONDS
    else:
        has_backlog = any(attempt.node in ahead for attempt in active)
        turn_seconds = BACKLOG_SECONDS if has_backlog else TURN_SECONDS
        is_our_turn = due.waited_seconds >= len(ahead) * turn_seconds
    return Step.UPLOAD if is_our_turn else Step.LOOK
