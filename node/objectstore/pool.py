"""Runs the large requests of one bucket, for all files together, as many at once as its link rewards.

A file hands its parts to a `Lane`, and waits: `pool.uploads.run(send_part, numbers)`. The files take turns, so each
delays another by one request at most. Each request holds one buffer of 1 MiB, whatever its size. Small requests,
such as those for leases and listings, never enter the pool.

Each direction has its own limit, because many links are much faster in one of them.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from node.base.host.daemon_calls import start_thread
from protocol.links.concurrency import Concurrency
from storage.thread_priority import yield_to_programs

SMALL_BYTES_MAX = 1 << 20  # such a request is bound by latency, and runs in its caller's thread
SPARE_REQUESTS, SPARE_BYTES_MAX = 2, 16 << 20  # beyond the limit, so that a pack or a segment waits for no large part
SAMPLE_SECONDS = 0.15
SAMPLE_BYTES_PER_REQUEST = 256 << 10  # a shorter sample would mostly show the sockets' buffers
RATE_SECONDS = 2.0  # `bytes_per_second` is the mean of about this period


@dataclass(slots=True, eq=False)
class _Batch:
    """The requests of one call of `run`."""

    waiting: deque[Callable[[], object]]
    running: int = 0
    error: BaseException | None = None
    ended: threading.Event = field(default_factory=threading.Event)


@dataclass(slots=True)
class _Sample:
    began: float
    size_bytes: int = 0
    is_full: bool = True  # the lane has been at its limit throughout


class Lane:
    """The requests of one direction. Thread-safe. It has threads only while it has requests."""

    def __init__(self, streams: int) -> None:
        self._concurrency = Concurrency(streams, streams) if streams else Concurrency()
        self._spare = threading.Semaphore(0 if streams else SPARE_REQUESTS)
        self._lock = threading.Lock()
        self._turns: deque[_Batch] = deque()  # those with waiting requests
        self._threads = 0
        self._sample = _Sample(0.0)
        self._measured_seconds = 0.0
        self.bytes_per_second = 0.0  # the total rate when the lane was last busy, or 0 if it is unknown

    @property
    def limit(self) -> int:
        return self._concurrency.limit

    def run[Item](self, request: Callable[[Item], object], items: Iterable[Item]) -> None:
        """Call `request` for each item, starting them in order. It must not use the lane itself.

        After an error, no further request starts. The first error is raised when the running ones have ended.
        """
        batch = _Batch(deque(partial(request, item) for item in items))
        if not batch.waiting:
            return
        try:
            with self._lock:
                if not self._threads:
                    self._sample = _Sample(time.monotonic())
                self._turns.append(batch)
                self._start_threads()
            batch.ended.wait()
        except BaseException as error:  # Ctrl-C, or no thread could start
            with self._lock:
                self._cancel(batch, error)
            raise
        if batch.error is not None:
            raise batch.error

    def call[Result](self, request: Callable[[], Result], size_bytes: int) -> Result:
        """Return the result of one request. Only a large one waits for its turn."""
        if size_bytes <= SMALL_BYTES_MAX:
            return request()
        if self._threads >= self.limit and size_bytes <= SPARE_BYTES_MAX and self._spare.acquire(blocking=False):
            try:
                return request()
            finally:
                self._spare.release()
        results: list[Result] = []
        self.run(lambda _: results.append(request()), [None])
        return results[0]

    def count(self, size_bytes: int) -> None:
        """Note bytes that have been transferred, and adapt the limit at the end of a sample."""
        with self._lock:
            sample, now = self._sample, time.monotonic()
            sample.size_bytes += size_bytes
            seconds = now - sample.began
            is_long_enough = seconds >= SAMPLE_SECONDS and sample.size_bytes >= self._threads * SAMPLE_BYTES_PER_REQUEST
            if not (self._threads and is_long_enough):
                return
            self._note_rate(sample.size_bytes, seconds)
            if sample.is_full and self._turns:
                self._concurrency.observe(sample.size_bytes / seconds, now)
                self._start_threads()
            else:
                self._concurrency.observe_few(sample.size_bytes / seconds, self._threads, now)
            self._sample = _Sample(now, is_full=self._threads >= self.limit)

    def throttled(self) -> None:
        with self._lock:
            if self._threads:
                self._concurrency.throttled(time.monotonic())

    def _note_rate(self, size_bytes: int, seconds: float) -> None:
        earlier_seconds = min(self._measured_seconds, RATE_SECONDS)
        self._measured_seconds = earlier_seconds + seconds
        self.bytes_per_second = (self.bytes_per_second * earlier_seconds + size_bytes) / self._measured_seconds

    def _start_threads(self) -> None:
        """Start a thread for each waiting request that the limit allows. Raises RuntimeError if none can run."""
        waiting = sum(len(batch.waiting) for batch in self._turns)
        for _ in range(min(waiting, self.limit - self._threads)):
            try:
                start_thread("bucket", self._work)
            except RuntimeError:  # the host's limit of threads
                if not self._threads:
                    raise
                return
            self._threads += 1

    def _work(self) -> None:
        yield_to_programs()
        while taken := self._take():
            batch, request = taken
            try:
                request()
            except BaseException as error:  # `run` raises it
                with self._lock:
                    self._cancel(batch, error)
            with self._lock:
                batch.running -= 1
                if not (batch.running or batch.waiting):
                    batch.ended.set()

    def _take(self) -> tuple[_Batch, Callable[[], object]] | None:
        """Return the next request, or None if the calling thread must end."""
        with self._lock:
            if not self._turns or self._threads > self.limit:
                self._threads -= 1
                self._sample.is_full &= self._threads >= self.limit
                return None
            batch = self._turns.popleft()
            request = batch.waiting.popleft()
            batch.running += 1
            if batch.waiting:
                self._turns.append(batch)
            return batch, request

    def _cancel(self, batch: _Batch, error: BaseException) -> None:
        batch.error = batch.error or error
        if batch.waiting:
            batch.waiting.clear()
            self._turns.remove(batch)


class RequestPool:
    """The lanes of one bucket. `streams` is a user's fixed number of requests in each, or 0 for an adaptive one."""

    def __init__(self, streams: int = 0) -> None:
        self.uploads = Lane(streams)
        self.downloads = Lane(streams)

    def throttled(self) -> None:
        """Run fewer requests, because the store has asked for that."""
        self.uploads.throttled()
        self.downloads.throttled()
