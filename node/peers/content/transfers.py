"""Runs uploads and whole-artifact downloads in a thread pool.

Each transfer reports its result exactly once, even after cancellation or shutdown: an upload with `Uploaded`, and a
download with `Arrived`, whose peer is this node.
"""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from node.peers.content.batch_fetcher import BatchFetcher
from node.peers.content.client import Connection, Connections, HandshakeError, Job, UnreachableError
from node.peers.content.compression import Compressor
from node.peers.content.holder_reads import ChunkLists, HolderReads
from node.peers.content.inbox import asked_bytes
from node.peers.content.parallel_upload import EXTRA_MAX, SharedChunks
from node.peers.content.progress import LOGGED_BYTES_MIN, Meter, Progress
from node.peers.content.puller import OnEnded, Puller
from node.peers.content.remote_ranges import RemoteReader
from node.peers.content.store import BulkBlobStore
from node.peers.content.stream import StreamBrokenError, sentence_of
from node.peers.content.throttle import Throttle
from node.peers.content.uploader import Uploader, UploadRejectedError, begin_push, end_push, wanted_chunks
from node.peers.content.workers import Workers
from protocol.effects import Fetch, MeasureSends, Report, Upload
from protocol.events import Arrived, Pulled, SendsMeasured, Uploaded
from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import Digest, NodeId, OfferItem, Record, size_of_all

THREADS = 16  # four uploads to each of four peers; each thread holds 1.3 MiB while it sends
STOPPED = "the agent is stopping"


class FetchTransport(Protocol):
    """Runs a download over whichever transport works. `node.peers.transports.failover` implements it."""

    def fetch(self, effect: Fetch, meter: Meter, job: Job) -> str: ...


@dataclass(frozen=True, slots=True)
class TransferHooks:
    """Callbacks, all called from the transfer threads."""

    on_uploaded: Callable[[Uploaded], None]
    on_arrived: Callable[[Arrived], None]
    on_wrong_bytes: Callable[[str, Digest, str], None]  # peer, digest, message
    on_report: Callable[[Report], None]
    on_pulled: Callable[[Pulled], None] = lambda pulled: None
    on_pull_ended: OnEnded = lambda record, transfer, sources, whole: None
    is_spare: Callable[[Record], bool] = lambda record: False  # this node stores the artifact without wanting it


@dataclass(slots=True, eq=False)
class _Task:
    effect: Upload | Fetch
    meter: Meter
    job: Job
    arrived: Sequence[Record] = ()  # the complete artifacts of a batch, even if others have failed


