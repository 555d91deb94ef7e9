"""A growing database or log, and the records that `node.capture.live` writes for it. Pages are only counted.

The stream writer, the compaction and the retention are the agent's own. A test compares the pace with the agent's.
"""

from collections.abc import Collection
from dataclasses import dataclass
from random import Random

from protocol.composites import Meta
from protocol.effects import INLINE_BYTES_MAX
from protocol.retention.live_retention import LivePolicy
from protocol.retention.versions.lineage import NOTE, STORE, STORE_HEX
from protocol.streams import marks
from protocol.streams.compaction import to_rewrite
from protocol.streams.writer import EpochWriter, MissingPartsError
from protocol.values import MODIFIED, Digest
from simulations.checks.delivery import WrittenFile
from simulations.fakes.node import SimNode
from simulations.workloads.programs import Program, RefusedError, accepted

BATCH_MS = 700
LOG_BATCH_MS = 5_000
SNAPSHOTS_PER_SECOND = 8
FIRST_PRUNE_MS = 4_000
PRUNE_MS = 30_000
PRUNE_JITTER_MS = 2_000
SAMPLE_MS = 60_000
PART_BYTES = 64 << 20
PAGE_BYTES = 4_096
HOT_PAGES = 2  # every insert changes these again: the header, and the last page of the table's tree
SAMPLE_BYTES = 64  # of the hashes of sixteen rows
POLICY = LivePolicy()


@dataclass(slots=True, eq=False)
class Segment:
    digest: Digest
    live: int  # pages
    garbage: int = 0


class LiveFile:
    def __init__(self, node: SimNode, name: str, file: WrittenFile, is_log: bool, random: Random) -> None:
        self.node = node
        self.file = file
        file.is_live = True
        self.is_log = is_log
        self.random = random
        self.size = 0
        self._writer = EpochWriter(node.core.streams, name, random)
        self._segments: list[Segment] = []
        self._lost: Collection[Digest] = ()
        self._saved_bytes = 0
        self._sample_due_ms = 0

    def grow(self, size_bytes: int) -> None:
        self.size += size_bytes
        self.node.store.other_bytes += size_bytes

    def follow(self, live_files: int) -> Program:
        """Take snapshots and prune them, on a node that has this many live files."""
        batch_ms = max(LOG_BATCH_MS if self.is_log else BATCH_MS, live_files * 1000 // SNAPSHOTS_PER_SECOND)
        schedule = self.node.env.schedule
        prune_due_ms = 0
        prune_ms = FIRST_PRUNE_MS
        yield self.random.randrange(batch_ms)
        while True:
            began_ms = schedule.now_ms
            try:
                if self.size > self._saved_bytes or self._lost:
                    yield from self._snapshot()
            except MissingPartsError as missing:
                self._lost = {*self._lost, *missing.digests}
            except RefusedError:
                self.file.is_refused = True
            if began_ms >= prune_due_ms:
                prune_due_ms = began_ms + prune_ms + self.random.randint(-PRUNE_JITTER_MS, PRUNE_JITTER_MS)
                prune_ms = min(PRUNE_MS, 2 * prune_ms)
                yield from self._prune()
            yield began_ms + batch_ms - schedule.now_ms

    def fill(self, sizes: list[int]) -> Program:
        """Take a snapshot after each of a few writes. The program then rotates to another file."""
        for size_bytes in sizes:
            self.grow(size_bytes)
            yield from self._snapshot()
            yield BATCH_MS
        yield from self._prune(ended=True)

    def _snapshot(self) -> Program:
        """Store the new pages, the hot ones, and those of the segments that are lost or due for compaction."""
        node, writer = self.node, self._writer
        size = self.size
        writes = len(self.file.unsaved_ms)
        lost = [segment for segment in self._segments if segment.digest in self._lost]
        rewritten = lost or to_rewrite(self._segments, PAGE_BYTES)
        kept = [segment for segment in self._segments if segment not in rewritten]
        pages = HOT_PAGES + size // PAGE_BYTES - sum(segment.live for segment in kept)
        if pages * PAGE_BYTES > node.store.free_bytes() or not node.blobstore.local_space():
            raise RefusedError
        while pages * PAGE_BYTES > PART_BYTES + HOT_PAGES * PAGE_BYTES:
            part = Segment(self.random.randbytes(32), PART_BYTES // PAGE_BYTES)
            accepted((yield [writer.add(part.digest, part.digest, PART_BYTES, node.spool(part.digest, PART_BYTES))]))
            kept.append(part)
            pages -= part.live
        needs = [segment.digest for segment in kept]
        accepted((yield writer.prepare(needs)))

        digest = self.random.randbytes(32)
        index_bytes = pages * PAGE_BYTES
        source = node.spool(digest, index_bytes)
        disposable = index_bytes <= INLINE_BYTES_MAX and node.core.members.has_contact()
        put = writer.index(digest, digest, index_bytes, source, needs, self._meta(size), disposable)
        (answer,) = accepted((yield [put]))
        assert answer.record is not None
        writer.committed(answer.record)
        self.file.save((*needs, digest), writes)
        if pages > HOT_PAGES:  # otherwise the next snapshot replaces all of them
            kept.append(Segment(digest, pages - HOT_PAGES, HOT_PAGES))
        self._segments = kept
        self._saved_bytes = size
        self._lost = ()
        self.file.is_refused = False

    def _meta(self, size: int) -> Meta:
        now_ms = self.node.clock_ms()
        meta: Meta = (
            (marks.CONTENT, "log" if self.is_log else marks.DATABASE),
            (marks.BYTES, size),
            ("mode", 0o644),
            (MODIFIED, now_ms * 1_000_000),
            (STORE, self.node.store.store.hex()[:STORE_HEX]),
            ("large", 1),
        )
        if self.is_log:
            return meta
        if now_ms >= self._sample_due_ms:
            self._sample_due_ms = now_ms + SAMPLE_MS
            meta += ((NOTE, f"{self.random.randbytes(SAMPLE_BYTES).hex()}/"),)
        return (*meta, ("used", size))

    def _prune(self, ended: bool = False) -> Program:
        writer = self._writer
        if self.node.core.members.has_contact():
            self._lost = writer.lost()
        epochs = writer.view.epochs(writer.stream)
        now_ms = self.node.clock_ms()
        yield writer.prune(lambda snapshots: POLICY.kept(snapshots, epochs, now_ms), ended=ended)
