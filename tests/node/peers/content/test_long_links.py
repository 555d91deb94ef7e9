"""One large upload uses several connections, and downloads report the round trip that sizes their requests."""

import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from node.peers.content import inbox, tls_socket, uploader
from node.peers.content.client import Job
from node.peers.content.round_trips import RoundTrips
from node.peers.content.store import read_checked
from node.peers.content.stream import StreamBrokenError
from node.peers.content.uploader import UploadRejectedError, begin_push
from protocol.effects import Pull
from protocol.links.parallelism import (
    CONNECTIONS_MAX,
    FAR_CONNECTIONS,
    NEAR_CONNECTIONS,
    WIDE_CONNECTIONS_MAX,
    connections_for,
)
from protocol.values import ChunkRange, Record
from storage.blobstore.blobs import Blob
from tests.support.components.bulk_world import (
    GENEROUS_SECONDS,
    MIB,
    Node,
    Pusher,
    World,
    content_of,
    fails,
    parcels,
    push,
)

CONTENT = content_of(24 * MIB + 5)
MEASURED_MS = RoundTrips.ms_to  # the fixtures replace it


@dataclass
class Reads:
    """Stops each sending thread at a chunk until `FAR_CONNECTIONS` have one, then runs `on_side` in side threads."""

    on_side: Callable[[memoryview], None] = lambda view: None
    together: threading.Event = field(default_factory=threading.Event)
    threads: set[threading.Thread] = field(default_factory=set)
    offsets: list[int] = field(default_factory=list)

    def __call__(self, blob: Blob, view: memoryview, offset: int) -> None:
        read_checked(blob, view, offset)
        self.offsets.append(offset)
        self.threads.add(threading.current_thread())
        if len(self.threads) >= FAR_CONNECTIONS:
            self.together.set()
        assert not offset or self.together.wait(GENEROUS_SECONDS), "too few connections"
        if threading.current_thread().name == "bulk-side":
            self.on_side(view)


@pytest.fixture
def record(a: Node, monkeypatch: pytest.MonkeyPatch) -> Record:
    monkeypatch.setattr(RoundTrips, "ms_to", lambda self, peer: 150)
    return a.blobs.hold(CONTENT)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Reads:
    monkeypatch.setattr(uploader, "read_checked", made := Reads())
    return made


@pytest.mark.costly
def test_a_distant_upload_has_chunks_in_flight_on_several_connections_and_sends_each_once(
    a: Node, b: Node, record: Record, reads: Reads
) -> None:
    push(a, b, 1, parcels([record]))
    assert not a.heard.upload_end().error
    assert b.heard.arrival().complete == (record,)
    assert b.blobs.arrived_bytes(record) == CONTENT
    assert sorted(reads.offsets) == list(range(0, len(CONTENT), MIB))
    assert FAR_CONNECTIONS <= b.port.accepted <= CONNECTIONS_MAX
    assert len(b.heard.arrived) == 1


@pytest.mark.costly
def test_a_broken_side_connection_fails_the_upload_and_the_next_one_resumes(
    a: Node, b: Node, record: Record, reads: Reads
) -> None:
    def break_off(view: memoryview) -> None:
        raise StreamBrokenError("the link was cut")

    reads.on_side = break_off
    push(a, b, 1, parcels([record]))
    assert "the link was cut" in a.heard.upload_end().error
    assert not b.heard.arrival().complete
    assert b.blobs.missing(record)[0].first > 0
    reads.on_side = lambda view: None
    push(a, b, 2, parcels([record]))
    assert b.heard.arrival(2).complete == (record,)
    assert b.blobs.arrived_bytes(record) == CONTENT


@pytest.mark.costly
def test_wrong_bytes_on_a_side_connection_are_named_in_the_result(
    a: Node, b: Node, record: Record, reads: Reads
) -> None:
    once = threading.Lock()

    def damage(view: memoryview) -> None:
        view[0] ^= once.acquire(blocking=False)

    reads.on_side = damage
    push(a, b, 1, parcels([record]))
    assert "wrong bytes" in fails(b.heard.arrival())[record.digest]


@pytest.mark.costly
@pytest.mark.parametrize("why", ["busy receiver", "rate limit"])
def test_one_connection_carries_the_upload_if_more_are_refused_or_useless(
    a: Node, b: Node, record: Record, reads: Reads, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    reads.together.set()
    if why == "busy receiver":
        monkeypatch.setattr(inbox, "SIDES_MAX", 0)
    else:
        monkeypatch.setattr(a.throttle, "limit_to", lambda peer: 3 * MIB)
    push(a, b, 1, parcels([record]))
    assert b.heard.arrival().complete == (record,)
    assert not a.heard.upload_end().error
    assert len(reads.threads) == 1
    assert not any(breaker["failures"] for breaker in a.breakers.facts())


@pytest.mark.costly
def test_side_connections_need_a_running_upload_of_their_own_node_and_end_with_it(
    world: World, a: Node, b: Node, record: Record
) -> None:
    def side(node: Node) -> Pusher:
        pusher = Pusher(node, b, 1)
        try:
            begin_push(pusher.connection, 1, is_side=True)
        except StreamBrokenError:
            pusher.close()
            raise
        return pusher

    b.server.inbox.expect("a", 1, parcels([record]))
    with pytest.raises(UploadRejectedError):
        side(a)
    main = Pusher(a, b, 1).begin()
    with pytest.raises(UploadRejectedError):
        side(world.node("c"))
    sides = [side(a) for _ in range(WIDE_CONNECTIONS_MAX - 1)]
    with pytest.raises(StreamBrokenError, match="no connection to spare"):
        side(a)
    main.close()
    for pusher in sides:
        with pytest.raises(StreamBrokenError, match=r"closed|broke"):
            pusher.connection.read_response(GENEROUS_SECONDS)
        pusher.close()


@pytest.mark.costly
def test_a_pull_reports_the_round_trip(a: Node, b: Node, record: Record) -> None:
    b.transfers.pulling.pull(Pull(1, 1, record, "a", ChunkRange(0, 1)))
    assert b.heard.pull_end(1).round_trip_ms == 150


def test_the_round_trip_is_the_shortest_wait_for_a_response(a: Node, b: Node) -> None:
    trips, job = a.connections.round_trips, Job()
    trips.note("b", 1000.0)
    connection = a.connections.take("b", job)
    connection.get("/v1/none", {})
    a.connections.drop(connection, job)
    trips.note("b", 2000.0)
    assert MEASURED_MS(trips, "b") < 1_000_000


def test_slow_and_near_links_get_few_connections() -> None:
    assert connections_for(0, 0) == connections_for(1, 25_000_000) == NEAR_CONNECTIONS
    assert connections_for(150, 400_000) == FAR_CONNECTIONS
    assert connections_for(150, 20_000_000) == connections_for(1, 625_000_000) == CONNECTIONS_MAX


def test_only_a_long_link_asks_for_bbr(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[object] = []

    class Recording(socket.socket):
        def setsockopt(self, *arguments: object) -> None:  # type: ignore[override]
            asked.append(arguments[-1])
            raise PermissionError  # as in a container

    with Recording() as sock:
        tls_socket.tolerate_loss(sock)
        assert not asked
        monkeypatch.setattr(tls_socket, "_LONG_MICROSECONDS", 0)
        tls_socket.tolerate_loss(sock)
    assert asked == [b"bbr"]
