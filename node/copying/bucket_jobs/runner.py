"""One worker's pass over the file listing: copies its assigned files that are not yet at the destination.

If nodes share a large file, the first part's owner starts the multipart copy. That node completes an upload, and any
node a download. At the end that owner copies any missing parts, so the file completes or fails even if the others died.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress

from node.base.host.daemon_calls import start_thread
from node.base.host.unix_time import unix_ms
from node.copying.bucket_jobs.directions import Direction
from node.copying.bucket_jobs.file_copy import FileCopy
from node.copying.bucket_jobs.jobs import (
    FAILURES_MAX,
    Chunk,
    Failure,
    State,
    TransferError,
    TransferJob,
    failure_summary,
)
from node.copying.bucket_jobs.partition import Entry, Partition
from node.copying.mirror.endpoint.channel import ChannelBrokenError, EndpointError, reason
from node.objectstore.uploads import WHOLE_BYTES_MAX, ranges
from node.objectstore.values import (
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    BucketUnusableError,
    ObjectMissingError,
    RequestAbortedError,
    UploadDiscardedError,
)

NodeCheck = Callable[[str], bool]
Assignment = tuple[Entry, list[str]]  # a file, and the node that copies each of its parts
FILES_AT_ONCE, FILES_PER_STREAM = 32, 4  # small files are bound by latency, not bandwidth
SILENCES_MAX, DENIALS_MAX = 3, 200  # consecutive errors after which the whole pass is aborted
KEPT_MAX = 10  # kept files that are reported by name
COUNT_SECONDS = 2.0  # a longer pass gets a total, at the cost of a second listing
POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.05, 2.0  # polling for another node to begin an object
WATCH_SECONDS = 0.2
TRANSFER_ERRORS = (BucketError, TransferError, EndpointError, ChannelBrokenError, OSError)


def files_at_once(order: TransferJob) -> int:
    return order.streams * FILES_PER_STREAM or FILES_AT_ONCE


class TransferPass:
    """Copies this node's files, with progress in `state`. `may_begin(node)`: may it still start a shared file?"""

    def __init__(
        self, direction: Direction, partition: Partition, node: str, state: State, may_begin: NodeCheck = bool
    ) -> None:
        self._direction, self._partition = direction, partition
        self._node, self._state, self._may_begin = node, state, may_begin
        self._control = direction.bucket.control
        self._lane = self._control.pool.downloads if direction.order.down else self._control.pool.uploads
        self.interrupted = threading.Event()  # finishes the requests in flight and starts no more
        self._lock = threading.Condition()
        self._large_files = 0  # those that are being copied in parts
        self._in_flight_bytes = self._silences = self._denials = self._successes = 0
        self._fatal: BaseException | None = None
        self._open: dict[str, Entry] = {}  # shared files that this node began: at most one per 64 MiB
        self._failures: list[Failure] = []
        self._retries, self._earlier_bytes = self._control.retries, self._wire_bytes()
        state.done_bytes = state.failed = 0
        state.chunks = [*(() if direction.order.dry else state.chunks), Chunk(unix_ms(), unix_ms())]

    def send(self) -> None:
        """Copy the files and parts assigned to this node. Raises any error that stops the copying of all files."""
        if not self._state.counted and self._node == min(self._state.team, default=self._node):
            start_thread("count", self._count)
        self._perform(self._jobs())

    def sweep(self) -> None:
        """Copy the files assigned to other nodes too, because their listings may lack files that this node sees."""
        others = (entry for entry in self._direction.paired() if self._node not in self._partition.owners(entry))
        self._perform((entry, [self._node]) for entry in others)

    def close(self) -> list[Failure]:
        self._perform(((entry, [self._node]) for entry in list(self._open.values())), closes=True)
        self._direction.settle()
        return self.failures()

    def failures(self) -> list[Failure]:
        unnamed = self._state.failed - len(self._failures)
        return sorted(self._failures) + [failure_summary(unnamed, self._node)] * (unnamed > 0)

    def end(self) -> None:
        self.interrupted.set()

    def _jobs(self) -> Iterator[Assignment]:
        state, files, size_bytes, holders = self._state, 0, 0, None
        for entry in self._direction.paired():
            if self.interrupted.is_set():
                return
            files, size_bytes = files + 1, size_bytes + entry.size
            if entry.digest:
                holders = set(entry.holders) if holders is None else holders.intersection(entry.holders)
            if self._node in (owners := self._partition.owners(entry)):
                yield entry, owners
        with self._lock:
            state.files, state.size_bytes, state.counted = files, size_bytes, True
        state.listing, state.holders = self._partition.listing, None if holders is None else sorted(holders)

    def _count(self) -> None:
        state, files, size_bytes = self._state, 0, 0
        if self.interrupted.wait(COUNT_SECONDS):
            return
        with suppress(*TRANSFER_ERRORS):  # the pass itself reports these errors
            for entry in self._direction.entries():
                if state.counted or self.interrupted.is_set():
                    return
                files, size_bytes = files + 1, size_bytes + entry.size
            with self._lock:
                if not state.counted:
                    state.files, state.size_bytes, state.counted = files, size_bytes, True

    def _perform(self, jobs: Iterator[Assignment], closes: bool = False) -> None:
        """Run the copies in threads, in listing order, so that nodes cannot deadlock waiting on shared files."""
        taking = threading.Lock()

        def work() -> None:
            try:
                while not self.interrupted.is_set():
                    with taking:
                        if (job := next(jobs, None)) is None:
                            return
                        entry, owners = job
                        if is_large := entry.size > WHOLE_BYTES_MAX:
                            self._begin_large_file()
                    try:
                        self._move(entry, owners, closes)
                    finally:
                        if is_large:
                            self._end_large_file()
            except BaseException as error:
                self._abort(error)

        threads = [start_thread("file", work) for _ in range(files_at_once(self._direction.order))]
        for thread in threads:
            while thread.is_alive():
                thread.join(WATCH_SECONDS)
                self._watch()
        self._watch()
        if self._fatal is not None:
            raise self._fatal

    def _begin_large_file(self) -> None:
        """Wait until each large file can have a request. More at once would only delay the end of each."""
        with self._lock:
            while self._large_files >= self._lane.limit:
                self._lock.wait(WATCH_SECONDS)  # the limit may grow meanwhile
            self._large_files += 1

    def _end_large_file(self) -> None:
        with self._lock:
            self._large_files -= 1
            self._lock.notify()

    def _move(self, entry: Entry, owners: list[str], closes: bool) -> None:
        first = owners[0] == self._node
        sizes = {number: size for number, (_, size) in enumerate(ranges(entry.size), 1)}
        ours = {number: size for number, size in sizes.items() if owners[(number - 1) % len(owners)] == self._node}
        left = {} if closes else dict(ours)  # parts not yet counted as progress
        if first and len(ours) < len(sizes) and not self._direction.order.dry:
            self._open[entry.name] = entry._replace(listed=False)
        try:
            if entry.problem:
                raise TransferError(entry.problem)
            if (move := self._direction.open(entry)) is None:
                self._note(size_bytes=sum(ours.values()), files=first)
            else:
                with closing(move):
                    self._copy(entry, move, owners, left, closes)
            self._silences, self._denials, self._successes = 0, 0, self._successes + 1
        except TRANSFER_ERRORS as problem:
            # For a shared file, the first owner retries the rest in `close` and reports the failure then.
            self._fail(entry, problem, listed=closes or (first and entry.name not in self._open))
        self._note(done_bytes=0 if self.interrupted.is_set() else sum(left.values()))

    def _copy(self, entry: Entry, move: FileCopy, owners: list[str], left: dict[int, int], closes: bool) -> None:
        first, shared = owners[0] == self._node, len(set(owners)) > 1
        if shared and move.size != entry.size:
            raise TransferError(f"{entry.name} was not copied: its size has changed since it was listed")
        if move.is_there():
            self._open.pop(entry.name, None)
            self._note(files=closes, replaced=closes and entry.info is not None and not self._direction.order.down)
            return
        if self._direction.order.dry:
            self._note(size_bytes=sum(left.values()))
        elif move.size <= WHOLE_BYTES_MAX:
            with self._in_flight(move.size):
                move.whole()
            self._note(size_bytes=move.size)
        elif not self._in_parts(move, owners if shared else [self._node], left):
            return
        self._open.pop(entry.name, None)
        self._note(files=first, replaced=first and move.replaces, kept=move.kept)

    def _in_parts(self, move: FileCopy, owners: list[str], left: dict[int, int]) -> bool:
        """Copy this node's parts. Return whether the file is now complete."""
        try:
            return self._share_of(move, owners, left)
        except UploadDiscardedError:
            return self._share_of(move, [self._node], left)

    def _share_of(self, move: FileCopy, owners: list[str], left: dict[int, int]) -> bool:
        if not self._join(move, owners[0]):
            return move.has_ended()
        sizes = move.ranges

        def send(number: int) -> None:
            with self._in_flight(size := sizes[number - 1][1]):
                if not self.interrupted.is_set():
                    move.send(number)
                    self._note(size_bytes=size, done_bytes=left.pop(number, 0))

        try:
            ours = [number for number in move.missing_parts() if owners[(number - 1) % len(owners)] == self._node]
            self._note(done_bytes=sum(left.pop(number) for number in left.keys() - {*ours, len(sizes)}))
            self._lane.run(send, ours)
            if move.one_completes and owners[0] != self._node:
                return False
            if move.missing_parts():
                move.refresh_parts()
            if move.missing_parts():
                return False
            with self._in_flight(final_bytes := move.final_bytes()):
                move.finish()
            self._note(size_bytes=final_bytes)
        except ObjectMissingError:  # another node has completed or aborted it
            if not move.is_there():
                raise
        return True

    def _join(self, move: FileCopy, first: str) -> bool:
        """Wait for node `first` to start the multipart copy, or start it. Return False if done or abandoned."""
        pause_seconds = POLL_SECONDS_MIN
        while True:
            expected = self._may_begin(first)
            if move.find():
                return True
            if move.has_ended():
                return False
            if first == self._node:
                move.begin()
                return True
            if not expected or self.interrupted.wait(pause_seconds):
                return False
            pause_seconds = min(POLL_SECONDS_MAX, pause_seconds * 1.5)

    @contextmanager
    def _in_flight(self, size: int) -> Iterator[None]:
        """Count the size of an unfinished request, which bounds the progress that it can show."""
        with self._lock:
            self._in_flight_bytes += size
        try:
            yield
        finally:
            with self._lock:
                self._in_flight_bytes -= size

    def _watch(self) -> None:
        """Update the progress during requests, because a part can take minutes on a slow link."""
        self._note()
        unfinished = self._wire_bytes() - self._earlier_bytes - self._state.chunks[-1].size_bytes
        self._state.flying_bytes = max(0, min(unfinished, self._in_flight_bytes))
        self._state.trouble = self._control.trouble

    def _wire_bytes(self) -> int:
        return self._control.sent_bytes + self._control.received_bytes

    def _note(
        self, size_bytes: int = 0, files: int = 0, replaced: int = 0, done_bytes: int = 0, kept: str = ""
    ) -> None:
        state = self._state
        with self._lock:
            was, retries = state.chunks[-1], self._control.retries - self._retries
            totals = was.size_bytes + size_bytes, was.files + files, retries, was.replaced + replaced
            state.chunks[-1] = Chunk(was.start_ms, unix_ms(), *totals)
            state.done_bytes += done_bytes
            if kept and len(state.kept) < KEPT_MAX:
                state.kept.append(kept)

    def _fail(self, entry: Entry, problem: Exception, listed: bool) -> None:
        with self._lock:
            self._silences += isinstance(problem, BucketUnavailableError)
            self._denials += isinstance(problem, BucketDeniedError) and not self._successes
            hopeless = self._silences >= SILENCES_MAX or self._denials >= DENIALS_MAX
            if hopeless or isinstance(problem, BucketUnusableError | RequestAbortedError | ChannelBrokenError):
                self._abort(problem)
            elif listed:
                self._state.failed += 1
                if len(self._failures) < FAILURES_MAX:
                    message = f"{entry.name}: {reason(problem)}" if isinstance(problem, OSError) else str(problem)
                    self._failures.append(Failure(entry.name, message, self._node))

    def _abort(self, problem: BaseException) -> None:
        with self._lock:
            self._fatal = self._fatal or problem
        self.interrupted.set()
        self._control.abort()
