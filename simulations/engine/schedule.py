"""The virtual clock and the trace of a run.

Actions that are due in the same millisecond run in the order in which they were scheduled, so a run depends only on its
seed.
"""

from collections.abc import Callable
from hashlib import blake2b
from heapq import heappop, heappush
from typing import Any

Act = Callable[..., None]
NOTES_MAX = 1_024  # hashing notes in batches is three times as fast


class Schedule:
    def __init__(self) -> None:
        self.now_ms = 0
        self.steps = 0
        self._moments: list[int] = []  # a heap of the times that have actions
        self._acts: dict[int, list[tuple[Act, tuple[Any, ...]]]] = {}  # by time, in scheduling order

    def after(self, delay_ms: int, act: Act, *args: Any) -> None:
        """Call `act(*args)` after a delay. A negative delay counts as zero."""
        at_ms = self.now_ms + delay_ms if delay_ms > 0 else self.now_ms
        acts = self._acts.get(at_ms)
        if acts is None:
            acts = self._acts[at_ms] = []
            heappush(self._moments, at_ms)
        acts.append((act, args))

    def run_until(self, at_ms: int) -> None:
        """Run all actions up to and including this time."""
        moments = self._moments
        while moments and moments[0] <= at_ms:
            self.now_ms = moments[0]
            acts = self._acts[self.now_ms]
            for act, args in acts:  # an action may append to this list
                act(*args)
            self.steps += len(acts)
            del self._acts[heappop(moments)]
        self.now_ms = max(self.now_ms, at_ms)


class Trace:
    """A hash of all events, which is the same for a seed on every machine."""

    def __init__(self, keep: int = 0) -> None:
        self._hash = blake2b(digest_size=16)
        self._notes: list[bytes] = []  # not hashed yet
        self.lines: list[str] = []  # the last `keep` lines, for debugging
        self._keep = keep

    def note(self, now_ms: int, node: str, what: str, content: bytes = b"") -> None:
        line = f"{now_ms} {node} {what}"
        self._notes.append(f"{len(line)} {len(content)} {line}".encode())
        if content:
            self._notes.append(content)
        if len(self._notes) >= NOTES_MAX:
            self._hash_notes()
        if self._keep:
            self.lines.append(line)
            del self.lines[: -self._keep]

    def _hash_notes(self) -> None:
        self._hash.update(b"".join(self._notes))
        self._notes.clear()

    def hexdigest(self) -> str:
        self._hash_notes()
        return self._hash.hexdigest()
