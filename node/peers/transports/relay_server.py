"""The relay's side of the `relay` transport: fetches artifacts for other nodes and serves them from staging.

At most `max_relays` jobs run at once, each with reserved space. A job that nobody polls for a minute is dropped.
Relaying never makes this node a holder. `status`, the log and two metrics report it.
"""

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from node.peers.content.stream import sentence_of
from protocol.effects import Report
from protocol.values import Digest, NodeId, Record
from storage.blobstore.blobs import Blob
from storage.blobstore.partials import Partial

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import RelayStatus

FORGOTTEN_SECONDS = 60.0  # a waiting requester polls every half second
COMING, HERE, FAILED = "coming", "here", "failed"


class StagingBlobStore(Protocol):
    """The blob store's access to verified downloads that are held temporarily and do not count as replicas."""

    def open_staged(self, record: Record) -> Blob | None: ...

    def partial(self, record: Record) -> Partial: ...

    def forget_staged(self, record: Record) -> None: ...


@dataclass(slots=True, eq=False)
class RelayJob:
    digest: Digest
    future: Future[Record]
    asked_at: dict[NodeId, float] = field(default_factory=dict)

    @property
    def state(self) -> str:
        if not self.future.done():
            return COMING
        return FAILED if self.future.cancelled() or self.future.exception() else HERE

    def why(self) -> str:
        problem = None if self.future.cancelled() else self.future.exception()
        return sentence_of(problem or "the relay job was cancelled")

    def record(self) -> Record | None:
        return self.future.result() if self.state == HERE else None


class RelayServer:
    """Relays artifacts for peers. Thread-safe. `bring` starts a download; `progress` returns its bytes done."""

    def __init__(
        self,
        node: NodeId,
        blobstore: StagingBlobStore,
        bring: Callable[[Digest], Future[Record]],
        progress: Callable[[Digest], int],
        jobs_max: Callable[[], int],
        report: Callable[[Report], None],
    ) -> None:
        self._node = node
        self._blobstore = blobstore
        self._bring = bring
        self._progress = progress
        self._jobs_max = jobs_max
        self._report = report
        self._lock = threading.Lock()
        self._jobs: dict[Digest, RelayJob] = {}
        self.carried = 0  # artifacts delivered since startup
        self.carried_bytes = 0

    def ask(self, peer: NodeId, digest: Digest) -> tuple[int, dict[str, object]]:
        """Start or poll a relay job for a peer. Return the status and body of the response."""
        with self._lock:
            job = self._jobs.get(digest)
            if job is None:
                count = len(self._jobs)
                most = self._jobs_max()
                if count >= most:
                    return 503, {"error": f"{self._node} already relays {count} artifacts; the limit is {most}"}
                job = self._jobs[digest] = RelayJob(digest, self._bring(digest))
                self._report(Report("info", "relay", f"{digest.hex()[:12]} is being relayed for {peer}"))
            job.asked_at[peer] = time.monotonic()
        match job.state:
            case "here":
                return 200, {"here": True}
            case "coming":
                return 200, {"here": False, "bytes_done": self._progress(digest)}
        self._drop(job)
        return 503, {"error": f"{self._node} could not fetch the artifact to relay: {job.why()}"}

    def finish(self, peer: NodeId, digest: Digest) -> tuple[int, dict[str, object]]:
        """Count a delivery, and drop the artifact unless other peers are waiting for it."""
        with self._lock:
            job = self._jobs.get(digest)
            record = job.record() if job else None
            if job is None or record is None or job.asked_at.pop(peer, None) is None:
                return 200, {"here": False}
            self.carried += 1
            self.carried_bytes += record.size
            wanted = bool(job.asked_at)
        self._report(Report("info", "relayed", f"{record.name} ({record.size} bytes) was relayed to {peer}"))
        if not wanted:
            self._drop(job)
        return 200, {"here": True}

    def open_blob(self, peer: NodeId, digest: Digest) -> Blob | None:
        """Open a relayed artifact, if this peer requested it."""
        record = self._for(peer, digest)
        return self._blobstore.open_staged(record) if record else None

    def leaves(self, peer: NodeId, digest: Digest) -> Sequence[Digest] | None:
        record = self._for(peer, digest)
        if record is None:
            return None
        with closing(self._blobstore.partial(record)) as partial:
            return partial.leaves()

    @property
    def has_jobs(self) -> bool:
        return bool(self._jobs)

    def tidy(self) -> None:
        """Drop the jobs that nobody polls any more. Call it periodically."""
        oldest = time.monotonic() - FORGOTTEN_SECONDS
        with self._lock:
            for job in self._jobs.values():
                job.asked_at = {peer: at for peer, at in job.asked_at.items() if at > oldest}
            idle = [job for job in self._jobs.values() if not job.asked_at]
        for job in idle:
            self._drop(job)

    def facts(self) -> list[RelayStatus]:
        """Return the running jobs, for `status`."""
        with self._lock:
            jobs = list(self._jobs.values())
        return [{"digest": job.digest.hex(), "for": sorted(job.asked_at), "state": job.state} for job in jobs]

    def _for(self, peer: NodeId, digest: Digest) -> Record | None:
        with self._lock:
            job = self._jobs.get(digest)
            if job is None or peer not in job.asked_at:
                return None
            job.asked_at[peer] = time.monotonic()
            return job.record()

    def _drop(self, job: RelayJob) -> None:
        with self._lock:
            if self._jobs.get(job.digest) is job:
                del self._jobs[job.digest]
        job.future.cancel()
        record = job.record()
        if record is not None:
            self._blobstore.forget_staged(record)
