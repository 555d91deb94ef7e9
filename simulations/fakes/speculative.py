"""Speculative uploads between simulated nodes: sending chunks of files that are still growing.

This models `node.agent.transfers.speculative_upload` and `node.peers.content.speculative_sender`, with one chunk per
request. All decisions come from the real `protocol.replication.speculative`.
"""

from dataclasses import dataclass, field

from protocol.chunks import CHUNK_BYTES
from protocol.fleet import Kind
from protocol.replication.speculative import Waste, are_alike, rank_alias, receivers
from protocol.retention.versions.series import series_of
from protocol.values import STAND_IN, Digest, NodeId
from simulations.engine.contents import changed
from simulations.fakes.process import SimProcess
from simulations.fakes.speculative_receiver import PROBED_CHUNKS, RENEW_MS
from simulations.fakes.streams import Streams

CHUNKS_MIN = 16  # smaller files are not uploaded speculatively
POLL_MS = 200
GONE_MS = 10_000  # an upload is abandoned if its file is missing this long
STILL_MS = 600_000  # or has not grown for this long
FAILURES_MAX = 3  # consecutive


@dataclass(slots=True, eq=False)
class Unfinished:
    """A file that is uploaded while a program still writes it. `chunks` is the writer's own growing list."""

    number: int
    path: str
    name: str
    kind: Kind
    chunks: list[bytes]
    grown_ms: int
    seen_ms: int
    barred: bool
    settled: int = 0
    became: Digest = b""
    sent: list[bytes] = field(default_factory=list)
    receivers: dict[NodeId, None] = field(default_factory=dict)  # the upload is never restarted to one of these


@dataclass(slots=True, eq=False)
class UploadQueue:
    """The speculative uploads to one peer. `ahead` has each upload's next chunk, or -1 before it starts."""

    peer: SimProcess
    ahead: dict[int, int] = field(default_factory=dict)
    confirmed: list[int] = field(default_factory=list)  # the uploads that the receiver has confirmed
    confirmed_ms: int = 0
    failures: int = 0
    waits: bool = False  # the receiver is busy with regular transfers
    asking: bool = False


