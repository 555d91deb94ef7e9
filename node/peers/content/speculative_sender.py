"""Sends chunks of files that are still being written (speculative uploads), with one thread per receiver.

Each chunk is sent at most once, within the rate limits, and only while this node sends nothing else. The sender has its
own connections and circuit breakers, so a failure affects no other transfer. `speculative_receiver` has the protocol.

The origin starts and renews the upload at every receiver, but sends chunks only where the file's `chain` says so. The
other receivers get them from their predecessors, which use this sender too.
"""

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol
from urllib.parse import quote

from node.base.host.daemon_calls import start_thread
from node.peers.content.client import Connection, Connections, Job
from node.peers.content.compression import Compressor
from node.peers.content.http1 import MESSAGE_BYTES_MAX, BadHeadError
from node.peers.content.speculative_receiver import (
    FORWARD,
    FORWARDED_PATH,
    GUESS,
    GUESS_PATH,
    KEEP,
    NAME,
    ORIGIN,
    PROBED_CHUNKS,
)
from node.peers.content.stream import StreamBrokenError
from node.peers.content.throttle import SPECULATIVE, Throttle
from node.peers.content.upload_frames import FrameWriter
from protocol.chunks import CHUNK_BYTES
from protocol.links.chain import Chain
from protocol.values import NodeId

REQUEST_CHUNKS = 32  # per request: 640 MB/s at a 50 ms round trip, and little is wasted after a rejection
REQUEST_SECONDS = 2.0  # after this long, no more chunks are added to a request
RENEW_SECONDS = 5.0  # between keepalive requests: well within the receiver's lease and idle timeout
CHECK_SECONDS = 1.0  # between requests to a receiver that another one feeds, to notice soon that it has left the chain
# poll interval for file growth, and pause after a little regular traffic, whose pieces come faster
PAUSE_SECONDS = 0.05
# longer pause after more regular traffic, which may be blocked on a full socket
BUSY_BYTES, BUSY_SECONDS = 64 << 10, 0.25
YIELD_SECONDS_MAX = 10.0  # pause within a chunk; then the chunk is abandoned, before the receiver sees a stall
FRAMING_BYTES = 64  # writes this small end a request and never wait
FAILURES_MAX = 3  # consecutive failures
NAME_CHARS_MAX = 300  # fits into a header line when quoted


class UnfinishedFile(Protocol):
    """A file that grows on this node, or another node's upload that this node forwards."""

    number: int
    name: str
    chain: Chain

    @property
    def settled(self) -> int:
        """The number of leading chunks that may be read."""

    def read(self, index: int, view: memoryview) -> bool:
        """Read a chunk into `view`, and return whether to send it."""


@dataclass(slots=True)
class _Sent:
    """The progress of one speculative upload to one receiver."""

    file: UnfinishedFile
    next_index: int = 0
    chunks: int = 0
    begun: bool = False
    direct: bool = False  # at the last request, no other node fed the receiver, so `next_index` is current
    successor: NodeId = ""  # as the receiver was last told


@dataclass(frozen=True, slots=True)
class _Answer:
    reached: dict[int, int] = field(default_factory=dict)  # the next chunk of each upload that the receiver keeps
    cut: tuple[int, ...] = ()  # the uploads that it failed to forward
    wait: bool = False


