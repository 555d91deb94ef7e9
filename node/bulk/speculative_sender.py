"""Sends chunks of files that are still being written (speculative uploads), with one thread per receiver.

Each chunk is sent at most once, within the rate limits, and only while this node sends nothing else. The sender has its
own connections and circuit breakers, so a failure affects no other transfer. `speculative_receiver` has the protocol.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import quote

from node.bulk.client import Connection, Connections, Job
from node.bulk.http1 import MESSAGE_BYTES_MAX, BadHeadError
from node.bulk.speculative_receiver import GUESS, GUESS_PATH, KEEP, NAME, PROBED_CHUNKS
from node.bulk.stream import StreamBrokenError
from node.bulk.throttle import SPECULATIVE, Throttle
from node.bulk.upload_frames import FrameWriter
from node.ingest.open_files import GrowingFile
from protocol.chunks import CHUNK_BYTES
from protocol.values import NodeId

REQUEST_CHUNKS = 32  # per request: 640 MB/s at a 50 ms round trip, and little is wasted after a rejection
REQUEST_SECONDS = 2.0  # after this long, no more chunks are added to a request
RENEW_SECONDS = 5.0  # between keepalive requests: well within the receiver's lease and idle timeout
# poll interval for file growth, and pause after a little regular traffic, whose pieces come faster
PAUSE_SECONDS = 0.05
# longer pause after more regular traffic, which may be blocked on a full socket
BUSY_BYTES, BUSY_SECONDS = 64 << 10, 0.25
YIELD_SECONDS_MAX = 10.0  # pause within a chunk; then the chunk is abandoned, before the receiver sees a stall
FRAMING_BYTES = 64  # writes this small end a request and never wait
FAILURES_MAX = 3  # consecutive failures
NAME_CHARS_MAX = 300  # fits into a header line when quoted


@dataclass(slots=True)
class _Sent:
    """The progress of one speculative upload to one receiver."""

    file: GrowingFile
    next_index: int = 0
    chunks: int = 0
    begun: bool = False
    over: bool = False  # rejected, discarded, or completed as an artifact by the receiver


class SpeculativeSender:
    """Sends files that are still being written to one peer. Call `want` and `stop` on the event loop."""

    def __init__(self, peer: NodeId, connections: Connections, throttle: Throttle) -> None:
        self._peer, self._connections, self._throttle = peer, connections, throttle
        self._wanted: tuple[GrowingFile, ...] = ()
        self._sent: dict[int, _Sent] = {}  # used only by the sender thread
        self._job = Job()
        self._regular_bytes = throttle.regular_bytes
        self._thread: threading.Thread | None = None

    def want(self, files: tuple[GrowingFile, ...]) -> None:
        """Replace the set of files to upload to this receiver."""
        self._wanted = files
        if files and not self.running:
            self._thread = threading.Thread(target=self._run, name="guess", daemon=True)
            self._thread.start()

    @property
    def running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def stop(self) -> None:
        self._job.cancel("the agent is stopping")

    def _run(self) -> None:
        listed: list[int] = []
        listed_seconds, failures, wait = 0.0, 0, False
        while (self._wanted or listed) and not self._job.cancelled:
            live = self._follow()
            numbers = [sent.file.number for sent in live]
            due = next((sent for sent in live if not sent.begun or sent.next_index < sent.file.settled), None)
            if self._yielded() or wait:
                due = None
            renew = bool(numbers) and (wait or time.monotonic() - listed_seconds > RENEW_SECONDS)
            if due is None and not renew and set(listed) <= set(numbers):
                time.sleep(PAUSE_SECONDS)
                continue
            try:
                listed, wait = self._request(live, due)
                listed_seconds, failures = time.monotonic(), 0
            except StreamBrokenError:
                failures += 1
            if failures >= FAILURES_MAX:
                listed, failures = [], 0
                for sent in live:
                    sent.over = True
            time.sleep(BUSY_SECONDS if wait or failures else 0)

    def _follow(self) -> list[_Sent]:
        """Sync the active uploads with the requested files and return them. An ended upload is never restarted."""
        wanted = {file.number: file for file in self._wanted}
        for number, file in wanted.items():
            if number not in self._sent and file.first_time_to(self._peer):
                self._sent[number] = _Sent(file)
        self._sent = {number: sent for number, sent in self._sent.items() if number in wanted and not sent.over}
        return list(self._sent.values())

    def _yielded(self) -> bool:
        """Pause and return True if regular traffic was sent since the last call."""
        before, self._regular_bytes = self._regular_bytes, self._throttle.regular_bytes
        if self._regular_bytes != before:
            time.sleep(BUSY_SECONDS if self._regular_bytes - before >= BUSY_BYTES else PAUSE_SECONDS)
        return self._regular_bytes != before

    def _request(self, live: list[_Sent], due: _Sent | None) -> tuple[list[int], bool]:
        """Send one request. Return the uploads that the receiver keeps, and whether it asks this node to pause."""
        headers = {"Transfer-Encoding": "chunked", KEEP: ",".join(str(sent.file.number) for sent in live)}
        if due is not None:
            headers[GUESS] = str(due.file.number)
        if due is not None and (not due.begun or due.chunks < PROBED_CHUNKS):
            headers[NAME] = quote(due.file.name[:NAME_CHARS_MAX])
        connection, keep = self._connections.take(self._peer, self._job), False
        try:
            connection.send_request("POST", GUESS_PATH, headers)
            self._send(connection, due)
            kept, wait, keep = _answer(connection)
        finally:
            (self._connections.give_back if keep else self._connections.drop)(connection, self._job)
        if due is not None:
            due.begun = True
        for sent in live:
            sent.over |= sent.begun and sent.file.number not in kept
        return kept, wait

    def _send(self, connection: Connection, due: _Sent | None) -> None:
        """Send the body. The request that starts an upload has no chunks, because it may be rejected."""
        frames = FrameWriter(connection.stream, self._pace())
        try:
            if due is not None and due.begun:
                self._send_chunks(frames, due)
            frames.end()
        finally:
            frames.free()

    def _send_chunks(self, frames: FrameWriter, due: _Sent) -> None:
        until, count = time.monotonic() + REQUEST_SECONDS, REQUEST_CHUNKS if due.chunks else PROBED_CHUNKS
        for index in range(due.next_index, min(due.next_index + count, due.file.settled)):
            due.next_index = index + 1
            if due.file.read(index, frames.chunk(index, CHUNK_BYTES)):
                due.chunks += 1
                frames.keep(CHUNK_BYTES)
            else:
                frames.drop_chunk()
            busy = self._throttle.regular_bytes != self._regular_bytes
            if busy or time.monotonic() > until or due.file not in self._wanted:
                return

    def _pace(self) -> Callable[[int], int]:
        allow = self._throttle.pace(self._peer, SPECULATIVE, "low")
        left_seconds = YIELD_SECONDS_MAX

        def pace(wanted_bytes: int) -> int:
            nonlocal left_seconds
            began = time.monotonic()
            while wanted_bytes > FRAMING_BYTES and self._yielded():
                if time.monotonic() - began > left_seconds or self._job.cancelled:
                    raise StreamBrokenError("the speculative upload was abandoned: regular transfers have priority")
            left_seconds -= time.monotonic() - began
            return allow(wanted_bytes)

        return pace


def _answer(connection: Connection) -> tuple[list[int], bool, bool]:
    """Parse the response: (upload numbers kept, whether to pause, connection reusable). Old peers keep none."""
    head = connection.read_response(connection.stream.timeouts.answer_seconds)
    try:
        if head.status != 200 or head.length > MESSAGE_BYTES_MAX:
            return [], False, False
        answer = json.loads(connection.stream.read(head.length))
        return [int(number) for number in answer["kept"]], bool(answer["wait"]), not head.closes
    except (BadHeadError, ValueError, KeyError, TypeError) as error:
        raise StreamBrokenError(f"{connection.peer} sent a malformed response to a speculative upload") from error
