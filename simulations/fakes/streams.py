"""Simulated bulk streams: uploads, fetches and speculative chunks, with their timing and failures.

A stream is a list of steps, each of which delivers some chunks after a delay. Every step checks that both ends are up
and connected. Chunks that arrived before a failure stay in staging.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Any

from protocol.chunks import CHUNK_BYTES, chunk_count
from protocol.effects import Abandon, Fetch, MeasureSends, PauseSends, Pull, Upload
from protocol.events import Arrived, Pulled, SendsMeasured, Uploaded
from protocol.shutdown.small_downloads import route_digest
from protocol.values import NO_DIGEST, ChunkRange, Digest, NodeId, OfferItem, Record
from simulations.engine.network import Network
from simulations.engine.rng import between
from simulations.fakes.process import SimProcess
from simulations.fakes.uplinks import Send, Uplinks
from simulations.fakes.xor_delta import Asked, DeltaTransfers

BYTES_PER_MS = 125_000  # 1 Gbit/s, the link speed of a host without a limit
BATCH_BYTES = 8 << 20  # small artifacts written at once, as in the agent
STALL_MS = 30_000  # the watchdog aborts a stalled stream after this time
STEPS_MAX = 4  # per large artifact: enough to fail in the middle


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a simulated upload: the chunk ranges that the receiver has once `size_bytes` more bytes arrive."""

    size_bytes: int
    parts: tuple[tuple[Record, ChunkRange], ...]


@dataclass(slots=True)
class FaultState:
    breaks: float = 0.0  # per step
    stalls: float = 0.0
    lies: float = 0.0  # the sender's data does not match the digest


@dataclass(slots=True)
class Run:
    """One upload in progress. It fails if the sender's or the receiver's process restarts."""

    transfer: int
    sender: SimProcess
    sender_process_id: int
    receiver: SimProcess
    receiver_process_id: int
    steps: list[Step]
    digest: Digest  # of its first artifact
    send: Send | None = None  # the current step, if uplinks are simulated
    complete: list[Record] = field(default_factory=list)
    failed: list[tuple[Record, str]] = field(default_factory=list)

    def are_ends_running(self) -> tuple[bool, bool]:
        return self.sender.is_running(self.sender_process_id), self.receiver.is_running(self.receiver_process_id)


