"""The watcher's queues of files that may be ready: one to examine now, and one to examine after the settle time."""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice

from node.base.files.stability import FileIdentity
from node.ingest.root.gathering import TOGETHER_MAX, Gathering

CANDIDATES_MAX = 65_536  # per queue, about 20 MB; the next scan finds the files that did not fit
SCAN_AHEAD_MAX = 4096  # a scan pauses above this queue length, so that it cannot crowd out events
BATCH_CANDIDATES = 256  # examined per call to a thread: about 10 ms of system calls


@dataclass(frozen=True, slots=True)
class Candidate:
    """A file that may be ready to ingest. `created` means that an event reported its creation but not its close.

    If the kernel cannot detect writers, `identity` is its last stat and `looked_at_seconds` when that was first seen.
    """

    path: str
    kind: str
    live: bool
    created: bool = False
    identity: FileIdentity | None = None
    looked_at_seconds: float = 0.0
    closed_at_seconds: float | None = None  # set while it waits for the other files of a possible checkpoint
    unnoticed_seconds: float = 0.0  # if a scan found it: for how long it may have been written before
    deadline: float = -math.inf  # if it is probably a small new file: until when it may wait for the next ones


class Candidates:
    """Two FIFO queues without duplicates. Used on the event loop only."""

    def __init__(self, settle_seconds: float, clock: Callable[[], float]) -> None:
        self._settle_seconds, self._clock = settle_seconds, clock
        self._now: dict[str, Candidate] = {}
        self._later: dict[str, tuple[float, Candidate]] = {}  # ordered by due time, because all wait equally long
        self._in_hand: dict[str, None] = {}  # the batch being examined
        self._added, self._taken = asyncio.Event(), asyncio.Event()
        self.gathering = Gathering()

    def __len__(self) -> int:
        return len(self._now) + len(self._later) + len(self._in_hand)

    def __iter__(self) -> Iterator[str]:
        return iter([*self._in_hand, *self._now, *self._later])

    def is_next(self, path: str) -> bool:
        """Return whether a path is being examined, or will be without waiting for the settle time."""
        return path in self._now or path in self._in_hand

    def add(self, candidate: Candidate, *, hurry: bool = True) -> bool:
        """Queue a path to examine; return False if the queue is full. Without `hurry`, a delayed path stays delayed."""
        path = candidate.path
        if not hurry and path in self._later:
            due_seconds, waiting = self._later[path]
            self._later[path] = (due_seconds, _merged(waiting, candidate))
            return True
        earlier = self._now.get(path) or self._later.pop(path, (0.0, None))[1]
        if earlier is None and len(self._now) >= CANDIDATES_MAX:
            return False
        self._now[path] = candidate if earlier is None else _merged(earlier, candidate)
        self._added.set()
        return True

    def gathered(self) -> list[str]:
        """Return the small files that wait for the next ones."""
        return [path for path, candidate in self._now.items() if candidate.deadline > -math.inf]

    def end_gathering(self) -> None:
        """End the wait of the queued small files. One file that may not wait takes the others with it."""
        first = next(iter(self._now.values()), None)
        if first is not None:
            self.add(replace(first, deadline=-math.inf))

    def again(self, candidate: Candidate) -> None:
        """Queue a path for after the settle time, unless a newer event has already queued it."""
        newer = self._now.get(candidate.path)
        if newer is not None:
            self._now[candidate.path] = _merged(candidate, newer)
            return
        if len(self._later) >= CANDIDATES_MAX:
            return
        self._later.pop(candidate.path, None)
        self._later[candidate.path] = (self._clock() + self._settle_seconds, candidate)
        self._added.set()

    async def due(self) -> list[Candidate]:
        """Mark the previous batch as done, wait for the next one, and return it."""
        self._in_hand = {}
        while True:
            self._added.clear()
            self._promote()
            deadline = self._deadline()
            due_seconds = self.gathering.due_at(deadline) if self._now else math.inf
            if due_seconds <= self._clock():
                break
            await self._wait_for_work(due_seconds)
        self.gathering.note_departure(self._clock(), deadline)
        batch = [self._now.pop(path) for path in list(islice(self._now, BATCH_CANDIDATES))]
        self._in_hand = dict.fromkeys(candidate.path for candidate in batch)
        self._taken.set()
        return batch

    async def space(self) -> None:
        """Wait until the queue is short enough for a directory scan to add more files."""
        while len(self._now) > SCAN_AHEAD_MAX:
            self._taken.clear()
            await self._taken.wait()

    def _promote(self) -> None:
        now_seconds = self._clock()
        for path, (due_seconds, candidate) in list(islice(self._later.items(), BATCH_CANDIDATES)):
            if due_seconds > now_seconds:
                return
            del self._later[path]
            self._now.setdefault(path, candidate)

    def _deadline(self) -> float:
        """Return when the next batch leaves at the latest. The most urgent file takes the others with it."""
        if len(self._now) >= TOGETHER_MAX:
            return -math.inf
        return min((candidate.deadline for candidate in self._now.values()), default=math.inf)

    async def _wait_for_work(self, due_seconds: float) -> None:
        later_seconds, _ = next(iter(self._later.values()), (math.inf, None))
        until_seconds = min(due_seconds, later_seconds)
        wait_seconds = None if until_seconds == math.inf else max(0.0, until_seconds - self._clock())
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_seconds):
                await self._added.wait()


def _merged(earlier: Candidate, later: Candidate) -> Candidate:
    """Merge two queue entries for one path, keeping the stat and time recorded in the earlier one."""
    live = earlier.live or later.live
    created = earlier.created and later.created
    return replace(earlier, live=live, created=created, deadline=min(earlier.deadline, later.deadline))
