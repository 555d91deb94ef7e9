"""The sending end of guesses: one thread for each receiver, for as long as there is a guess for it.

Each chunk is sent at most once, under the budgets, and only while this node sends nothing else. Whatever goes wrong
ends a guess and nothing more: so it has connections and breakers of its own. See `guess_desk` for what is said.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import quote

from node.bulk.client import Connection, Connections, Job
from node.bulk.http1 import SENTENCE_BYTES_MAX, BadHeadError
from node.bulk.speculative_receiver import GUESS, GUESS_PATH, KEEP, NAME, PROBED_CHUNKS
from node.bulk.stream import StreamBrokenError
from node.bulk.throttle import GUESSING, Throttle
from node.bulk.upload_frames import FrameWriter
from node.ingest.open_files import Unfinished
from protocol.chunks import CHUNK_BYTES
from protocol.values import NodeId

REQUEST_CHUNKS = 32  # between two answers: 640 MB/s at a round trip of 50 ms, and little is sent after a refusal
REQUEST_SECONDS = 2.0  # after which no further chunk is put into a request
RENEW_SECONDS = 5.0  # between requests without chunks: well within the receiver's lease, and its patience
PAUSE_SECONDS = 0.05  # until the file has grown; and after a little of real work, whose pieces follow faster than this
BUSY_BYTES, BUSY_SECONDS = 64 << 10, 0.25  # after more of it: it may be waiting for a full socket
YIELD_SECONDS_MAX = 10.0  # in the middle of a chunk; then that is given up, before the receiver sees a stall
FRAMING_BYTES = 64  # the end of a request waits for nobody
FAILURES_MAX = 3  # in a row
NAME_CHARS_MAX = 300  # quoted, it fits into a header's line


@dataclass(slots=True)
class _Sent:
    """How far one guess is with one receiver."""

    file: Unfinished
    next_index: int = 0
    chunks: int = 0
    begun: bool = False
    over: bool = False  # it was refused, dropped, or has become an artifact there


class Lane:
    """`want` and `stop` are called on the event loop."""

    def __init__(self, peer: NodeId, connections: Connections, throttle: Throttle) -> None:
        self._peer, self._connections, self._throttle = peer, connections, throttle
        self._wanted: tuple[Unfinished, ...] = ()
        self._sent: dict[int, _Sent] = {}  # the thread's own
        self._job = Job()
        self._real_bytes = throttle.real_bytes
        self._thread: threading.Thread | None = None

    def want(self, files: tuple[Unfinished, ...]) -> None:
        """These are to be guessed there, and no others."""
        self._wanted = files
        if files and not self.running:
            self._thread = threading.Thread(target=self._run, name="guess", daemon=True)
            self._thread.start()

    @property
    def running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def stop(self) -> None:
        self._job.cancel("the agent stops")

    def _run(self) -> None:
        said: list[int] = []
        said_seconds, failures, wait = 0.0, 0, False
        while (self._wanted or said) and not self._job.cancelled:
            live = self._follow()
            numbers = [sent.file.number for sent in live]
            due = next((sent for sent in live if not sent.begun or sent.next_index < sent.file.settled), None)
            if self._gave_way() or wait:
                due = None
            renew = bool(numbers) and (wait or time.monotonic() - said_seconds > RENEW_SECONDS)
            if due is None and not renew and set(said) <= set(numbers):
                time.sleep(PAUSE_SECONDS)
                continue
            try:
                said, wait = self._request(live, due)
                said_seconds, failures = time.monotonic(), 0
            except StreamBrokenError:
                failures += 1
            if failures >= FAILURES_MAX:
                said, failures = [], 0
                for sent in live:
                    sent.over = True
            time.sleep(BUSY_SECONDS if wait or failures else 0)

    def _follow(self) -> list[_Sent]:
        """What lives. One that is over, or was not wanted here for a while, never begins again."""
        wanted = {file.number: file for file in self._wanted}
        for number, file in wanted.items():
            if number not in self._sent and file.first_time_to(self._peer):
                self._sent[number] = _Sent(file)
        self._sent = {number: sent for number, sent in self._sent.items() if number in wanted and not sent.over}
        return list(self._sent.values())

    def _gave_way(self) -> bool:
        """Wait a moment if real bytes have left since the last look."""
        before, self._real_bytes = self._real_bytes, self._throttle.real_bytes
        if self._real_bytes != before:
            time.sleep(BUSY_SECONDS if self._real_bytes - before >= BUSY_BYTES else PAUSE_SECONDS)
        return self._real_bytes != before

    def _request(self, live: list[_Sent], due: _Sent | None) -> tuple[list[int], bool]:
        """What the receiver keeps, and whether it asks to wait. Raises StreamBrokenError."""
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
        """No chunk goes with the request that begins a guess: it may be refused."""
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
            if (
                time.monotonic() > until
                or self._throttle.real_bytes != self._real_bytes
                or due.file not in self._wanted
            ):
                return

    def _pace(self) -> Callable[[int], int]:
        allow = self._throttle.pace(self._peer, GUESSING, "low")
        left_seconds = YIELD_SECONDS_MAX

        def pace(wanted_bytes: int) -> int:
            nonlocal left_seconds
            began = time.monotonic()
            while wanted_bytes > FRAMING_BYTES and self._gave_way():
                if time.monotonic() - began > left_seconds or self._job.cancelled:
                    raise StreamBrokenError("real work goes first")
            left_seconds -= time.monotonic() - began
            return allow(wanted_bytes)

        return pace


def _answer(connection: Connection) -> tuple[list[int], bool, bool]:
    """As `Lane._request`, and whether the connection can be kept. Who knows no guesses keeps none."""
    head = connection.read_answer(connection.stream.patience.answer_seconds)
    try:
        if head.status != 200 or head.length > SENTENCE_BYTES_MAX:
            return [], False, False
        answer = json.loads(connection.stream.read(head.length))
        return [int(number) for number in answer["kept"]], bool(answer["wait"]), not head.closes
    except (BadHeadError, ValueError, KeyError, TypeError) as error:
        raise StreamBrokenError(f"{connection.peer} answered a guess in a way that is not understood") from error
