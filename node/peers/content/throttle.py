"""Enforces the egress rate limits of `protocol.links.egress` on every thread that sends payload.

`allow` grants small pieces, to meet low limits smoothly. One waiting thread acts as the timer and wakes the others.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

from protocol.effects import PauseSends
from protocol.fleet import Priority
from protocol.links.compression import LinkSpeeds
from protocol.links.egress import UNLIMITED, WEIGHTS, Budgets, Egress, Flow
from protocol.values import Digest, NodeId

ANY = Flow()
SPECULATIVE = -1  # the transfer number of all speculative uploads
PRIORITY_HEADER = "spore-priority"  # the downloader's priority, in a GET
# A paused transfer still sends this little, so that its receiver does not close it as stalled (see `Timeouts`).
PAUSED_PIECE_BYTES, PAUSED_BYTES_PER_SECOND = 16 << 10, 2_900
Route = tuple[NodeId, Digest]  # a transfer's receiver and first digest
Describe = Callable[[NodeId], tuple[str, Priority]]


class Throttle:
    """A thread-safe egress rate limiter. `describe` returns a peer's cloud provider and configured priority."""

    def __init__(
        self, budgets: Budgets | float | None = None, describe: Describe = lambda peer: ("", "normal")
    ) -> None:
        self._describe = describe
        self._lock = threading.Lock()
        self._egress = Egress(_budgets(budgets))
        self._waiting: dict[int, threading.Condition] = {}  # by ticket; bounded by the number of sending threads
        self._timing: threading.Condition | None = None  # the condition of the thread that acts as the timer
        self._urgent: dict[Digest, list[str]] = {}  # bounded by users' requests, at a page of 1,000 each
        self._pause = PauseSends()
        self._resumed = threading.Condition(self._lock)
        self._served: dict[Route, int] = {}  # bytes since `count_served`
        self._closed = False
        self._links = LinkSpeeds()
        self.delayed_at: dict[NodeId, float] = {}  # by peer: when a rate limit last made a sender wait
        self.sent_bytes = 0  # payload since startup, after compression
        self.regular_bytes = 0  # the part of it that was not speculative

    @property
    def budgets(self) -> Budgets:
        return self._egress.budgets

    def set_rate(self, budgets: Budgets | float | None) -> None:
        """Change the limits. They also apply to threads that are already waiting."""
        with self._lock:
            self._egress.change(_budgets(budgets))
            self._wake_all()

    def pace(
        self, peer: NodeId, transfer: int, priority: str = "", digests: Sequence[Digest] = ()
    ) -> Callable[[int], int]:
        """Return the blocking rate-limit function for one transfer to one peer.

        Its priority is the one set by `urgent` for any of `digests`, else `priority` unless "normal", else the peer's.
        """
        provider, usual = self._describe(peer)
        with self._lock:
            urgent = next((self._urgent[digest][-1] for digest in digests if self._urgent.get(digest)), "")
        stated = urgent or (priority if priority != "normal" else "")
        flow = Flow(peer, provider, stated if stated in WEIGHTS else usual, transfer)
        return partial(self.allow, flow=flow, route=(peer, digests[0]) if digests else None)

    def pause(self, effect: PauseSends) -> None:
        with self._lock:
            self._pause = effect
            self._resumed.notify_all()

    def count_served(self, routes: Iterable[Route]) -> tuple[tuple[Route, int], ...]:
        """Return the bytes that the routes of the last call have carried since, and start to count these routes."""
        with self._lock:
            served, self._served = self._served, dict.fromkeys(routes, 0)
        return tuple(served.items())

    def limit_to(self, peer: NodeId) -> float:
        """Return the lowest rate limit that applies to a peer, in bytes per second, or `UNLIMITED`."""
        return self.budgets.slowest(Flow(peer, self._describe(peer)[0]))

    def speed_to(self, peer: NodeId, count_bytes: int, seconds: float) -> float | None:
        """Record what a peer's link has just carried. Return its speed or a lower limit; None if both are unknown."""
        limit = self.limit_to(peer)
        with self._lock:
            self._links.note(peer, count_bytes, seconds)
            measured = self._links.of(peer)
        return measured if limit == UNLIMITED else min(limit, measured or limit)

    @contextmanager
    def urgent(self, wanted: Mapping[Digest, str]) -> Iterator[None]:
        """Give these priorities to the artifacts' transfers that start while the context is active."""
        with self._lock:
            for digest, priority in wanted.items():
                self._urgent.setdefault(digest, []).append(priority)
        try:
            yield
        finally:
            with self._lock:
                for digest, priority in wanted.items():
                    self._urgent[digest].remove(priority)
                    if not self._urgent[digest]:
                        del self._urgent[digest]

    def allow(self, wanted_bytes: int, flow: Flow = ANY, route: Route | None = None) -> int:
        """Block until sending is allowed. Return how many of the bytes may be sent, at least one."""
        size_bytes = min(wanted_bytes, self._egress.piece_bytes(flow)) if self.budgets.of(flow) else wanted_bytes
        if route is not None:
            size_bytes = self._wait_if_paused(size_bytes, route)
        self.take(size_bytes, flow)
        return size_bytes

    def _wait_if_paused(self, size_bytes: int, route: Route) -> int:
        with self._lock:
            if self._pause.stops(route):
                size_bytes = min(size_bytes, PAUSED_PIECE_BYTES)
                seconds = size_bytes / PAUSED_BYTES_PER_SECOND
                self._resumed.wait_for(lambda: self._closed or not self._pause.stops(route), seconds)
            if route in self._served:
                self._served[route] += size_bytes
        return size_bytes

    def take(self, count_bytes: int, flow: Flow = ANY) -> None:
        """Block until `count_bytes` of payload may be sent."""
        with self._lock:
            self.sent_bytes += count_bytes
            self.regular_bytes += count_bytes if flow.transfer != SPECULATIVE else 0
            if self._closed or not self._egress.budgets.of(flow):
                return
            ticket = self._egress.ask(flow, count_bytes)
            turn = self._waiting[ticket] = threading.Condition(self._lock)
            try:
                while self._grants(ticket):
                    self.delayed_at[flow.peer] = time.monotonic()
                    self._sleep(turn)
            finally:
                self._waiting.pop(ticket, None)
                self._egress.withdraw(flow, ticket)
                self._pass_on(turn)

    def lend(self, share: float, size_bytes: int) -> float | None:
        """Reserve a share of the bandwidth for an external program. Return its rate, or None if there is no limit."""
        with self._lock:
            return self._egress.lend(share, size_bytes, time.monotonic())

    def close(self) -> None:
        """Release all waiting threads and stop limiting. Called at shutdown, when their sockets are closed."""
        with self._lock:
            self._closed = True
            self._resumed.notify_all()
            self._wake_all()

    # The methods below require the lock.

    def _grants(self, own: int) -> bool:
        """Wake the threads whose tickets are granted. Return whether the caller's ticket is still waiting."""
        for ticket in self._egress.grant(time.monotonic()):
            turn = self._waiting.pop(ticket, None)
            if turn is not None:
                turn.notify()
        return own in self._waiting and not self._closed

    def _sleep(self, turn: threading.Condition) -> None:
        if self._timing not in (None, turn):
            turn.wait()
            return
        self._timing = turn
        now = time.monotonic()
        at = self._egress.wake_at(now)
        turn.wait(None if at is None else max(at - now, 0.0002))

    def _pass_on(self, turn: threading.Condition) -> None:
        """Wake a waiting thread to be the timer, unless one is. It may depart at once, and then wakes the next."""
        if self._timing in (None, turn):
            self._timing = None
            for other in self._waiting.values():
                other.notify()
                return

    def _wake_all(self) -> None:
        for turn in self._waiting.values():
            turn.notify()


def _budgets(stated: Budgets | float | None) -> Budgets:
    return stated if isinstance(stated, Budgets) else Budgets(stated)