class Transfers:
    """Runs uploads and fetches."""

    def __init__(
        self,
        node: NodeId,
        connections: Connections,
        blobstore: BulkBlobStore,
        throttle: Throttle,
        hooks: TransferHooks,
        failover: FetchTransport,
        threads: int = THREADS,
    ) -> None:
        self._node = node
        self._blobstore = blobstore
        self._throttle = throttle
        self._hooks = hooks
        self.connections = self._connections = connections
        self._failover = failover
        self.pulling = Puller(
            blobstore,
            self._connections,
            hooks.on_pulled,
            hooks.on_wrong_bytes,
            hooks.on_report,
            hooks.on_pull_ended,
            hooks.is_spare,
        )
        self._lock = threading.Lock()
        self._tasks: set[_Task] = set()  # bounded by the core, which runs a few transfers per peer
        self._workers = Workers("bulk-transfer", threads, self._perform)
        self._express = Workers("bulk-transfer", threads, self._perform)  # so that large files delay no small ones
        self._extra_connections = threading.Semaphore(EXTRA_MAX)

    def upload(self, effect: Upload) -> None:
        """Start an upload and return at once."""
        total = sum(asked_bytes(item.record.size, item.stripes) for item in effect.parcels)
        self._start(_Task(effect, Meter(effect.transfer, effect.peer, "out", total), Job()))

    def fetch(self, effect: Fetch) -> None:
        """Start downloading an artifact and return at once. Disk space must already be reserved."""
        meter = Meter(effect.transfer, ", ".join(effect.sources), "fetch", size_of_all(effect.records))
        self._start(_Task(effect, meter, Job()))

    def elsewhere(self, record: Record, sources: Sequence[NodeId]) -> RemoteReader:
        """Return a reader for ranges of an artifact on other nodes."""
        return RemoteReader(record, sources, self._connections, self._hooks.on_wrong_bytes)

    def holder_reads(self, lists: ChunkLists) -> HolderReads:
        """Return the downloads of one reader of byte ranges."""
        return HolderReads(self._connections, self._hooks.on_wrong_bytes, lists)

    def cancel(self, transfer: int, why: str = "it was cancelled") -> None:
        """Cancel the transfers with this number. Each still reports its result."""
        with self._lock:
            tasks = [task for task in self._tasks if task.effect.transfer == transfer]
        for task in tasks:
            task.job.cancel(why)

    def snapshot(self) -> tuple[Progress, ...]:
        """Return the running and queued transfers in order of number. Also closes expired idle connections."""
        self._connections.prune()
        with self._lock:
            tasks = list(self._tasks)
        known = (*(task.meter.read() for task in tasks), *self.pulling.snapshot())
        return tuple(sorted(known, key=lambda p: (p.transfer, p.direction)))

    def measure(self, effect: MeasureSends) -> SendsMeasured:
        with self._lock:
            meters = [task.meter for task in self._tasks if isinstance(task.effect, Upload)]
        left = tuple((meter.transfer, max(0, meter.bytes_total - meter.bytes_done)) for meter in meters)
        return SendsMeasured(left, self._throttle.count_served(effect.downloads))

    def bytes_done(self, digest: Digest) -> int:
        """Return how many bytes of an artifact have been fetched."""
        with self._lock:
            tasks = [t for t in self._tasks if isinstance(t.effect, Fetch) and t.effect.record.digest == digest]
        return sum(task.meter.read().bytes_done for task in tasks)

    def pushing(self, digest: Digest) -> list[NodeId]:
        """Return the peers to which an artifact is being uploaded."""
        with self._lock:
            uploads = [task.effect for task in self._tasks if isinstance(task.effect, Upload)]
        return sorted(u.peer for u in uploads if any(item.record.digest == digest for item in u.parcels))

    def watch(self) -> None:
        """Cancel stalled and overdue transfers. Call it about once a second."""
        with self._lock:
            tasks = list(self._tasks)
        for task in tasks:
            if why := task.meter.read().overdue():
                task.job.cancel(why)
                if isinstance(task.effect, Upload):
                    self._connections.failed(task.effect.peer, why)

    def stop(self, deadline_seconds: float) -> bool:
        """Cancel all transfers and wait for their results. Return whether all reported in time."""
        self._workers.close()
        self._express.close()
        with self._lock:
            tasks = list(self._tasks)
        for task in tasks:
            task.job.cancel(STOPPED)
        until = time.monotonic() + deadline_seconds
        pulled = self.pulling.stop(deadline_seconds)
        done = self._workers.wait(until - time.monotonic()) and self._express.wait(until - time.monotonic())
        self._connections.close()
        return done and pulled

    def _start(self, task: _Task) -> None:
        with self._lock:
            self._tasks.add(task)
        workers = self._express if _is_express(task.effect) else self._workers
        if not workers.add(task):
            task.job.cancel(STOPPED)
            self._perform(task)

    def _perform(self, task: _Task) -> None:
        """Run a transfer and report its result, even after an unexpected exception."""
        error, unreached = "it failed unexpectedly", False
        task.meter.start()
        try:
            effect = task.effect
            error = self._upload(task, effect) if isinstance(effect, Upload) else self._fetch(task, effect)
        except StreamBrokenError as problem:
            error = task.job.why or sentence_of(problem)
            unreached = isinstance(problem, UnreachableError | HandshakeError) and not task.job.cancelled
        except Exception as problem:  # a bug fails one transfer and is logged; the agent continues
            error = f"it failed unexpectedly: {problem!r}"
            self._hooks.on_report(Report("error", "transfer_fault", f"transfer {task.effect.transfer}: {problem!r}"))
        finally:
            with self._lock:
                self._tasks.discard(task)
            if not error and task.meter.bytes_total >= LOGGED_BYTES_MIN:
                self._hooks.on_report(Report("info", "transferred", task.meter.read().message(_what(task.effect))))
            task.meter.leave()
            self._answer(task, error, unreached)

    def _answer(self, task: _Task, error: str, unreached: bool) -> None:
        effect = task.effect
        if isinstance(effect, Upload):
            self._hooks.on_uploaded(Uploaded(effect.transfer, error, unreached))
            return
        arrived = tuple(task.arrived) if error else effect.records
        known = set(arrived)
        failed = tuple((record, error) for record in effect.records if record not in known)
        self._hooks.on_arrived(Arrived(self._node, effect.transfer, arrived, failed))

    def _fetch(self, task: _Task, effect: Fetch) -> str:
        if effect.others:
            batch = BatchFetcher(effect, task.meter, task.job)
            task.arrived = batch.run(self._blobstore, self._connections, self._hooks.on_wrong_bytes)
            return batch.error
        return self._failover.fetch(effect, task.meter, task.job)

    def _upload(self, task: _Task, effect: Upload) -> str:
        """Upload over a pooled connection, redialling if the peer had closed it. Return "" or the peer's refusal."""
        try:
            connection = self._connections.take(effect.peer, task.job)
            return self._connections.request(connection, task.job, partial(self._push, task, effect))
        except StreamBrokenError as error:
            if not task.job.cancelled:
                self._connections.failed(effect.peer, error)
            raise

    def _push(self, task: _Task, effect: Upload, connection: Connection) -> str:
        try:
            begin_push(connection, effect.transfer)
        except UploadRejectedError as refusal:
            return str(refusal)
        connection.reused = False  # the receiver admits a transfer only once, so a failure must not repeat it
        uploader = self._uploader(task, effect, connection)
        if len(effect.parcels) == 1:
            uploader.send_shared(effect.parcels[0], self._shared_chunks(task, effect))
        else:
            uploader.send(effect.parcels)
        end_push(connection)
        return ""

    def _uploader(self, task: _Task, effect: Upload, connection: Connection) -> Uploader:
        digests = [item.record.digest for item in effect.parcels]
        allow = self._throttle.pace(effect.peer, effect.transfer, effect.priority, digests)
        on_left_out = partial(self._left_out, effect.peer)
        compressor = Compressor(connection.stream, self._throttle, task.meter.moved)
        return Uploader(self._blobstore, allow, connection, task.meter, task.job, on_left_out, compressor)

    def _shared_chunks(self, task: _Task, effect: Upload) -> SharedChunks:
        round_trip_ms = self._connections.round_trips.ms_to(effect.peer)
        rate_limit = partial(self._throttle.limit_to, effect.peer)
        indexes = wanted_chunks(effect.parcels[0])
        send_side = partial(self._side, task, effect)
        return SharedChunks(indexes, round_trip_ms, rate_limit, self._extra_connections, send_side)

    def _side(self, task: _Task, effect: Upload, shared: SharedChunks, number: int) -> None:
        """Send chunks over one more connection. If it cannot be opened or is refused, the others carry its share."""
        try:
            with suppress(StreamBrokenError), self._connections.using(effect.peer, task.job) as connection:
                begin_push(connection, effect.transfer, is_side=True)
                with shared.sending(number) as is_needed:
                    items = effect.parcels if is_needed else ()
                    self._uploader(task, effect, connection).send(items, lambda _: shared.taken(number))
                    end_push(connection)
        finally:
            task.meter.leave()

    def _left_out(self, peer: NodeId, item: OfferItem, why: str) -> None:
        message = f"{item.record.name} was not sent to {peer}: {why}"
        self._hooks.on_report(Report("warning", "parcel_left_out", message))


def _is_express(effect: Upload | Fetch) -> bool:
    """Whether a transfer has only small artifacts, or is a first copy in the final flush."""
    if isinstance(effect, Fetch):
        return effect.record.size <= SMALL_BYTES
    return effect.priority == "critical" or all(item.record.size <= SMALL_BYTES for item in effect.parcels)


def _what(effect: Upload | Fetch) -> str:
    first, *others = effect.records if isinstance(effect, Fetch) else [item.record for item in effect.parcels]
    return first.name + (f" and {len(others)} others" if others else "")
