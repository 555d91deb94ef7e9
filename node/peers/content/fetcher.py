"""Downloads one artifact from its holders: first the chunk list, then the missing chunks by range.

Chunks that exist locally in other artifacts are copied first. Several sources are read at once, each over
several connections. If a source fails, its chunks are requeued. A source that sends wrong bytes is reported and not
used again for this artifact. The blob store verifies every chunk, so any source and any number of resumptions is safe.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing

from node.base.host.daemon_calls import start_thread
from node.peers.content.client import Connection, Connections, Job
from node.peers.content.compression import ACCEPTED
from node.peers.content.http1 import Head
from node.peers.content.inbox import payload_bytes
from node.peers.content.progress import CONNECTING, DISK, NETWORK, Meter
from node.peers.content.range_reader import (
    RUN_CHUNKS,
    SOURCE_ERRORS,
    RunReader,
    get_leaves,
    report_failure,
    require,
)
from node.peers.content.receiver import WrongBytesHook
from node.peers.content.store import BulkBlobStore, is_intact
from node.peers.content.stream import StreamBrokenError, sentence_of
from protocol.chunks import CHUNK_BYTES, overlap
from protocol.values import ChunkRange, NodeId, Record
from storage.blobstore.partials import Partial
from storage.errors import StoreError, WrongBytesError

STREAMS_MAX = 8  # connections per fetch: enough to bypass a slow source and to fill a long fat link


class Fetcher:
    """Downloads one artifact in the calling thread, and starts more threads for parallel connections."""

    def __init__(
        self,
        record: Record,
        sources: Sequence[NodeId],
        blobstore: BulkBlobStore,
        connections: Connections,
        meter: Meter,
        job: Job,
        on_wrong_bytes: WrongBytesHook,
        headers: dict[str, str],
    ) -> None:
        self._record = record
        self._blobstore = blobstore
        self._connections = connections
        self._meter = meter
        self._job = job
        self._on_wrong_bytes = on_wrong_bytes
        self._headers = {**ACCEPTED, **headers}  # added to every request for payload
        self._lock = threading.Lock()
        self._sources = dict.fromkeys(sources)  # those that have not failed
        self._runs: deque[ChunkRange] = deque()
        self._reasons: dict[str, None] = {}  # why the others have failed
        self._disk_error = ""

    def run(self) -> str:
        """Download the artifact to the staging area. Return "" if it is complete and verified, else the error."""
        try:
            if self._record.size <= CHUNK_BYTES:
                return self._from_any(self._get_small)
            return self._fetch_large()
        except (StoreError, OSError, StreamBrokenError) as error:  # the last one means that it was cancelled
            return sentence_of(error)

    def _from_any(self, question: Callable[[Connection], None]) -> str:
        """Try the sources in order. Return "" once one has answered, else the reasons of all."""
        for source in list(self._sources):
            if self._ask(source, question):
                return ""
        return self._why_not()

    def _get_small(self, connection: Connection) -> None:
        record = self._record
        head = connection.get(f"/v1/blob/{record.digest.hex()}", self._headers)
        content = read_small(connection, record, head)
        self._meter.enter(DISK)
        for _, why in self._blobstore.arrive_small([(record, content)]):
            raise StoreError(why or "the downloaded artifact could not be written to disk")
        self._meter.moved(record.size)

    def _fetch_large(self) -> str:
        with closing(self._blobstore.partial(self._record)) as partial:
            if why := self._learn(partial):
                return why
            self._meter.enter(DISK)
            partial.fill()
            self._runs.extend(split_runs(partial.missing()))
            self._meter.bytes_done = self._record.size - payload_bytes(self._record.size, self._runs)
            while self._runs and self._sources and not (self._disk_error or partial.complete):
                self._round(partial)
            return "" if partial.complete else self._disk_error or self._why_not()

    def learn_list(self) -> str:
        """Fetch only the chunk hashes, to verify another transport's download. Return "" or the error."""
        if self._record.size <= CHUNK_BYTES:
            return ""
        try:
            with closing(self._blobstore.partial(self._record)) as partial:
                return self._learn(partial)
        except (StoreError, OSError) as error:
            return sentence_of(error)

    def _learn(self, partial: Partial) -> str:
        if partial.leaves_known:
            return ""
        return self._from_any(lambda connection: partial.set_leaves(get_leaves(self._record, connection)))

    def _round(self, partial: Partial) -> None:
        """Download the queued chunk ranges in parallel, until none is left or every connection has failed."""
        sources = list(self._sources)
        slots = deque(sources * self._connections.streams_to(sources[0]))  # the source of each connection
        count = min(STREAMS_MAX, len(self._runs), len(slots))
        others = [start_thread("bulk-fetch", self._work, partial, slots) for _ in range(count - 1)]
        try:
            self._work(partial, slots)
        finally:
            for thread in others:
                thread.join()
        if not partial.complete:  # `get` cancels the download once it has read the last chunk
            self._job.raise_if_cancelled()

    def _work(self, partial: Partial, slots: deque[NodeId]) -> None:
        """Download queued chunk ranges in one thread, switching to the next source when one fails."""
        reader = RunReader(
            self._record, partial, self._blobstore, self._meter, self._job, self._connections.speeds, self._headers
        )
        try:
            while self._runs and not self._disk_error and (source := self._next_of(slots)):
                if source in self._sources and self._ask(source, lambda each: self._get_runs(each, partial, reader)):
                    return
        except (StoreError, OSError) as error:
            self._disk_error = sentence_of(error)
        except StreamBrokenError:
            return  # cancelled; `_round` raises it
        finally:
            reader.close()

    def _get_runs(self, connection: Connection, partial: Partial, reader: RunReader) -> None:
        while not (self._disk_error or connection.closes) and (run := self._next_of(self._runs)):
            try:
                reader.get(connection, run)
            except BaseException:
                with self._lock:
                    self._runs.extendleft(reversed(overlap(partial.missing(), [run])))
                raise

    def _ask(self, source: NodeId, question: Callable[[Connection], None]) -> bool:
        """Run a request against a source. On failure, record the reason, drop the source and return False.

        Raises local disk errors, and StreamBrokenError if the fetch was cancelled.
        """
        self._meter.enter(CONNECTING)
        try:
            connection = self._connections.take(source, self._job)
            self._meter.enter(NETWORK)
            self._connections.request(connection, self._job, question)
        except SOURCE_ERRORS as error:
            if isinstance(error, StreamBrokenError):
                self._job.raise_if_cancelled()
            report_failure(self._connections, self._on_wrong_bytes, source, self._record, error)
            with self._lock:
                self._reasons[sentence_of(error)] = None
                self._sources.pop(source, None)
            return False
        return True

    def _why_not(self) -> str:
        self._job.raise_if_cancelled()
        return sentence_of("; ".join(self._reasons) or "no peer is left to download the artifact from")

    def _next_of[Queued](self, queue: deque[Queued]) -> Queued | None:
        """Take the first item of a queue that the download threads share."""
        self._job.raise_if_cancelled()
        with self._lock:
            return queue.popleft() if queue else None


def read_small(connection: Connection, record: Record, head: Head) -> memoryview:
    """Read and verify a response that has a whole artifact of at most one chunk."""
    content = memoryview(bytearray(record.size))
    require(connection, record, head, record.size, None).read_into(content)
    if not is_intact(record, content):
        raise WrongBytesError(f"{connection.peer} sent wrong bytes for {record.name}; they were dropped")
    return content


def split_runs(missing: Sequence[ChunkRange]) -> list[ChunkRange]:
    return [
        ChunkRange(first, min(RUN_CHUNKS, stripe.first + stripe.count - first))
        for stripe in missing
        for first in range(stripe.first, stripe.first + stripe.count, RUN_CHUNKS)
    ]