class Streams:
    """Simulates the uploads and downloads of artifact data between all nodes."""

    def __init__(self, network: Network, random: Random, nodes: Mapping[NodeId, SimProcess]) -> None:
        self.network = network
        self.random = random
        self.nodes = nodes
        self.fault_state = FaultState()
        self.relays: list[NodeId] = []
        self.always_relays = False  # otherwise the nodes must converge without relays while a hub can take a copy
        self.payload_bytes = 0
        self.uplinks: Uplinks | None = None  # simulates rate limits and priorities; if None, bandwidth is shared evenly
        self._sending: dict[NodeId, int] = {}  # steps that each node is sending now
        self._speculative_sends: dict[NodeId, int] = {}  # the speculative chunks among them
        self.deltas = DeltaTransfers()
        self._left_bytes: dict[NodeId, dict[int, int]] = defaultdict(dict)  # of uploads, by sender and transfer
        self._runs: dict[tuple[NodeId, int], Run] = {}
        self._served: dict[NodeId, Counter[tuple[NodeId, Digest]]] = defaultdict(Counter)  # since the last measurement
        self._pauses: dict[NodeId, tuple[int, PauseSends]] = {}  # with the process id of the node that asked
        self._rates: dict[NodeId, int] = {}
        self._busy_until_ms: dict[NodeId, float] = {}  # when each node will have served its queued pulls
        self._cut: dict[tuple[NodeId, int], None] = {}  # cancelled pulls
        self.sent_bytes: dict[NodeId, int] = {}  # bytes served to pulls, by source
        # How often each chunk was sent, by sender, receiver, digest and index. None while no check needs it.
        self.chunk_sends: Counter[tuple[NodeId, NodeId, Digest, int]] | None = None

    def _paced_ms(self, sender: NodeId, size_bytes: int) -> int:
        """Return the time to send these bytes. Concurrent sends share the node's egress limit evenly."""
        sharing = self._sending[sender] = self._sending.get(sender, 0) + 1
        duration_ms = size_bytes * sharing // self._bytes_per_ms(sender) + 1
        self.network.schedule.after(duration_ms, self._has_sent, sender)
        return duration_ms

    def _send(
        self,
        sender: NodeId,
        peer: NodeId,
        size_bytes: int,
        then: Callable[..., None],
        *arguments: Any,
        allow: Callable[[int], bool] = bool,
    ) -> Send | None:
        if self.uplinks is not None:
            return self.uplinks.send(sender, peer, size_bytes, then, *arguments, allow=allow)
        self.network.schedule.after(self._paced_ms(sender, size_bytes), then, *arguments)
        return None

    def _count(self, sender: SimProcess, receiver: SimProcess, size_bytes: int) -> None:
        self.payload_bytes += size_bytes
        sender.meter.sent_bytes += size_bytes
        receiver.meter.received_bytes += size_bytes

    def _count_chunks(self, sender: NodeId, receiver: NodeId, record: Record, run: ChunkRange) -> None:
        if self.chunk_sends is not None:
            for index in range(run.first, run.first + run.count):
                self.chunk_sends[sender, receiver, record.digest, index] += 1

    def _has_sent(self, sender: NodeId) -> None:
        self._sending[sender] -= 1

    def _bytes_per_ms(self, sender: NodeId) -> int:
        rate = self._rates.get(sender)
        if rate is None:
            limit = self.nodes[sender].env.fleet.egress_bytes_per_second(sender)
            rate = self._rates[sender] = max(1, BYTES_PER_MS if limit is None else min(BYTES_PER_MS, limit // 1000))
        return rate

    def gets_through(self, caller: NodeId, called: NodeId) -> bool:
        """Decide whether one request and its response get through."""
        return self.network.dialable(caller, called) and self.random.random() >= self.fault_state.breaks

    def lies(self, sender: SimProcess, digest: Digest = b"") -> bool:
        return self.random.random() < self.fault_state.lies or digest in sender.store.rotten

    def _ask(self, node: SimProcess, source: NodeId, record: Record, run: ChunkRange) -> Asked:
        return self.deltas.ask(node, self.nodes[source], record, run, self._bytes_per_ms(source) * 1000)

    # --- flushes ---

    def measure(self, node: SimProcess, effect: MeasureSends) -> None:
        """Report the progress. Without simulated uplinks, it advances by whole steps, and nothing pauses."""
        served = self._served.pop(node.name, Counter())
        downloads = tuple((route, served[route]) for route in effect.downloads)
        node.handle(SendsMeasured(tuple(self._left_bytes[node.name].items()), downloads))

    def pause(self, node: SimProcess, effect: PauseSends) -> None:
        self._pauses[node.name] = (node.process_id, effect)

    def _allow(self, sender: NodeId, route: tuple[NodeId, Digest], transfer: int, piece_bytes: int) -> bool:
        """Count a piece, unless its transfer is paused. `transfer` is 0 for a download."""
        process_id, pause = self._pauses.get(sender, (0, PauseSends()))
        if pause.stops(route) and self.nodes[sender].is_running(process_id):
            return False
        self._served[sender][route] += piece_bytes
        if transfer in self._left_bytes[sender]:
            self._left_bytes[sender][transfer] = max(0, self._left_bytes[sender][transfer] - piece_bytes)
        return True

    # --- speculative uploads ---

    def is_busy(self, sender: NodeId) -> bool:
        """Whether a node has regular transfers in progress or queued."""
        sends = self._sending.get(sender, 0) if self.uplinks is None else self.uplinks.under_way(sender)
        pulled = self._busy_until_ms.get(sender, 0) > self.network.schedule.now_ms
        return pulled or sends > self._speculative_sends.get(sender, 0)

    def send_speculative(self, node: SimProcess, peer: NodeId, then: Callable[..., None], *arguments: Any) -> None:
        node.env.optimizations.sending(node.name, self.is_busy(node.name))
        self._speculative_sends[node.name] = self._speculative_sends.get(node.name, 0) + 1
        self._send(node.name, peer, CHUNK_BYTES, self._speculative_sent, node, node.process_id, then, arguments)

    def _speculative_sent(
        self, node: SimProcess, process_id: int, then: Callable[..., None], arguments: tuple[Any, ...]
    ) -> None:
        self._speculative_sends[node.name] -= 1
        self._arrive(node, process_id, 0, then, *arguments)

    # --- uploads ---

    def upload(self, node: SimProcess, effect: Upload) -> None:
        if effect.peer not in self.nodes or not self.network.dialable(node.name, effect.peer):
            why = f"{effect.peer} cannot be reached"
            node.later(1_000, node.handle, Uploaded(effect.transfer, why, unreachable=True))
            return
        self._left_bytes[node.name][effect.transfer] = sum(step.size_bytes for step in _steps(effect.parcels))
        node.later(2 * self.network.latency_ms(node.name, effect.peer), self._begin, node, effect)

    def abandon(self, node: SimProcess, effect: Abandon) -> None:
        """Abort an upload, so that the receiver accepts no more of its data."""
        run = self._runs.get((node.name, effect.transfer))
        if run is not None and run.send is not None:
            run.send.left_bytes = 0
        for name in sorted(self.nodes):
            self.nodes[name].reserved_uploads.pop((node.name, effect.transfer), None)
            self.nodes[name].running_uploads.pop((node.name, effect.transfer), None)

    def _begin(self, node: SimProcess, effect: Upload) -> None:
        peer = self.nodes[effect.peer]
        if not self.network.dialable(node.name, effect.peer):
            node.handle(Uploaded(effect.transfer, f"{effect.peer} cannot be reached", unreachable=True))
        elif (node.name, effect.transfer) not in peer.reserved_uploads:
            node.handle(Uploaded(effect.transfer, f"{effect.peer} does not expect this upload"))
        else:
            del peer.reserved_uploads[node.name, effect.transfer]
            digest = effect.parcels[0].record.digest
            run = Run(effect.transfer, node, node.process_id, peer, peer.process_id, _steps(effect.parcels), digest)
            self._runs[node.name, effect.transfer] = run
            peer.running_uploads[node.name, effect.transfer] = None
            self._next(run)

    def _next(self, run: Run) -> None:
        if not run.steps:
            self._end(run, "")
            return
        sender, receiver = run.sender.name, run.receiver.name
        self._left_bytes[sender][run.transfer] = sum(step.size_bytes for step in run.steps)
        step = run.steps.pop(0)
        if self.random.random() < self.fault_state.stalls:
            run.sender.count_hit("stream_stalled")
            self.network.schedule.after(STALL_MS, self._end, run, "the stream stalled")
            return
        for record, part in step.parts:
            self._count_chunks(run.sender.name, run.receiver.name, record, part)
        allow = partial(self._allow, sender, (receiver, run.digest), run.transfer)
        run.send = self._send(sender, receiver, step.size_bytes, self._take, run, step, allow=allow)

    def _take(self, run: Run, step: Step) -> None:
        sends, takes = run.are_ends_running()
        cut = not self.network.reachable(run.sender.name, run.receiver.name)
        expected = (run.sender.name, run.transfer) in run.receiver.running_uploads
        if not sends or not takes or cut or not expected or self.random.random() < self.fault_state.breaks:
            run.sender.count_hit("stream_broken")
            self._end(run, "the connection was reset")
            return
        for record, part in step.parts:
            self._take_one(run, record, part)
        self._next(run)

    def _take_one(self, run: Run, record: Record, part: ChunkRange) -> None:
        if any(record.digest == bad.digest for bad, _ in run.failed):
            return
        self._count(run.sender, run.receiver, min(record.size - CHUNK_BYTES * part.first, CHUNK_BYTES * part.count))
        if not run.sender.reads(record.digest):
            run.failed.append((record, "its bytes are no longer there"))
        elif self.lies(run.sender, record.digest):
            run.sender.count_hit("wrong_bytes")
            run.failed.append((record, f"{run.sender.name} sent wrong bytes"))
        elif not run.receiver.blobstore.write(record, part):
            run.failed.append((record, "no room is reserved for it"))
        elif run.receiver.blobstore.staged[record.digest].complete:
            run.complete.append(record)

    def _end(self, run: Run, error: str) -> None:
        self._runs.pop((run.sender.name, run.transfer), None)
        self._left_bytes[run.sender.name].pop(run.transfer, None)
        sends, takes = run.are_ends_running()
        if takes:
            run.receiver.running_uploads.pop((run.sender.name, run.transfer), None)
            told = {record.digest: None for record in run.complete} | {r.digest: None for r, _ in run.failed}
            rest = [record for step in run.steps for record, _ in step.parts if record.digest not in told]
            unique = {record.digest: record for record in rest}.values()
            failed = (*run.failed, *((record, error or "the stream ended") for record in unique))
            arrived = Arrived(run.sender.name, run.transfer, tuple(run.complete), failed)
            run.receiver.later(between(self.random, 0, 5), run.receiver.handle, arrived)
        if sends:
            run.sender.later(between(self.random, 0, 5), run.sender.handle, Uploaded(run.transfer, error))

    # --- fetches ---

    def fetch(self, node: SimProcess, effect: Fetch) -> None:
        if not effect.others:
            self._from_next(node, effect, list(effect.sources))
            return
        source = effect.sources[0]
        arrival = (
            node,
            node.process_id,
            4 * self.network.latency_ms(node.name, source),
            self._fetched_batch,
            node,
            effect,
        )
        allow = partial(self._allow, source, (node.name, NO_DIGEST), 0)
        self._send(source, node.name, sum(each.size for each in effect.records), self._arrive, *arrival, allow=allow)

    def _fetched_batch(self, node: SimProcess, effect: Fetch) -> None:
        """Deliver each artifact of a batch that its source has, until the connection breaks or carries wrong bytes."""
        source = self.nodes[effect.sources[0]]
        complete: dict[Record, None] = {}
        for record in effect.records:
            if not self.gets_through(node.name, source.name) or self.lies(source, record.digest):
                break
            if source.reads(record.digest) and node.blobstore.write(record, _whole(record)):
                self._count(source, node, record.size)
                self._count_chunks(source.name, node.name, record, _whole(record))
                complete[record] = None
        failed = tuple((record, "its batch did not deliver it") for record in effect.records if record not in complete)
        node.handle(Arrived(node.name, effect.transfer, tuple(complete), failed))

    def _from_next(self, node: SimProcess, effect: Fetch, sources: list[NodeId]) -> None:
        """Fetch from the next source, and fail over to the others."""
        if not sources:
            why = "no source could deliver it"
            node.handle(Arrived(node.name, effect.transfer, (), ((effect.record, why),)))
            return
        source = sources.pop(0)
        latency_ms = 2 * self.network.latency_ms(node.name, source)
        asked = self._ask(node, source, effect.record, _whole(effect.record))
        if self.uplinks is not None:
            there = (node.process_id, latency_ms, self._fetched, node, effect, source, sources, asked)
            route = (node.name, route_digest(effect.record.digest, effect.record.size))
            allow = partial(self._allow, source, route, 0)
            self.uplinks.send(source, node.name, asked.size_bytes, self._arrive, node, *there, allow=allow)
            return
        duration = self._paced_ms(source, asked.size_bytes) + latency_ms
        node.later(duration, self._fetched, node, effect, source, sources, asked)

    def _arrive(
        self, node: SimProcess, process_id: int, latency_ms: int, then: Callable[..., None], *arguments: Any
    ) -> None:
        """Deliver data after the link's latency, if the receiving process still runs."""
        if node.is_running(process_id):
            node.later(latency_ms, then, *arguments)

    def _relay(self, receiver: NodeId, source: NodeId, effect: Fetch) -> NodeId | None:
        """Return a relay that both ends can dial, if neither the receiver nor any holder has an address."""
        network = self.network
        if not {receiver, *effect.sources} <= network.fault_state.deaf.keys():
            return None
        dialable = (name for name in self.relays if network.dialable(receiver, name) and network.dialable(source, name))
        hubs = [self.nodes[name] for name in dialable if self.nodes[name].up]
        if not self.always_relays:
            hubs = [hub for hub in hubs if hub.blobstore.accepting and hub.blobstore.has_space(effect.record.size)]
            if any(hub.env.fleet.receives(hub.name, effect.record.kind) for hub in hubs):
                return None
        return hubs[0].name if hubs else None

    def _fetched(self, node: SimProcess, effect: Fetch, source: NodeId, sources: list[NodeId], asked: Asked) -> None:
        record = effect.record
        server = self._relay(node.name, source, effect) or source
        cut = not self.gets_through(node.name, server)
        lies = self.lies(self.nodes[source], record.digest)
        if lies:
            node.count_hit("wrong_bytes")
        if cut or lies or not self.nodes[source].reads(record.digest):
            self._from_next(node, effect, sources)
            return
        if server != source:
            self._count(self.nodes[source], self.nodes[server], asked.size_bytes)
        self._count(self.nodes[server], node, asked.size_bytes)
        self._count_chunks(source, node.name, record, _whole(record))
        if not self.deltas.take(node, self.nodes[source], record, asked):
            self._from_next(node, effect, [source, *sources])
        elif node.blobstore.write(record, _whole(record)):
            node.handle(Arrived(node.name, effect.transfer, (record,)))
        else:
            node.handle(Arrived(node.name, effect.transfer, (), ((record, "no room is reserved for it"),)))

    # --- pulls ---

    def pull(self, node: SimProcess, effect: Pull) -> None:
        """Pull a chunk range from one source, which serves its requests in order."""
        self._cut.pop((node.name, effect.number), None)
        there_ms = self.network.latency_ms(node.name, effect.source)
        if effect.source not in self.nodes or not self.network.dialable(node.name, effect.source):
            why = f"{effect.source} cannot be reached"
            node.later(2 * there_ms, node.handle, Pulled(effect.number, why, unreached=True))
            return
        self._count_chunks(effect.source, node.name, effect.record, effect.run)
        self._request(node, effect, self._ask(node, effect.source, effect.record, effect.run), there_ms)

    def _request(self, node: SimProcess, effect: Pull, asked: Asked, there_ms: int) -> None:
        if self.uplinks is not None:
            there = (node.process_id, 2 * there_ms, self._pulled, node, effect, asked)
            allow = partial(self._allow, effect.source, (node.name, effect.record.digest), 0)
            self.uplinks.send(effect.source, node.name, asked.size_bytes, self._arrive, node, *there, allow=allow)
            return
        left_ms = self._queued_ms(effect.source, asked.size_bytes, there_ms)
        node.later(left_ms + there_ms, self._pulled, node, effect, asked)

    def cut(self, node: SimProcess, number: int) -> None:
        self._cut[node.name, number] = None

    def _queued_ms(self, sender: NodeId, size_bytes: int, there_ms: int) -> int:
        now_ms = self.network.schedule.now_ms
        begins_ms = max(now_ms + there_ms, self._busy_until_ms.get(sender, 0))
        self._busy_until_ms[sender] = begins_ms + size_bytes / self._bytes_per_ms(sender)
        return int(self._busy_until_ms[sender] - now_ms) + 1

    def _pulled(self, node: SimProcess, effect: Pull, asked: Asked) -> None:
        self._count(self.nodes[effect.source], node, asked.size_bytes)
        self.sent_bytes[effect.source] = self.sent_bytes.get(effect.source, 0) + asked.size_bytes
        if self._cut.pop((node.name, effect.number), effect) is None:
            return
        source, digest = self.nodes[effect.source], effect.record.digest
        lies = self.lies(source, digest)
        error = ""
        if not self.gets_through(node.name, effect.source):
            node.count_hit("pull_broken")
            error = "the connection was reset"
        elif not source.blobstore.has_run(digest, effect.run) and not source.reads(digest):
            error = f"{effect.source} does not hold it"
        elif lies:
            node.count_hit("wrong_bytes")
            error = f"{effect.source} sent wrong bytes"
        elif not self.deltas.take(node, source, effect.record, asked):
            whole = replace(self._ask(node, effect.source, effect.record, effect.run), missing=asked.missing)
            self._request(node, effect, whole, self.network.latency_ms(node.name, effect.source))
            return
        elif not node.blobstore.write(effect.record, effect.run):
            error = "no room is reserved for it"
        if self.random.random() < self.fault_state.stalls:
            node.count_hit("pull_stalled")
            node.later(STALL_MS, node.handle, Pulled(effect.number, "it stalled"))
            return
        round_trip_ms = 2 * self.network.links.equal_ms  # 0, which means unknown, where the seed draws the latencies
        missing = None if error else asked.missing
        node.handle(Pulled(effect.number, error, missing, lies, round_trip_ms=round_trip_ms))


def _whole(record: Record) -> ChunkRange:
    return ChunkRange(0, max(1, chunk_count(record.size)))


def _steps(parcels: Sequence[OfferItem]) -> list[Step]:
    """Split the missing chunks into steps: many small artifacts per step, and a few steps per large one."""
    steps: list[Step] = []
    batch: list[tuple[Record, ChunkRange]] = []
    batch_bytes = 0
    for item in parcels:
        record = item.record
        if record.size > CHUNK_BYTES:
            steps += _large(item)
            continue
        batch.append((record, ChunkRange(0, 1)))
        batch_bytes += record.size
        if batch_bytes >= BATCH_BYTES:
            steps.append(Step(batch_bytes, tuple(batch)))
            batch, batch_bytes = [], 0
    if batch:
        steps.append(Step(batch_bytes, tuple(batch)))
    return steps


def _large(item: OfferItem) -> list[Step]:
    stripes = item.stripes or (ChunkRange(0, chunk_count(item.record.size)),)
    stride = max(1, -(-sum(stripe.count for stripe in stripes) // STEPS_MAX))
    runs = [
        ChunkRange(first, min(stride, stripe.first + stripe.count - first))
        for stripe in stripes
        for first in range(stripe.first, stripe.first + stripe.count, stride)
    ]
    return [Step(run.count * CHUNK_BYTES, ((item.record, run),)) for run in runs] or [
        Step(0, ((item.record, ChunkRange(0, 0)),))
    ]
