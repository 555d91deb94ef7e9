"""Progress of long commands on stderr: amount, rate, time left, and the reason for a stall.

On a terminal the display is redrawn in place. In a pipe or a file, only commands that may run for an hour log it.
"""

import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from textwrap import wrap
from typing import Any, Self

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.base.render.text import amount, counted, in_bytes, in_time, plain

REDRAW_SECONDS = 0.1  # faster redraws flicker
POLL_SECONDS = 0.5  # between requests to the agent, each of which costs it a few hundred microseconds
LOGGED_SECONDS = 10.0  # the usual interval between progress lines in a pipe or a file
STALLED_SECONDS = 2.0  # without progress; shorter pauses are normal
RATE_WINDOW_SECONDS = 5.0  # short, so that the start-up or an old stall does not distort the rate


@dataclass(frozen=True, slots=True)
class Position:
    """The progress of a command. `total` is 0 if unknown. `unit` is "bytes" or another plural noun."""

    done: float
    total: float = 0
    unit: str = "bytes"
    why: str = ""


class RateMeter:
    """Measures the rate of a counter over the last `RATE_WINDOW_SECONDS`."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque()

    def add(self, now: float, done: float) -> tuple[float, float]:
        """Add a sample. Return the rate per second, and the length of the period that it covers."""
        if self._samples and done < self._samples[-1][1]:  # the counter restarted, as when a put begins to replicate
            self._samples.clear()
        self._samples.append((now, done))
        while now - self._samples[0][0] > RATE_WINDOW_SECONDS and len(self._samples) > 2:
            self._samples.popleft()
        then, before = self._samples[0]
        return (done - before) / (now - then) if now > then else 0.0, now - then


class Display:
    """Redraws lines on a terminal. Elsewhere it prints them every `logged_seconds`, or never if that is 0.

    With `delay`, the first lines appear only after one such interval. Any thread may draw.
    """

    def __init__(self, logged_seconds: float = 0, delay: bool = False) -> None:
        self._terminal = sys.stderr.isatty()
        self.shown = self._terminal or logged_seconds > 0
        self._pause_seconds = REDRAW_SECONDS if self._terminal else logged_seconds
        self._drawn_at = time.monotonic() if delay else -math.inf
        self._erase = ""  # the escape sequence that removes the lines on the screen
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    def draw(self, make_lines: Callable[[], list[str]]) -> None:
        with self._lock:
            if not self.shown or time.monotonic() - self._drawn_at < self._pause_seconds:
                return
            self._drawn_at, lines = time.monotonic(), [plain(line) for line in make_lines()]
            if not self._terminal:
                print(*lines, sep="\n", file=sys.stderr, flush=True)
                return
            columns, rows = os.get_terminal_size(sys.stderr.fileno())
            # A long line is wrapped, not cut, because it ends with the limit that the command waits for.
            width = max(1, (columns or 80) - 1)
            lines = [part for line in lines for part in wrap(line, width)][: max(1, (rows or 24) - 1)]
            print((self._erase or "\r\x1b[2K") + "\n".join(lines), end="", file=sys.stderr, flush=True)
            self._erase = "\r\x1b[2K" + "\x1b[A\x1b[2K" * (len(lines) - 1)

    def clear(self) -> None:
        """Erase the lines, so that other output can follow."""
        with self._lock, suppress(OSError):  # the terminal may have been closed
            print(self._erase, end="", file=sys.stderr, flush=True)
            self._erase = ""


class ProgressLine(Display):
    """Shows a `Position` as one labelled line."""

    def __init__(self, label: str, *, logged_seconds: float = 0, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(logged_seconds)
        self._label, self._clock, self._meter = label, clock, RateMeter()

    def show(self, position: Position) -> None:
        self.draw(lambda: [f"{self._label}  {self.describe(position)}"])

    def describe(self, position: Position) -> str:
        """Return the line without its label: `512.0 MiB of 1.0 GiB, 48.0 MiB/s, 11 s left, being sent to node-b`."""
        rate, seconds = self._meter.add(self._clock(), position.done)
        parts = [_amount(position)]
        if rate > 0:
            parts.append(f"{in_bytes(rate)}/s" if position.unit == "bytes" else f"{rate:,.1f} {position.unit}/s")
            if position.total > position.done:
                parts.append(f"{in_time((position.total - position.done) / rate)} left")
        elif seconds >= STALLED_SECONDS and 0 < position.done < position.total:
            parts.append("stalled")
        if position.why:
            parts += [position.why]
        return ", ".join(parts)


def _amount(position: Position) -> str:
    if position.unit == "bytes":
        return in_bytes(position.done) + (f" of {in_bytes(position.total)}" if position.total else "")
    total = f" of {position.total:,.0f}" if position.total else ""
    return f"{position.done:,.0f}{total} {position.unit}"


@contextmanager
def watching(directory: Path, line: ProgressLine, poll: Callable[[Client], Position]) -> Iterator[None]:
    """Poll the agent for progress in a thread with its own connection, while the body waits for its response."""
    if not line.shown:
        yield
        return

    def watch(stop: threading.Event) -> None:
        with suppress(CommandError, OSError), Client(directory) as client:  # the body's request reports any failure
            while not stop.wait(POLL_SECONDS):
                line.show(poll(client))

    with updating(line, watch):
        yield


@contextmanager
def updating(line: ProgressLine, update: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run `update` in a thread during the block, and then erase the line. It must return once its event is set."""
    stop = threading.Event()
    thread = threading.Thread(target=update, args=[stop], daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        line.clear()


class ReplicationProgress:
    """Polls the bytes that other nodes have received of one artifact or, without `name`, of all pending ones."""

    def __init__(self, name: str = "", copies: int = 0) -> None:
        self._name, self._copies = name, copies
        self._total = 0  # the largest backlog so far, because the agent counts only pending artifacts

    def __call__(self, client: Client) -> Position:
        if not self._name:
            return self._backlog(client)
        facts = client.ask("progress", name=self._name, copies=self._copies)
        why = f"{facts['copies']} of {self._copies} copies, {facts['why'] or 'waiting'}"
        return Position(facts["bytes_done"], facts["bytes_total"], why=why)

    def _backlog(self, client: Client) -> Position:
        facts = client.ask("progress")
        self._total = max(self._total, facts["bytes_total"])
        done = self._total - facts["bytes_total"] + facts["bytes_done"]
        return Position(done, self._total, why=facts["why"] or f"{counted(facts['artifacts'], 'artifact')} at risk")


def uploading(client: Client) -> Position:
    """Return the bytes that this node has uploaded to its buckets, and what is still pending."""
    buckets = [place for place in client.ask("status")["external"] if "url" in place]
    left = {key: sum(place["waiting"][key] for place in buckets) for key in ("artifacts", "bytes")}
    why = next((place["why"] for place in buckets if place["why"]), f"{amount(left)}, not backed up yet")
    return Position(sum(place["sent_bytes"] for place in buckets), why=why)


def stream_result(directory: Path, label: str, request: str, **arguments: Any) -> dict[str, Any]:
    """Send a request that streams progress rows, show them, and return its final result."""
    result = {}
    with ProgressLine(label) as line, Client(directory) as client:
        for row in client.rows(request, **arguments):
            if row.pop("result", None):
                result = row
            else:
                line.show(Position(row["bytes"], row["bytes_total"], why=row.get("why", "")))
    return result
