"""Measures the progress and the bottleneck of each transfer, for `status`, `put --wait` and the log.

Each transfer has a `Meter`, which its threads update and any thread may read. A thread is in one phase at a time. Its
CPU time counts as `CPU` and the rest as waiting in that phase. The phase with the most time is the bottleneck. A
stalled transfer reports its current phase instead.
"""

import threading
import time
from dataclasses import dataclass
from typing import NamedTuple

from node.base.host.thread_clock import thread_seconds
from protocol.errors import Code, Reason
from protocol.transfers.outbound import RECEIPT_MS_MAX, UPLOAD_BYTES_PER_SECOND_MIN

QUEUED, CONNECTING, DISK, LIMIT, CPU = "a free thread", "connecting", "disk", "bandwidth limit", "CPU"
NETWORK, LINK, PEER = "peer or link", "link", "peer"  # only a sender can distinguish peer from link (see Stream)
STALLED_SECONDS = 120.0  # without a byte from the peer; streams time out earlier, but a hung DNS lookup does not
LOGGED_BYTES_MIN = 64 << 20  # transfers of this size are logged: one line per several seconds of work
_STILL_SECONDS = 2.0  # after this long without a byte, the current phase is reported


@dataclass(frozen=True, slots=True)
class Progress:
    """A snapshot of one transfer's progress, for the socket API. Times are in seconds, relative to now."""

    transfer: int
    peer: str
    direction: str  # "out", "in" (an upload to this node) or "fetch"
    bytes_done: int
    bytes_total: int
    running_seconds: float
    still_seconds: float  # since the last byte was transferred
    waits_for: str
    left_seconds: float  # until the deadline

    def overdue(self) -> str:
        """Return why the transfer should be cancelled now, or "" if it may continue."""
        if self.left_seconds < 0:
            why = f"not done within the {self.running_seconds:.0f} s limit for {self.bytes_total} bytes"
        elif self.waits_for in (CONNECTING, NETWORK, LINK, PEER) and self.still_seconds > STALLED_SECONDS:
            why = f"stalled: no byte for {self.still_seconds:.0f} s, waiting for {self.waits_for}"
        else:
            return ""
        return Reason(Code.TIMEOUT, why)

    def message(self, name: str) -> str:
        """Return the log message for a finished transfer."""
        rate = self.bytes_done / max(self.running_seconds, 0.001) / 1e6
        moved = f"{self.bytes_done} bytes in {self.running_seconds:.1f} s, {rate:.0f} MB/s"
        towards = "to" if self.direction == "out" else "from"
        return f"{name} {towards} {self.peer}: {moved}; bottleneck: {self.waits_for}"


class _Clock(NamedTuple):
    """A thread's current phase, and the monotonic and CPU time at which it entered the phase."""

    phase: str
    entered: float
    cpu: float


class Meter:
    """Measures one transfer. Byte counts are payload only."""

    def __init__(self, transfer: int, peer: str, direction: str, bytes_total: int) -> None:
        self.transfer, self.peer, self.direction, self.bytes_total = transfer, peer, direction, bytes_total
        self.bytes_done = 0
        self._lock = threading.Lock()
        self._started = self._moved = time.monotonic()
        self._phase = QUEUED  # the phase most recently entered by any thread
        self._clocks: dict[int, _Clock] = {}
        self._spent_seconds = dict.fromkeys((QUEUED, CONNECTING, NETWORK, LINK, PEER, DISK, LIMIT, CPU), 0.0)

    def start(self) -> None:
        """Start the clock for the transfer's time limit. Called when a worker thread picks up the transfer."""
        self.enter(CONNECTING)
        with self._lock:
            self._started = self._moved = time.monotonic()

    def enter(self, phase: str) -> None:
        """Attribute the calling thread's time from now on to `phase`, such as disk or network."""
        cpu = thread_seconds()
        with self._lock:
            self._clocks[threading.get_ident()] = _Clock(phase, *self._charge(cpu))
            self._phase = phase

    def leave(self) -> None:
        """Stop counting the calling thread's time."""
        cpu = thread_seconds()
        with self._lock:
            self._charge(cpu)
            self._clocks.pop(threading.get_ident(), None)

    def moved(self, count_bytes: int) -> None:
        with self._lock:
            self.bytes_done += count_bytes
            self._moved = time.monotonic()

    def read(self) -> Progress:
        now = time.monotonic()
        still_seconds = now - self._moved
        longest = max(sorted(self._spent_seconds), key=self._spent_seconds.__getitem__)
        return Progress(
            transfer=self.transfer,
            peer=self.peer,
            direction=self.direction,
            bytes_done=min(self.bytes_done, self.bytes_total),
            bytes_total=self.bytes_total,
            running_seconds=now - self._started,
            still_seconds=still_seconds,
            waits_for=self._phase if still_seconds > _STILL_SECONDS or self._phase == QUEUED else longest,
            left_seconds=allowed_seconds(self.bytes_total) + self._started - now,
        )

    def _charge(self, cpu: float) -> tuple[float, float]:
        """Add this thread's elapsed time to the CPU and phase totals. Return the current monotonic and CPU time."""
        now = time.monotonic()
        clock = self._clocks.get(threading.get_ident())
        if clock is not None:
            computed = min(cpu - clock.cpu, now - clock.entered)
            self._spent_seconds[CPU] += computed
            self._spent_seconds[clock.phase] += now - clock.entered - computed
        return now, cpu


def allowed_seconds(size_bytes: int) -> float:
    """Return the time limit of a transfer. The peer uses the same formula (protocol/transfers/outbound.py)."""
    return RECEIPT_MS_MAX / 1000 + size_bytes / UPLOAD_BYTES_PER_SECOND_MIN
