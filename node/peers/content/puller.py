"""Runs multi-source downloads in a thread pool. A pull copies one range of chunks from one peer to a staging file.

The staging file stays open from a download's first pull until its disk reservation is released. Other downloaders can
be served from it meanwhile, and no piece needs an fsync. Each pull reports `Pulled` once, unless it is cancelled.
"""

import threading
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace

from node.base.host.daemon_calls import start_thread
from node.peers.content.client import Connection, Connections, Job, UnreachableError
from node.peers.content.inbox import payload_bytes
from node.peers.content.progress import DISK, LOGGED_BYTES_MIN, Meter, Progress
from node.peers.content.range_reader import (
    RUN_CHUNKS,
    SOURCE_ERRORS,
    BadDataError,
    RunReader,
    SourceFailedError,
    get_leaves,
    report_failure,
)
from node.peers.content.receiver import WrongBytesHook
from node.peers.content.store import BulkBlobStore
from node.peers.content.stream import StreamBrokenError, sentence_of
from node.peers.content.workers import Workers
from protocol.chunks import overlap
from protocol.effects import Pull, Report
from protocol.events import Pulled
from protocol.values import ChunkRange, NodeId, Record
from storage.blobstore.partials import Partial
from storage.errors import StoreError

THREADS = 24  # two swarms (ASKS_MAX in protocol/transfers/swarm.py) or a widened one; each thread holds 1 MiB
HEADING_SECONDS = 5.0  # wait for another source to deliver the listing; without it, moved files are downloaded again


@dataclass(slots=True, eq=False)
class _Target:
    record: Record
    meter: Meter
    spare: bool  # a replica that no local program is waiting for
    # guards the one-time work after the chunk list arrives
    lock: threading.Lock = field(default_factory=threading.Lock)
    # held while downloading the chunks that are needed first
    heading: threading.Lock = field(default_factory=threading.Lock)
    partial: Partial | None = None
    listed: bool = False  # the chunk list is known, and locally available chunks were copied
    readers: list[RunReader] = field(default_factory=list)  # idle readers
    users: int = 0  # pulls in progress
    sources: set[str] = field(default_factory=set)  # every source used so far
    ended: bool = False


@dataclass(slots=True, eq=False)
class _Task:
    effect: Pull
    target: _Target
    job: Job = field(default_factory=Job)


OnEnded = Callable[[Record, int, tuple[NodeId, ...], bool], None]