class SpeculativeSender:
    """Sends files that are still being written to one peer. Call `want` and `stop` on the event loop.

    With `origin`, the files are uploads of that node, which this node forwards.
    """

    def __init__(self, peer: NodeId, connections: Connections, throttle: Throttle, origin: NodeId = "") -> None:
        self._peer, self._connections, self._throttle, self._origin = peer, connections, throttle, origin
        self._wanted: tuple[UnfinishedFile, ...] = ()
        self._sent: dict[UnfinishedFile, _Sent] = {}  # used only by the sender thread
        self._job = Job()
        self._regular_bytes = throttle.regular_bytes
        self._thread: threading.Thread | None = None

    def want(self, files: tuple[UnfinishedFile, ...]) -> None:
        """Replace the set of files to upload to this receiver."""
        self._wanted = files
        if files and not self.running:
            self._thread = start_thread("guess", self._run)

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
            due = next(filter(self._is_due, live), None)
            if self._yielded() or wait:
                due = None
            period_seconds = RENEW_SECONDS if all(sent.direct for sent in live) else CHECK_SECONDS
            renew = bool(numbers) and (wait or time.monotonic() - listed_seconds > period_seconds)
            if due is None and not renew and set(listed) <= set(numbers) and not any(map(self._is_rerouted, live)):
                time.sleep(PAUSE_SECONDS)
                continue
            try:
                answer = self._request(live, due)
                listed, wait, listed_seconds, failures = list(answer.reached), answer.wait, time.monotonic(), 0
            except StreamBrokenError:
                failures += 1
            if failures >= FAILURES_MAX:
                listed, failures = [], 0
                for sent in live:
                    sent.file.chain.leave(self._peer)
            time.sleep(BUSY_SECONDS if wait or failures else 0)
        self._follow()

    def _follow(self) -> list[_Sent]:
        """Sync the active uploads with the requested files and return them. An ended upload is never restarted."""
        wanted = self._wanted
        for file in self._sent.keys() - wanted:
            file.chain.leave(self._peer)
        self._sent = {
            file: self._sent.get(file) or _Sent(file) for file in wanted if not file.chain.has_left(self._peer)
        }
        return list(self._sent.values())

    def _is_due(self, sent: _Sent) -> bool:
        return not sent.begun or (sent.direct and sent.next_index < sent.file.settled)

    def _is_rerouted(self, sent: _Sent) -> bool:
        """Whether the chain has changed for this receiver since the last request."""
        chain, peer = sent.file.chain, self._peer
        return sent.begun and (sent.direct, sent.successor) != (chain.is_direct(peer), chain.successor(peer))

    def _yielded(self) -> bool:
        """Pause and return True if regular traffic was sent since the last call."""
        before, self._regular_bytes = self._regular_bytes, self._throttle.regular_bytes
        if self._regular_bytes != before:
            time.sleep(BUSY_SECONDS if self._regular_bytes - before >= BUSY_BYTES else PAUSE_SECONDS)
        return self._regular_bytes != before

    def _request(self, live: list[_Sent], due: _Sent | None) -> _Answer:
        """Send one request, and update the uploads and their chains from the response."""
        successors = {sent.file.number: sent.file.chain.successor(self._peer) for sent in live}
        with self._connections.using(self._peer, self._job) as connection:
            path = FORWARDED_PATH if self._origin else GUESS_PATH
            connection.send_request("POST", path, self._headers(successors, due))
            self._send(connection, due)
            answer = _answer(connection)
        for sent in live:
            sent.begun |= sent is due
            if sent.begun:
                self._note(sent, successors[sent.file.number], answer)
        return answer

    def _headers(self, successors: dict[int, NodeId], due: _Sent | None) -> dict[str, str]:
        headers = {"Transfer-Encoding": "chunked", KEEP: ",".join(map(str, successors))}
        if self._origin:
            headers[ORIGIN] = self._origin
        elif any(successors.values()):
            headers[FORWARD] = ",".join(f"{number}={node}" for number, node in successors.items() if node)
        if due is not None:
            headers[GUESS] = str(due.file.number)
        if due is not None and (not due.begun or due.chunks < PROBED_CHUNKS):
            headers[NAME] = quote(due.file.name[:NAME_CHARS_MAX])
        return headers

    def _note(self, sent: _Sent, successor: NodeId, answer: _Answer) -> None:
        chain, number = sent.file.chain, sent.file.number
        if number not in answer.reached:  # rejected, discarded, or completed as an artifact by the receiver
            chain.leave(self._peer)
            return
        chain.join(self._peer)
        if number in answer.cut:
            chain.cut(self._peer, successor)
        sent.next_index = max(sent.next_index, answer.reached[number])
        sent.direct, sent.successor = chain.is_direct(self._peer), successor

    def _send(self, connection: Connection, due: _Sent | None) -> None:
        """Send the body. The request that starts an upload has no chunks, because it may be rejected."""
        compressor = Compressor(connection.stream, self._throttle)
        frames = FrameWriter(connection.stream, self._pace(), compressor)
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
                frames.keep()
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


def _answer(connection: Connection) -> _Answer:
    """Parse the response. A peer that refuses the request keeps no upload."""
    head = connection.read_response(connection.stream.timeouts.answer_seconds)
    try:
        if head.status != 200 or head.length > MESSAGE_BYTES_MAX:
            connection.closes = True  # its body is unread
            return _Answer()
        fields = json.loads(connection.stream.read(head.length))
        reached = dict(zip(map(int, fields["kept"]), map(int, fields["reached"]), strict=True))
        return _Answer(reached, tuple(fields["cut"]), bool(fields["wait"]))
    except (BadHeadError, ValueError, KeyError, TypeError) as error:
        raise StreamBrokenError(f"{connection.peer} sent a malformed response to a speculative upload") from error
