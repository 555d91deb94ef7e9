"""The connections of an upload follow its `Widening`, within the limits of both nodes."""

import threading
from collections import Counter
from collections.abc import Iterator
from queue import Queue

import pytest

from node.peers.content.inbox import SIDES_MAX, Inbox, NoSpareConnectionError
from node.peers.content.parallel_upload import EXTRA_MAX, SharedChunks
from protocol.links.egress import UNLIMITED
from protocol.links.parallelism import CONNECTIONS_MAX, WIDE_CONNECTIONS_MAX, Widening
from tests.support.components.bulk_world import GENEROUS_SECONDS, parcels
from tests.support.core.cores import record

CHUNKS = 1_000


@pytest.fixture(autouse=True)
def widest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Widening, "limit", WIDE_CONNECTIONS_MAX)


class Upload:
    """An upload whose side connections wait for `go`. Those above `accepted_max` are refused."""

    def __init__(
        self, extras: threading.Semaphore, accepted_max: int = WIDE_CONNECTIONS_MAX, rate_limit: float = UNLIMITED
    ) -> None:
        self.accepted_max = accepted_max
        self.rate_limit = rate_limit
        self.go = threading.Event()
        self.dialled: Queue[tuple[int, threading.Thread]] = Queue()
        self.sent: list[tuple[int, int]] = []  # the connection and the chunk
        self.shared = SharedChunks(range(CHUNKS), 50, lambda: self.rate_limit, extras, self._side)
        self.main: Iterator[int] = self.shared.lead()

    def send(self, chunks: int) -> None:
        self.sent += [(1, next(self.main)) for _ in range(chunks)]

    def finish(self, sides: int) -> list[int]:
        """Let the side connections send the rest, and return their numbers."""
        self.go.set()
        dialled = [self.dialled.get(timeout=GENEROUS_SECONDS) for _ in range(sides)]
        for _, thread in dialled:
            thread.join(GENEROUS_SECONDS)
        self.sent += [(1, index) for index in self.main]
        self.shared.wait()
        assert self.dialled.empty()
        assert sorted(index for _, index in self.sent) == list(range(CHUNKS))
        return sorted(number for number, _ in dialled)

    def _side(self, shared: SharedChunks, number: int) -> None:
        self.dialled.put((number, threading.current_thread()))
        if number <= self.accepted_max:
            with shared.sending(number):
                self.go.wait(GENEROUS_SECONDS)
                self.sent += [(number, index) for index in shared.taken(number)]


def test_all_uploads_share_the_extra_connections_and_return_them() -> None:
    extras = threading.Semaphore(EXTRA_MAX)
    first, second, third = Upload(extras), Upload(extras), Upload(extras)
    first.send(2)
    second.send(2)
    assert second.finish(CONNECTIONS_MAX - 1)[-1] == CONNECTIONS_MAX
    assert first.finish(WIDE_CONNECTIONS_MAX - 1)[-1] == WIDE_CONNECTIONS_MAX
    third.send(2)
    assert third.finish(WIDE_CONNECTIONS_MAX - 1)[-1] == WIDE_CONNECTIONS_MAX


def test_a_refused_connection_is_not_dialled_again() -> None:
    upload = Upload(threading.Semaphore(EXTRA_MAX), accepted_max=CONNECTIONS_MAX)  # as with a receiver of 0.9.0
    upload.send(100)
    assert upload.finish(WIDE_CONNECTIONS_MAX - 1) == list(range(2, WIDE_CONNECTIONS_MAX + 1))


def test_connections_above_a_lowered_limit_take_no_more_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    upload = Upload(threading.Semaphore(EXTRA_MAX))
    upload.send(2)
    monkeypatch.setattr(Widening, "limit", 1)
    upload.finish(WIDE_CONNECTIONS_MAX - 1)
    assert {number for number, _ in upload.sent} == {1}


def test_a_running_upload_gets_connections_when_its_rate_limit_is_lifted() -> None:
    upload = Upload(threading.Semaphore(EXTRA_MAX), rate_limit=1 << 20)
    upload.send(2)
    upload.rate_limit = UNLIMITED
    upload.send(1)
    assert upload.finish(WIDE_CONNECTIONS_MAX - 1)[-1] == WIDE_CONNECTIONS_MAX


def test_a_wide_upload_leaves_side_connections_for_other_nodes() -> None:
    inbox = Inbox(lambda arrived: None)
    sides = []
    for peer in "abcde":
        inbox.expect(peer, 1, parcels([record("model/a", 5)]))
        inbox.claim(peer, 1, lambda: None)
        with pytest.raises(NoSpareConnectionError):  # noqa: PT012
            while side := inbox.claim_side(peer, 1, lambda: None):
                sides.append(side)
    counts = Counter(side.peer for side in sides)
    assert counts["a"] == WIDE_CONNECTIONS_MAX - 1
    assert counts["b"] == counts["c"] == CONNECTIONS_MAX - 1
    assert counts.total() == SIDES_MAX
    inbox.finish(sides[0], "")
    assert inbox.claim_side("e", 1, lambda: None) is not None
