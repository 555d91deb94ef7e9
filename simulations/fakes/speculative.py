"""Speculative uploads between simulated nodes: sending and receiving chunks of files that are still growing.

This models `node.agent.speculative_upload`, `node.bulk.speculative_sender` and `storage.blobstore.speculative`, with
one chunk per request. All decisions come from the real `protocol.replication.speculative`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from protocol.chunks import CHUNK_BYTES
from protocol.fleet import Kind
from protocol.names import kind_in
from protocol.replication.series import series_of
from protocol.replication.speculative import LEASE_SECONDS, Waste, are_alike, is_like, proved, receivers, stand_in
from protocol.values import STAND_IN, Digest, NodeId, Record
from simulations.engine.contents import Chunks, changed
from simulations.engine.disks import Guess

if TYPE_CHECKING:
    from simulations.fakes.node import SimNode

CHUNKS_MIN = 16  # smaller files are not uploaded speculatively
PROBED_CHUNKS = 8  # compared with the previous save
LOOK_MS = 200
RENEW_MS = 5_000
GONE_MS = 10_000  # an upload is abandoned if its file is missing this long
STILL_MS = 600_000  # or has not grown for this long
FAILURES_MAX = 3  # consecutive


@dataclass(slots=True, eq=False)
class Unfinished:
    """A file that is being uploaded speculatively. `chunks` is the writer's own growing list."""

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
class Lane:
    """The uploads to one receiver. `ahead` has each upload's next chunk, or -1 before it starts."""

    peer: SimNode
    ahead: dict[int, int] = field(default_factory=dict)
    said: list[int] = field(default_factory=list)  # the uploads that the receiver has confirmed
    said_ms: int = 0
    failures: int = 0
    waits: bool = False  # the receiver is busy with regular transfers
    asking: bool = False


class SimSpeculativeUploader:
    """The sending side, for one run of a node."""

    def __init__(self, node: SimNode) -> None:
        self.node = node
        self.files: dict[int, Unfinished] = {}
        self._lanes: dict[NodeId, Lane] = {}
        self._samples: dict[str, bytes] = {}
        self._waste = Waste()
        self._number = node.life << 20
        self._looking = False

    def grew(self, path: str, name: str, kind: Kind) -> None:
        """An open file of a watched kind has grown."""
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
            self._look()

    def _is_like_the_last(self, name: str, sample: bytes) -> bool:
        key = (series_of(name) or (name, 0))[0]
        before, self._samples[key] = self._samples.get(key, b""), sample
        return are_alike(before, sample)

    def finished(self, name: str, digest: Digest) -> tuple[tuple[str, str], ...]:
        """A file is being put. Return the placement metadata for its record, if it was uploaded or barred."""
        final, ranked_by = self.node.around.chunks.get(digest, ()), ""
        for file in self.files.values() if final else ():
            used = sum(chunk in final for chunk in file.sent)
            if not file.became and (2 * used > len(file.sent) or file.name == name):
                file.became, file.grown_ms = digest, self.node.clock_ms()
                self._waste.add((len(file.sent) - used) * CHUNK_BYTES, file.grown_ms / 1000)
                ranked_by = stand_in(file.name) if used or file.barred else ranked_by
        return ((STAND_IN, ranked_by),) if ranked_by else ()

    def _look(self) -> None:
        for file in list(self.files.values()):
            self._follow(file)
        self._steer()
        self._looking = bool(self.files or self._lanes)
        if self._looking:
            self.node.later(LOOK_MS, self._look)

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
                if not file.barred and core.capabilities.is_recent(peer):
                    wanted.setdefault(peer, []).append(file)
        for peer in sorted({*wanted, *self._lanes}):
            lane = self._lanes.setdefault(peer, Lane(self.node.around.streams.nodes[peer]))
            files = [file for file in wanted.get(peer, ()) if file.number in lane.ahead or peer not in file.receivers]
            lane.ahead = {file.number: lane.ahead.get(file.number, -1) for file in files}
            for file in files:
                file.receivers[peer] = None
            if not (lane.ahead or lane.said or lane.asking):
                del self._lanes[peer]
            elif not lane.asking:
                self._ask(lane)

    def _ask(self, lane: Lane) -> None:
        """Send the next request, if one is due."""
        node, streams = self.node, self.node.around.streams
        due = next((self.files[n] for n, at in lane.ahead.items() if at < self.files[n].settled), None)
        if due is not None and (lane.waits or streams.is_busy(node.name)):
            node.bite("guess_gave_way")
            due = None
        renew = bool(lane.ahead) and (lane.waits or node.clock_ms() - lane.said_ms > RENEW_MS)
        lane.asking = due is not None or renew or any(number not in lane.ahead for number in lane.said)
        if due is not None and lane.ahead[due.number] >= 0:
            chunk = due.chunks[lane.ahead[due.number]]
            due.sent.append(chunk)
            streams.guess(node, lane.peer.name, self._answered, lane, due, chunk)
        elif lane.asking:
            node.later(2 * node.around.network.latency_ms(node.name, lane.peer.name), self._answered, lane, due, b"")

    def _answered(self, lane: Lane, due: Unfinished | None, chunk: bytes) -> None:
        """Deliver a request to the receiver, or count a failure."""
        node, peer, streams = self.node, lane.peer, self.node.around.streams
        node.around.shortcuts.guessing(node.name, peer.name)
        lane.asking = False
        index = lane.ahead.get(due.number) if due is not None else None
        if due is not None and index is not None:
            lane.ahead[due.number] += 1
        if not (peer.up and not peer.stalled and streams.gets_through(node.name, peer.name)):
            self._failed(lane)
            return
        if due is not None and index is not None:
            chunk = changed(chunk, 1, streams.random) if chunk and streams.lies(node) else chunk
            peer.desk.take(node.name, due.number, due.name, index, chunk)
        lane.said = peer.desk.keep(node.name, list(lane.ahead))
        lane.said_ms, lane.failures, lane.waits = node.clock_ms(), 0, peer.blobstore.is_receiving()
        lane.ahead = {n: at for n, at in lane.ahead.items() if (at < 0 or n in lane.said) and n in self.files}
        if not lane.waits:
            self._ask(lane)

    def _failed(self, lane: Lane) -> None:
        lane.failures += 1
        if lane.failures >= FAILURES_MAX:
            self.node.bite("guess_cut_off")
            lane.ahead, lane.said, lane.failures = {}, [], 0


