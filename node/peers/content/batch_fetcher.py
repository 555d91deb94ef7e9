"""Downloads many small artifacts from one holder, for a node that cannot receive uploads.

The requests are ordinary GETs. They are pipelined, so an artifact costs no round trip.
"""

from collections import deque
from itertools import islice

from node.peers.content.client import Connection, Connections, Job
from node.peers.content.compression import ACCEPTED
from node.peers.content.fetcher import read_small
from node.peers.content.http1 import MORE_HEADER, request_head
from node.peers.content.progress import CONNECTING, DISK, NETWORK, Meter
from node.peers.content.range_reader import SOURCE_ERRORS, report_failure
from node.peers.content.receiver import WrongBytesHook
from node.peers.content.store import BulkBlobStore
from node.peers.content.stream import sentence_of
from node.peers.content.throttle import PRIORITY_HEADER
from protocol.effects import Fetch
from protocol.values import Record
from storage.errors import StoreError

PIPELINED_MAX = 128  # 25 kB of requests fit in the socket buffers, so sending them never waits for a response


class BatchFetcher:
    """Downloads one batch in the calling thread. The core limits its size, so it is written to the disk at once."""

    def __init__(self, effect: Fetch, meter: Meter, job: Job) -> None:
        self._effect = effect
        self._meter = meter
        self._job = job
        self._waiting = deque(effect.records)
        self._received: list[tuple[Record, bytes | bytearray | memoryview]] = []
        self.error = ""  # the last reason why an artifact did not arrive

    def run(self, blobstore: BulkBlobStore, connections: Connections, on_wrong_bytes: WrongBytesHook) -> list[Record]:
        """Return the artifacts that are now verified and in staging."""
        source = self._effect.sources[0]
        try:
            while self._waiting:
                self._meter.enter(CONNECTING)
                connections.request(connections.take(source, self._job), self._job, self._download)
        except SOURCE_ERRORS as error:
            self.error = self._job.why or sentence_of(error)
            if not self._job.cancelled:
                report_failure(connections, on_wrong_bytes, source, self._waiting[0], error)
        self._meter.enter(DISK)
        try:
            failed = dict(blobstore.arrive_small(self._received))
        except (StoreError, OSError) as error:
            self.error = sentence_of(error)
            return []
        if failed:
            self.error = next(iter(failed.values())) or "a downloaded artifact could not be written to disk"
        return [record for record, _ in self._received if record not in failed]

    def _download(self, connection: Connection) -> None:
        """Use a connection until it closes. The first request is sent alone, to learn whether it stays open."""
        self._meter.enter(NETWORK)
        connection.send_request("GET", *self._request(self._waiting[0]))
        self._receive(connection)
        while self._waiting and not connection.closes:
            requests = [self._request(record) for record in islice(self._waiting, PIPELINED_MAX)]
            connection.stream.send(b"".join(request_head("GET", *request) for request in requests))
            for _ in requests:
                if not connection.closes:
                    self._receive(connection)

    def _request(self, record: Record) -> tuple[str, dict[str, str]]:
        headers = {"Host": self._effect.sources[0], PRIORITY_HEADER: self._effect.priority, **ACCEPTED}
        if record is not self._waiting[-1]:
            headers[MORE_HEADER] = "1"
        return f"/v1/blob/{record.digest.hex()}", headers

    def _receive(self, connection: Connection) -> None:
        record = self._waiting[0]
        head = connection.read_response(connection.stream.timeouts.stall_seconds)
        if head.status == 200:
            self._received.append((record, read_small(connection, record, head)))
            self._meter.moved(record.size)
        else:
            self.error = connection.read_error(head)
        self._waiting.popleft()
