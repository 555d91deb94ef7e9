"""Reads a consistent state of a file that a program keeps changing, without locking it.

A *source* reports which pages have changed since they were read, or a *gap* if it cannot prove that it saw every
change. After a gap, the reader makes a *full scan*: it reads the whole file, and the sink compares each page with its
hash. The scan goes on, around the end of the file, until it has covered every page without a new gap. The reader then
rereads the changed pages until one round of them is known to belong to a single commit.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from node.sqlite.snapshot import SnapshotStoppedError

BLOCK_PAGES = 64  # read at once in a scan: 256 KiB take about 0.2 ms, so few reads overlap a commit
AT_ONCE_BYTES_MAX = 8 << 20  # a scan reads such a file into memory, which needs a pause of only a few milliseconds
ROUND_BYTES = 4 << 20  # of changed pages in memory at once
SCANS_MAX = 4  # in one attempt; the first of a new stream is slow, and so has gaps
ROUNDS_SPARE = 64  # beyond the work of those scans, for a small file
RETRY_SECONDS = 0.0002  # while the writer is in the middle of a commit

Pages = list[tuple[int, bytes | memoryview]]  # page numbers count from 0


class PageSet:
    """A set of page numbers, as one bit mask per block, so that a million pages take 2 MB."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def __bool__(self) -> bool:
        return bool(self._masks)

    def __contains__(self, page: int) -> bool:
        return bool(self.mask(page // BLOCK_PAGES) >> page % BLOCK_PAGES & 1)

    def mask(self, block: int) -> int:
        """Return the pages of one block that are in the set. Bit n stands for the block's page n."""
        return self._masks.get(block, 0)

    def update(self, pages: Iterable[int]) -> None:
        """Add pages to the set."""
        masks = self._masks
        for page in pages:
            masks[page // BLOCK_PAGES] = masks.get(page // BLOCK_PAGES, 0) | 1 << page % BLOCK_PAGES

    def take(self, count: int) -> list[int]:
        """Remove and return the lowest pages: all of them, or at least `count`."""
        taken: list[int] = []
        for block in sorted(self._masks):
            if len(taken) >= count:
                break
            mask = self._masks.pop(block)
            taken += (block * BLOCK_PAGES + bit for bit in range(mask.bit_length()) if mask >> bit & 1)
        return taken


class Source(Protocol):
    """A live file. The attributes describe the last commit that `poll` has seen. Methods raise OSError."""

    content: str
    page_bytes: int
    size: int
    changed: PageSet
    gap: bool  # set by the source, and cleared by the reader
    intact: bool  # no write can have spoiled what was read between the last two polls, unless it is in `changed`

    def poll(self) -> bool:
        """Catch up with the writer. Return False if no committed state can be read at the moment."""
        ...

    def read_block(self, block: int) -> bytes:
        """Read a block. Its pages that are in `changed` may be outdated."""
        ...

    def read_pages(self, pages: list[int]) -> tuple[Pages, list[int]]:
        """Return these pages, and the numbers of those that a later commit may have overwritten meanwhile."""
        ...

    def close(self) -> None:
        """Close the descriptors. The next poll opens them again."""
        ...


class Sink(Protocol):
    """Receives the pages that a `PageReader` reads. A page that it receives again replaces the earlier content."""

    def begin(self, page_bytes: int) -> None:
        """Note the page size. If it has changed, all earlier pages are void."""
        ...

    def block(self, block: int, content: bytes, skipped: int) -> None:
        """Take a block of a full scan, except for the pages in the mask `skipped`."""
        ...

    def pages(self, pages: Pages) -> None:
        """Take pages that may have changed, sorted by number."""
        ...


class Outcome(Enum):
    DONE = auto()  # the sink has the state of one commit
    LOCKED = auto()  # the file was in the middle of a transaction all the time
    OUTPACED = auto()  # the writer's commits kept causing gaps


@dataclass(slots=True)
class _Scan:
    """The progress of a full scan."""

    next_block: int = 0  # modulo `blocks`
    blocks_left: int = 0
    blocks: int = 0  # the size of the file at the last gap

    def restart(self, blocks: int) -> None:
        """After a gap, require every block to be read again. The scan goes on from its position."""
        self.blocks = blocks
        self.blocks_left = blocks


class PageReader:
    """Brings a sink up to date with a source. An attempt that fails keeps its progress for the next one."""

    def __init__(self, source: Source, sink: Sink) -> None:
        self.source = source
        self._sink = sink
        self._scan = _Scan()
        self._is_stable = False  # the last poll found a committed state
        self.size = 0  # the size of the file in the sink, after an attempt that is DONE
        self.gaps = 0  # so far

    @property
    def needs_scan(self) -> bool:
        """Whether a gap calls for a full scan, or one is unfinished."""
        return self.source.gap or self._scan.blocks_left > 0

    def read(self, seconds: float, stop: Callable[[], bool]) -> Outcome:
        """Make one attempt to give the sink the state of one commit.

        The attempt waits `seconds` for a transaction to end. It gives up on a fast writer once it has taken that long
        and has done the work of several full scans.
        """
        source = self.source
        began = time.monotonic()
        last_stable_at = began
        steps = 0
        self._poll()
        while True:
            if stop():
                raise SnapshotStoppedError("the snapshot was cancelled")
            now = time.monotonic()
            if not self._is_stable:
                if now - last_stable_at > seconds:
                    return Outcome.OUTPACED if steps else Outcome.LOCKED
                time.sleep(RETRY_SECONDS)
                self._poll()
                continue
            if source.gap:
                source.gap = False
                self.gaps += 1
                self._scan.restart(self._file_blocks())
            last_stable_at = now
            is_small = source.size <= AT_ONCE_BYTES_MAX
            blocks = self._scan.blocks_left if is_small else 1
            steps += max(1, blocks)
            if steps > SCANS_MAX * self._file_blocks() + ROUNDS_SPARE and now - began > seconds:
                return Outcome.OUTPACED
            self._sink.begin(source.page_bytes)
            if self._scan.blocks_left:
                self._scan_blocks(blocks)
                if is_small and not (self.needs_scan or source.changed):  # another poll could only find a new gap
                    self.size = source.size
                    return Outcome.DONE
            elif self._read_changed_pages():
                return Outcome.DONE

    def _poll(self) -> None:
        """Let the source catch up with the writer, and note whether a committed state can be read now."""
        self._is_stable = self.source.poll()

    def _file_blocks(self) -> int:
        """Return the size of the file in blocks, rounded up."""
        return -(-self.source.size // (BLOCK_PAGES * self.source.page_bytes))

    def _scan_blocks(self, count: int) -> None:
        """Read the next blocks of a full scan.

        The scan advances only if the poll afterwards shows an intact read. The sink's work follows that poll, so a
        commit during that work does not spoil these blocks.
        """
        source = self.source
        scan = self._scan
        numbers = [(scan.next_block + offset) % scan.blocks for offset in range(count)]
        blocks = [(number, source.read_block(number), source.changed.mask(number)) for number in numbers]
        self._poll()
        if not source.intact:
            return
        for number, content, outdated_pages in blocks:
            self._sink.block(number, content, outdated_pages)
            scan.next_block = number + 1
            scan.blocks_left -= 1

    def _read_changed_pages(self) -> bool:
        """Pass one round of changed pages to the sink. Return whether the sink now has the state of one commit.

        It has if this round took all changed pages, and the poll afterwards shows no gap and no later commit that may
        have overwritten one of them while it was read.
        """
        source = self.source
        size = source.size
        wanted = source.changed.take(ROUND_BYTES // source.page_bytes)
        is_last_round = not source.changed
        try:
            existing = [page for page in wanted if page * source.page_bytes < size]
            pages, overwritable = source.read_pages(existing)
            self._poll()
        except BaseException:
            source.changed.update(wanted)
            raise
        if not source.intact:
            source.changed.update(wanted)
            return False
        self._sink.pages(pages)
        self.size = size
        if not is_last_round or source.gap:
            return False
        return not any(page in source.changed for page in overwritable)


def split(block: int, content: bytes, page_bytes: int, skipped: int) -> Iterator[tuple[int, memoryview]]:
    """Yield the pages of a block that are not in the mask `skipped`."""
    view = memoryview(content)
    for bit in range(len(content) // page_bytes):
        if not skipped >> bit & 1:
            yield block * BLOCK_PAGES + bit, view[bit * page_bytes : (bit + 1) * page_bytes]