class SimSpeculativeUploader:
    """Uploads chunks of files that are still being written. Each restart of the node creates a new one."""

    def __init__(self, node: SimProcess, streams: Streams) -> None:
        self.node = node
        self.streams = streams
        self.files: dict[int, Unfinished] = {}
        self._queues: dict[NodeId, UploadQueue] = {}
        self._samples: dict[str, bytes] = {}
        self._waste = Waste()
        self._number = node.process_id << 20
        self._looking = False

    def grew(self, path: str, name: str, kind: Kind) -> None:
        node, now_ms = self.node, self.node.clock_ms()
        chunks = node.store.growing(path)
        if chunks is None or len(chunks) < CHUNKS_MIN or node.store.shared:
            return
        if any(file.chunks is chunks for file in self.files.values()) or not self._waste.allows_more(now_ms / 1000):
            return
        self._number += 1
        barred = self._is_like_the_last(name, b"".join(chunks[1:PROBED_CHUNKS]))
        self.files[self._number] = Unfinished(self._number, path, name, kind, chunks, now_ms, now_ms, barred)
        if not self._looking:
            self._poll()

    def _is_like_the_last(self, name: str, sample: bytes) -> bool:
        key = (series_of(name) or (name, 0))[0]
        before, self._samples[key] = self._samples.get(key, b""), sample
        return are_alike(before, sample)

    def finished(self, name: str, digest: Digest) -> tuple[tuple[str, str], ...]:
        """Match a finished file to its early upload. Return metadata that places replicas on the same receivers."""
        final, ranked_by = self.node.env.chunks.get(digest, ()), ""
        for file in self.files.values() if final else ():
            used = sum(chunk in final for chunk in file.sent)
            if not file.became and (2 * used > len(file.sent) or file.name == name):
                file.became, file.grown_ms = digest, self.node.clock_ms()
                self._waste.add((len(file.sent) - used) * CHUNK_BYTES, file.grown_ms / 1000)
                ranked_by = rank_alias(file.name) if used or file.barred else ranked_by
        return ((STAND_IN, ranked_by),) if ranked_by else ()

    def _poll(self) -> None:
        for file in list(self.files.values()):
            self._follow(file)
        self._steer()
        self._looking = bool(self.files or self._queues)
        if self._looking:
            self.node.later(POLL_MS, self._poll)

    def _follow(self, file: Unfinished) -> None:
        now_ms, settled = self.node.clock_ms(), file.settled
        file.settled = len(file.chunks) if self.node.store.growing(file.path) is file.chunks else 0
        file.seen_ms = now_ms if file.settled else file.seen_ms
        file.grown_ms = now_ms if file.settled > settled else file.grown_ms
        gone = not file.became and now_ms - file.seen_ms > GONE_MS
        if gone or now_ms - file.grown_ms > STILL_MS or (file.became and self._is_safe(file.became)):
            del self.files[file.number]
            self._waste.add(0 if file.became else len(file.sent) * CHUNK_BYTES, now_ms / 1000)

    def _is_safe(self, digest: Digest) -> bool:
        unreplicated = any(pending.record.digest == digest for pending in self.node.core.backlog.open.values())
        return bool(self.node.disk.catalog.sharers(digest)) and not unreplicated

    def _steer(self) -> None:
        core, wanted = self.node.core, dict[NodeId, list[Unfinished]]()
        for file in () if core.outbound.held else self.files.values():
            for peer in receivers(core.ctx, core.members, file.kind, file.name):
                if not file.barred:
                    wanted.setdefault(peer, []).append(file)
        for peer in sorted({*wanted, *self._queues}):
            queue = self._queues.setdefault(peer, UploadQueue(self.streams.nodes[peer]))
            files = [file for file in wanted.get(peer, ()) if file.number in queue.ahead or peer not in file.receivers]
            queue.ahead = {file.number: queue.ahead.get(file.number, -1) for file in files}
            for file in files:
                file.receivers[peer] = None
            if not (queue.ahead or queue.confirmed or queue.asking):
                del self._queues[peer]
            elif not queue.asking:
                self._ask(queue)

    def _ask(self, queue: UploadQueue) -> None:
        node, streams = self.node, self.streams
        due = next((self.files[n] for n, at in queue.ahead.items() if at < self.files[n].settled), None)
        if due is not None and (queue.waits or streams.is_busy(node.name)):
            node.count_hit("guess_gave_way")
            due = None
        renew = bool(queue.ahead) and (queue.waits or node.clock_ms() - queue.confirmed_ms > RENEW_MS)
        queue.asking = due is not None or renew or any(number not in queue.ahead for number in queue.confirmed)
        if due is not None and queue.ahead[due.number] >= 0:
            chunk = due.chunks[queue.ahead[due.number]]
            due.sent.append(chunk)
            streams.send_speculative(node, queue.peer.name, self._answered, queue, due, chunk)
        elif queue.asking:
            node.later(2 * node.env.network.latency_ms(node.name, queue.peer.name), self._answered, queue, due, b"")

    def _answered(self, queue: UploadQueue, due: Unfinished | None, chunk: bytes) -> None:
        node, peer, streams = self.node, queue.peer, self.streams
        node.env.optimizations.uploading(node.name, peer.name)
        queue.asking = False
        index = queue.ahead.get(due.number) if due is not None else None
        if due is not None and index is not None:
            queue.ahead[due.number] += 1
        if not (peer.up and not peer.stalled and streams.gets_through(node.name, peer.name)):
            self._failed(queue)
            return
        if due is not None and index is not None:
            chunk = changed(chunk, 1, streams.random) if chunk and streams.lies(node) else chunk
            streams.deltas.receivers[peer.name].take(node.name, due.number, due.name, index, chunk)
        queue.confirmed = streams.deltas.receivers[peer.name].keep(node.name, list(queue.ahead))
        queue.confirmed_ms, queue.failures, queue.waits = node.clock_ms(), 0, peer.blobstore.is_receiving()
        queue.ahead = {n: at for n, at in queue.ahead.items() if (at < 0 or n in queue.confirmed) and n in self.files}
        if not queue.waits:
            self._ask(queue)

    def _failed(self, queue: UploadQueue) -> None:
        queue.failures += 1
        if queue.failures >= FAILURES_MAX:
            self.node.count_hit("guess_cut_off")
            queue.ahead, queue.confirmed, queue.failures = {}, [], 0
