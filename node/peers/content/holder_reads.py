"""Reads byte ranges of artifacts from their holders into memory, from any number of threads.

Whole chunks are checked against the artifact's digest. A span within a chunk cannot be, so it counts only if a holder
with another store reports the same hash for it. One damaged or dishonest holder therefore never causes a wrong read.
"""

import threading
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from node.peers.content.client import Connection, Connections, Job
from node.peers.content.compression import ACCEPTED
from node.peers.content.http1 import HASH_ONLY_HEADER, BadHeadError
from node.peers.content.range_reader import (
    SOURCE_ERRORS,
    SourceFailedError,
    get_leaves,
    report_failure,
    request_span,
    require,
)
from node.peers.content.stream import StreamBrokenError, sentence_of
from protocol.chunks import CHUNK_BYTES, chunk_digest, root_digest
from protocol.links.parallelism import FAR_MS
from protocol.links.ranges import Span
from protocol.values import DIGEST_BYTES, Digest, NodeId, Record, StoreId
from storage.errors import WrongBytesError

LEAVES_MAX = 200_000  # cached chunk hashes: 15 MB, for 200 GB of content

Leaves = Sequence[Digest]


class ChunkLists:
    """The verified chunk lists that were used last, so that many small reads download each once. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lists: OrderedDict[Digest, Leaves] = OrderedDict()
        self._count = 0

    def get(self, digest: Digest) -> Leaves:
        with self._lock:
            if digest in self._lists:
                self._lists.move_to_end(digest)
            return self._lists.get(digest, ())

    def add(self, digest: Digest, leaves: Leaves) -> None:
        with self._lock:
            self._count += len(leaves) - len(self._lists.pop(digest, ()))
            self._lists[digest] = leaves
            while self._count > LEAVES_MAX and len(self._lists) > 1:
                self._count -= len(self._lists.popitem(last=False)[1])


@dataclass(slots=True)
class _Holder:
    job: Job = field(default_factory=Job)  # cancelled once the holder has failed
    lacks: set[Digest] = field(default_factory=set)  # it refused these, or sent wrong bytes
    busy: int = 0  # requests in flight
    seconds_per_byte: float = 0.0  # 0 until measured
    idle: list[Connection] = field(default_factory=list)  # still part of `job`


class HolderReads:
    """The downloads of one reader. A holder that fails is not asked again. `on_wrong_bytes` reports bad holders."""

    def __init__(
        self,
        connections: Connections,
        on_wrong_bytes: Callable[[str, Digest, str], None],
        lists: ChunkLists | None = None,
    ) -> None:
        self._connections, self._on_wrong_bytes, self._lists = connections, on_wrong_bytes, lists or ChunkLists()
        self._lock = threading.Lock()
        self._holders: defaultdict[NodeId, _Holder] = defaultdict(_Holder)
        self._listing: defaultdict[Digest, threading.Lock] = defaultdict(threading.Lock)
        self._is_closed = False
        self._why = ""  # the last failure
        self.keeps_connections = False  # until `close`; the pool keeps too few for a long download
        self.is_crowded = False  # a holder has closed a connection, because it has many

    def chunks(self, record: Record, holders: Collection[NodeId], span: Span) -> bytearray:
        """Download and verify whole chunks. Raises SourceFailedError when no holder is left."""
        content = bytearray(span[1] - span[0])
        self.chunks_into(record, holders, span[0], memoryview(content))
        return content

    def chunks_into(self, record: Record, holders: Collection[NodeId], start: int, view: memoryview) -> None:
        """Like `chunks`, but fill a buffer. After an error its content is undefined."""
        leaves = self._leaves(record, holders) if record.size > CHUNK_BYTES else ()
        self._from_any(record, holders, partial(_get_chunks, record, leaves, start, view), len(view))

    def confirmed(self, record: Record, stores: Mapping[NodeId, StoreId], span: Span) -> bytes | bytearray | None:
        """Download a span of one chunk. Return None unless holders with two different stores agree on it."""
        with self._lock:
            if len({stores[node] for node, _ in self._usable(record, stores)}) < 2:
                return None
        try:
            sender, content = self._from_any(record, stores, partial(_get_span, record, span))
            others = [node for node, store in stores.items() if store != stores[sender]]
            _, stated = self._from_any(record, others, partial(_get_hash, record, span))
        except SourceFailedError:
            return None
        return content if stated == chunk_digest(content) else None

    def remains(self, record: Record, node: NodeId, offset: int) -> bytes:
        """Download up to a chunk of a node's damaged copy, unverified. Returns b"" if it sends none."""
        with self._lock:
            holder = self._holders[node]
        try:  # the damage may have opened the circuit breaker, which a fresh connection skips
            return self._request(node, holder, partial(_get_remains, record, offset), fresh=True)
        except StreamBrokenError, SourceFailedError, BadHeadError:
            return b""

    def streams_wanted(self) -> int:
        """Return how many connections fill the longest link to the holders that were asked so far."""
        with self._lock:
            return max(map(self._connections.streams_to, self._holders), default=0)

    def is_far(self) -> bool:
        """Return whether the link to any holder that was asked so far is long."""
        with self._lock:
            return any(self._connections.round_trips.ms_to(node) >= FAR_MS for node in self._holders)

    def drop_dead(self, is_alive: Callable[[NodeId], bool]) -> None:
        """Abort the requests to holders that are down. A machine that loses power does not close its connections."""
        with self._lock:
            for node, holder in self._holders.items():
                if holder.busy and not is_alive(node):
                    holder.job.cancel(f"{node} is down")

    def close(self) -> None:
        """Abort all requests."""
        with self._lock:
            self._is_closed = True
            for holder in self._holders.values():
                while holder.idle:
                    self._connections.give_back(holder.idle.pop(), holder.job)
        self.drop_dead(lambda _: False)

    def _usable(self, record: Record, nodes: Collection[NodeId]) -> list[tuple[NodeId, _Holder]]:
        known = ((node, self._holders[node]) for node in (() if self._is_closed else nodes))
        return [(node, each) for node, each in known if not each.job.cancelled and record.digest not in each.lacks]

    def _choose(self, record: Record, nodes: Collection[NodeId]) -> tuple[NodeId, _Holder]:
        """Reserve the holder that should answer first. One whose speed is unknown counts as the fastest."""
        with self._lock:
            usable = self._usable(record, nodes)
            if not usable:
                raise SourceFailedError(self._why or f"no node that holds {record.name} is online")
            best = min((each.seconds_per_byte for _, each in usable if each.seconds_per_byte), default=1.0)
            node, holder = min(usable, key=lambda pair: (pair[1].busy + 1) * (pair[1].seconds_per_byte or best))
            holder.busy += 1
            return node, holder

    def _from_any[Result](
        self, record: Record, nodes: Collection[NodeId], get: Callable[[Connection], Result], size: int = 0
    ) -> tuple[NodeId, Result]:
        """Try holders until `get` succeeds. A download of `size` bytes also measures the holder's speed."""
        while True:
            node, holder = self._choose(record, nodes)
            began, sharing = time.monotonic(), holder.busy
            try:
                result = self._request(node, holder, get)
                if size >= CHUNK_BYTES:
                    sample = (time.monotonic() - began) / size / max(sharing, holder.busy)
                    holder.seconds_per_byte = (sample + (holder.seconds_per_byte or sample)) / 2
                return node, result
            except SOURCE_ERRORS as error:
                self._failed(node, holder, record, error)
            finally:
                with self._lock:
                    holder.busy -= 1

    def _request[Result](
        self, node: NodeId, holder: _Holder, get: Callable[[Connection], Result], fresh: bool = False
    ) -> Result:
        """Run `get` on a connection that this reader has kept, or else on one from the pool."""
        with self._lock:
            idle = holder.idle.pop() if holder.idle and not fresh else None
        connection = idle or self._connections.take(node, holder.job, fresh)
        return self._connections.request(connection, holder.job, get, self._keep)

    def _keep(self, connection: Connection, job: Job) -> None:
        """Keep a connection for this reader's next request, or return it to the pool."""
        with self._lock:
            self.is_crowded |= connection.closes
            if self.keeps_connections and not self._is_closed:
                connection.reused = True
                self._holders[connection.peer].idle.append(connection)
            else:
                self._connections.give_back(connection, job)

    def _failed(self, node: NodeId, holder: _Holder, record: Record, error: Exception) -> None:
        with self._lock:
            if holder.job.cancelled or record.digest in holder.lacks:  # the parallel requests count as one failure
                self._why = holder.job.why or self._why
                return
            why = self._why = sentence_of(error)
            holder.lacks.add(record.digest)
            if isinstance(error, StreamBrokenError):
                holder.job.cancel(why)
        report_failure(self._connections, self._on_wrong_bytes, node, record, error)

    def _leaves(self, record: Record, holders: Collection[NodeId]) -> Leaves:
        with self._lock:
            turn = self._listing[record.digest]
        with turn:
            if not (leaves := self._lists.get(record.digest)):
                _, leaves = self._from_any(record, holders, partial(get_leaves, record))
                self._lists.add(record.digest, leaves)
            return leaves