class Puller:
    """Downloads chunk ranges from peers in a thread pool. Call `end` to close a download's files."""

    def __init__(
        self,
        blobstore: BulkBlobStore,
        connections: Connections,
        on_pulled: Callable[[Pulled], None],
        on_wrong_bytes: WrongBytesHook,
        on_report: Callable[[Report], None],
        on_ended: OnEnded,
        is_spare: Callable[[Record], bool],
    ) -> None:
        self._blobstore = blobstore
        self._connections = connections
        self._on_pulled = on_pulled
        self._on_wrong_bytes = on_wrong_bytes
        self._on_report = on_report
        self.on_ended = on_ended
        self.is_spare = is_spare
        self._lock = threading.Lock()
        self._targets: dict[int, _Target] = {}
        self._tasks: dict[int, _Task] = {}
        self._workers = Workers("bulk-pull", THREADS, self._perform)  # the core requests a dozen per fetch
        self._stopping = False

    def pull(self, effect: Pull) -> None:
        """Start downloading one range of chunks from one peer, and return at once."""
        with self._lock:
            if self._stopping:
                return
            if effect.transfer not in self._targets:
                meter = Meter(effect.transfer, effect.source, "fetch", effect.record.size)
                self._targets[effect.transfer] = _Target(effect.record, meter, self.is_spare(effect.record))
            target = self._targets[effect.transfer]
            target.users += 1
            target.sources.add(effect.source)
            task = self._tasks[effect.number] = _Task(effect, target)
            self._workers.add(task)

    def cut(self, number: int) -> None:
        """Cancel the download of one chunk range. Its result is not reported."""
        with self._lock:
            task = self._tasks.pop(number, None)
        if task is not None:
            task.job.cancel("the requested chunks are no longer needed")

    def end(self, transfer: int) -> None:
        """End a download: cancel its chunk requests, and close its files as soon as no thread uses them."""
        with self._lock:
            target = self._targets.pop(transfer, None)
            if target is None:
                return
            target.ended = True
            tasks = [task for task in self._tasks.values() if task.target is target]
        for task in tasks:
            self.cut(task.effect.number)
        self._report_end(target)
        if target.partial is not None:
            # The event loop calls this. Closing blocks on a stalled mount, and while a large archive is freed.
            start_thread("discard", self._close_unused, target)

    def _report_end(self, target: _Target) -> None:
        """Pass a download's result to the `on_ended` callback, and log it if it was large and is complete."""
        progress = target.meter.read()
        whole = progress.bytes_done >= progress.bytes_total
        sources = tuple(sorted(target.sources))
        self.on_ended(target.record, progress.transfer, sources, whole)
        if progress.bytes_done == progress.bytes_total >= LOGGED_BYTES_MIN:
            result = replace(progress, peer=", ".join(sources))
            self._on_report(Report("info", "transferred", result.message(target.record.name)))

    def snapshot(self) -> tuple[Progress, ...]:
        """Return the progress of each fetch, with its current sources."""
        with self._lock:
            targets = list(self._targets.values())
            for target in targets:
                sources = {task.effect.source for task in self._tasks.values() if task.target is target}
                target.meter.peer = ", ".join(sorted(sources))
        return tuple(target.meter.read() for target in targets)

    def stop(self, deadline_seconds: float) -> bool:
        """Cancel all downloads and wait for the threads. Return whether all ended in time."""
        with self._lock:
            self._stopping = True
        self._workers.close()
        for transfer in list(self._targets):
            self.end(transfer)
        return self._workers.wait(deadline_seconds)

    def _perform(self, task: _Task) -> None:
        """Download one chunk range and report the result, even after an unexpected exception."""
        effect = task.effect
        answer = Pulled(effect.number, "the chunk download failed unexpectedly")
        try:
            answer = self._pull(task)
        except (StoreError, OSError) as error:
            answer = Pulled(effect.number, sentence_of(error))
        except Exception as error:  # a bug fails one pull and is logged; the agent continues
            self._on_report(Report("error", "transfer_fault", f"chunk download {effect.number} crashed: {error!r}"))
        finally:
            task.target.meter.leave()
            with self._lock:
                wanted = self._tasks.pop(effect.number, None) is not None
                task.target.users -= 1
            self._close_unused(task.target)
            if wanted:
                self._on_pulled(answer)

    def _close_unused(self, target: _Target) -> None:
        with self._lock:
            partial = target.partial
            if partial is None or target.users or not target.ended:
                return
            target.partial = None
        for reader in target.readers:
            reader.close()
        with suppress(StoreError, OSError):
            partial.close()

    def _pull(self, task: _Task) -> Pulled:
        """Download one chunk range over a pooled connection. Raises local disk errors."""
        source, number = task.effect.source, task.effect.number

        def ask(connection: Connection) -> Pulled:
            try:
                missing = self._run(task, connection)
            except BadDataError:
                raise
            except SourceFailedError as refusal:  # the source may have the chunks soon, so its connection stays open
                return Pulled(number, sentence_of(refusal))
            return Pulled(number, missing=missing, round_trip_ms=self._connections.round_trips.ms_to(source))

        try:
            return self._connections.request(self._connections.take(source, task.job), task.job, ask)
        except SOURCE_ERRORS as error:
            lied = False
            if not (task.job.cancelled and isinstance(error, StreamBrokenError)):
                lied = report_failure(self._connections, self._on_wrong_bytes, source, task.effect.record, error)
            return Pulled(number, sentence_of(error), lied=lied, unreached=isinstance(error, UnreachableError))

    def _run(self, task: _Task, connection: Connection) -> tuple[ChunkRange, ...] | None:
        """Download the chunk hashes if necessary, then the missing chunks of the task's range.

        The first task of a download also copies locally available chunks, and returns the ranges still missing.
        """
        target, run = task.target, task.effect.run
        partial, missing = self._partial(target), None
        if not target.listed and not partial.leaves_known:
            # Outside the lock, so that a silent source does not block the others.
            partial.set_leaves(get_leaves(target.record, connection))
        self._bring_first(target, partial, connection)
        reader = self._reader(target, partial)
        try:
            with target.lock:
                if not target.listed:
                    missing = self._list(target, partial)
            for part in partial.lacking(run):
                reader.get(connection, part)
        finally:
            target.readers.append(reader)
        return _without(missing, run) if missing is not None else None

    def _bring_first(self, target: _Target, partial: Partial, connection: Connection) -> None:
        """Download the chunks that are needed first, such as a directory listing, unless another thread does.

        Its readers are not pooled: later readers need the listing to find the older version to diff against.
        """
        if target.heading.acquire(timeout=0 if target.listed else HEADING_SECONDS):
            try:
                while first := partial.ask_first():
                    with closing(self._reader(target, partial)) as reader:
                        reader.get(connection, ChunkRange(first[0].first, min(first[0].count, RUN_CHUNKS)))
            finally:
                target.heading.release()

    def _partial(self, target: _Target) -> Partial:
        with target.lock:
            if target.partial is None:
                target.partial = self._blobstore.partial(target.record)
                self._blobstore.unpack(target.partial)
                if target.spare:
                    target.partial.spare_cache()
                target.meter.start()
            return target.partial

    def _list(self, target: _Target, partial: Partial) -> tuple[ChunkRange, ...]:
        target.meter.enter(DISK)
        partial.fill()
        target.listed = True
        missing = partial.missing()
        target.meter.bytes_done = target.record.size - payload_bytes(target.record.size, missing)
        return missing or (ChunkRange(0, 0),)

    def _reader(self, target: _Target, partial: Partial) -> RunReader:
        with suppress(IndexError):
            return target.readers.pop()
        return RunReader(target.record, partial, self._blobstore, target.meter, Job(), self._connections.speeds)


def _without(missing: tuple[ChunkRange, ...], run: ChunkRange) -> tuple[ChunkRange, ...]:
    end, last = run.first + run.count, max(stripe.first + stripe.count for stripe in missing)
    return overlap(missing, [ChunkRange(0, run.first), ChunkRange(end, max(0, last - end))]) or (ChunkRange(0, 0),)