class Desk:
    """The receiving side, for one run of a node. A restart discards its uploads."""

    def __init__(self, node: SimNode) -> None:
        self.node = node
        self._kept = node.store.guesses
        self._kept.clear()

    def take(self, origin: NodeId, number: int, name: str, index: int, chunk: bytes) -> None:
        """Start an upload if `index` is -1; else store one of its chunks."""
        node, key = self.node, (origin, number)
        guess, fits = self._kept.get(key), node.blobstore.is_ample(2 * CHUNK_BYTES)
        allowed = node.blobstore.waste.get(origin, Waste()).allows_more(node.blobstore.seconds())
        if index < 0 and fits and self._takes(kind_in(name)) and allowed:
            self._kept[key] = Guess(name, self.node.blobstore.seconds())
            self._expire(key)
        elif guess is not None:
            guess.chunks[index] = chunk
            if not fits or (len(guess.chunks) == PROBED_CHUNKS and self._is_as_before(guess)):
                node.bite("guess_refused")
                self.node.blobstore.drop_guess(key)

    def keep(self, origin: NodeId, numbers: list[int]) -> list[int]:
        """Renew an origin's listed uploads and drop its others. Return the listed ones that exist here."""
        for key in [key for key in self._kept if key[0] == origin]:
            self._kept[key].heard_seconds = self.node.blobstore.seconds()
            if key[1] not in numbers:
                self.node.bite("guess_withdrawn")
                self.node.blobstore.drop_guess(key)
        return [number for number in numbers if (origin, number) in self._kept]

    def fill(self, record: Record, chunks: Chunks) -> None:
        """Move a matching upload into staging, once the artifact's chunk list has arrived."""
        alike = [key for key, guess in self._kept.items() if key[0] == record.origin and is_like(guess.chunks, chunks)]
        if alike:
            guess = self._kept.pop(max(alike, key=lambda key: len(self._kept[key].chunks)))
            right = proved(guess.chunks, chunks)
            self.node.blobstore.staged[record.digest].take({index: guess.chunks[index] for index in right})
            self.node.bite("guess_used" if len(right) == len(guess.chunks) else "guess_partly_wrong")

    def _takes(self, kind: str) -> bool:
        node = self.node
        barred = node.core.inbound.stopping or node.core.ctx.excluded or node.store.shared
        return not barred and node.around.fleet.receives(node.name, kind)

    def _is_as_before(self, guess: Guess) -> bool:
        around = self.node.around
        older = around.chunks.get(around.streams.differences.predecessor(self.node, guess.name), ())
        before = b"".join(older[index] for index in guess.chunks if index < len(older))
        return are_alike(before, b"".join(guess.chunks.values()))

    def _expire(self, key: tuple[NodeId, int]) -> None:
        if key in self._kept and self.node.blobstore.seconds() - self._kept[key].heard_seconds > LEASE_SECONDS:
            self.node.bite("guess_expired")
            self.node.blobstore.drop_guess(key)
        elif key in self._kept:
            self.node.later(RENEW_MS, self._expire, key)