def _get_remains(record: Record, offset: int, connection: Connection) -> bytes:
    head = connection.get(f"/v1/remains/{record.digest.hex()}?from={offset}", {})
    require(connection, record, head, min(head.length, CHUNK_BYTES), None)
    return connection.stream.read(head.length)


def _get_chunks(record: Record, leaves: Leaves, start: int, view: memoryview, connection: Connection) -> None:
    """Download and verify chunks. An artifact of one chunk needs no `leaves`."""
    span = start, start + len(view)
    body = request_span(connection, record, span, ACCEPTED)
    digests = []
    for at in range(0, len(view), CHUNK_BYTES):
        chunk = view[at : at + CHUNK_BYTES]
        body.read_into(chunk)
        digests.append(chunk_digest(chunk))  # while it is in the CPU's cache
    found, first = tuple(digests), start // CHUNK_BYTES
    if not (found == leaves[first : first + len(found)] or root_digest(record.size, found) == record.digest):
        raise WrongBytesError(f"{connection.peer} sent wrong bytes for {record.name}; they were dropped")


def _get_span(record: Record, span: Span, connection: Connection) -> bytes | bytearray:
    return request_span(connection, record, span, ACCEPTED).read(span[1] - span[0])


def _get_hash(record: Record, span: Span, connection: Connection) -> bytes | bytearray:
    return request_span(connection, record, span, {HASH_ONLY_HEADER: "1"}, DIGEST_BYTES).read(DIGEST_BYTES)
