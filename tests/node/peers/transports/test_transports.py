"""aria2 with the real program, relays, and the behaviour that all transports share."""

import os
import sys
from pathlib import Path

import pytest

from node.peers.content.client import Job
from node.peers.transports import aria2, rsync, selection
from node.peers.transports.relay_server import RelayServer
from node.peers.transports.subprocesses import lacking
from protocol.chunks import CHUNK_BYTES
from protocol.values import Record
from tests.support.components.bulk_world import MIB, Node, World, leaves_of, record_of
from tests.support.components.transports import (
    CONTENT,
    GENEROUS_SECONDS,
    Fetcher,
    _below,
    _when,
    _written,
)
from tests.support.servers.sshd import closed_port

pytestmark = pytest.mark.system

# --- aria2 ---


@pytest.fixture
def two_sources(world: World, monkeypatch: pytest.MonkeyPatch) -> tuple[Fetcher, Record, Node, Node]:
    if not selection or lacking("aria2c"):
        pytest.skip("aria2c is not installed")
    monkeypatch.setattr(selection, "ARIA2_BYTES_MIN", 4 * MIB)
    a, c, b = world.node("a"), world.node("c"), world.node("b")
    record = a.blobs.hold(CONTENT)
    c.blobs.hold(CONTENT)
    return Fetcher(b), record, a, c


@pytest.mark.main
def test_aria2_fetches_from_several_nodes_at_once(two_sources: tuple[Fetcher, Record, Node, Node]) -> None:
    fetcher, record, _, _ = two_sources
    assert fetcher.fetch(record, "a", "c") == ""
    assert fetcher.has(record, CONTENT)
    assert fetcher.by(record) == [("aria2", True)]
    assert not _below(os.getpid(), "aria2c")


def test_aria2_continues_when_one_of_its_sources_dies(two_sources: tuple[Fetcher, Record, Node, Node]) -> None:
    fetcher, record, a, c = two_sources
    a.throttle.set_rate(4.0 * MIB)
    c.throttle.set_rate(4.0 * MIB)

    def die() -> None:
        c.port.close()
        assert c.server.stop(GENEROUS_SECONDS)
        a.throttle.set_rate(None)

    timer = _when(lambda: _written(fetcher.scratch_root) > MIB, die)
    assert fetcher.fetch(record, "a", "c") == ""
    timer.join()
    assert fetcher.has(record, CONTENT)


@pytest.mark.main
def test_chunks_that_aria2_got_wrong_are_refetched_over_the_bulk_protocol(
    two_sources: tuple[Fetcher, Record, Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    """aria2 does not verify chunks, so its output is corrupted here. The sources themselves are correct."""
    fetcher, record, _, _ = two_sources
    honest = aria2.absorb

    def spoiled(context: object, request: object, scratch: object) -> str:
        with scratch.file.open("r+b") as file:  # type: ignore[attr-defined]
            file.seek(5 * CHUNK_BYTES)
            file.write(b"HTTP/1.1 502 Bad Gateway")
        return honest(context, request, scratch)  # type: ignore[arg-type]

    monkeypatch.setattr(aria2, "absorb", spoiled)
    assert fetcher.fetch(record, "a", "c") == ""
    assert fetcher.has(record, CONTENT)
    assert fetcher.by(record) == [("aria2", False), ("p2p_http", True)]


def test_a_full_disk_stops_aria2_before_it_starts(two_sources: tuple[Fetcher, Record, Node, Node]) -> None:
    fetcher, record, _, _ = two_sources
    fetcher.refusal = "less than min_free_bytes (1073741824) would stay free"
    assert fetcher.fetch(record, "a", "c") == ""  # the bulk protocol needs no scratch space
    assert fetcher.by(record) == [("aria2", False), ("p2p_http", True)]


def test_aria2_presents_this_nodes_certificate(two_sources: tuple[Fetcher, Record, Node, Node]) -> None:
    fetcher, record, a, c = two_sources
    for node in (a, c):
        node.revocations["b"] = 1 << 40  # revokes every certificate issued before that time
    fetcher.fetch(record, "a", "c")
    assert fetcher.by(record) == [("aria2", False), ("p2p_http", False)]
    assert any(reason == "revoked" or "revoked" in message for reason, _, message in a.heard.refused + c.heard.refused)


# --- relay ---


class CarryingNode:
    """Node c, a relay that reaches both sides. Its fetch completes when the test calls `come`."""

    def __init__(self, node: Node, most: int = 4) -> None:
        from concurrent.futures import Future

        self.node = node
        self.futures: dict[bytes, Future[Record]] = {}
        self.most = most

        def bring(digest: bytes) -> Future[Record]:
            return self.futures.setdefault(digest, Future())

        self.relay_server = node.server.relay_server = RelayServer(
            node.name,
            node.blobs.blobstore,
            bring,
            lambda digest: 0,
            lambda: self.most,
            lambda report: node.heard.add(node.heard.reports, report),
        )

    def come(self, record: Record, content: bytes) -> None:
        partial = self.node.blobs.partial(record)
        if record.size <= CHUNK_BYTES:
            assert self.node.blobs.arrive_small([(record, content)]) == []
        else:
            partial.set_leaves(leaves_of(content))
            for index in range(0, -(-record.size // CHUNK_BYTES)):
                partial.write_chunk(index, content[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES])
        partial.close()
        self.futures[record.digest].set_result(record)


@pytest.mark.main
@pytest.mark.parametrize("size", [5, 9 * MIB + 5])
def test_a_relay_forwards_an_artifact_and_does_not_keep_it(world: World, size: int) -> None:
    content = CONTENT[:size]
    b, c = world.node("b"), world.node("c")
    carrying = CarryingNode(c)
    fetcher = Fetcher(b, relays=("c",))
    record = record_of(content)
    timer = _when(lambda: record.digest in carrying.futures, lambda: carrying.come(record, content))
    assert fetcher.fetch(record, "a") == ""  # no address of a is known
    timer.join()
    assert fetcher.has(record, content)
    assert fetcher.by(record) == [("relay", True)]
    assert (carrying.relay_server.carried, carrying.relay_server.carried_bytes, carrying.relay_server.facts()) == (
        1,
        size,
        [],
    )
    assert {"relay", "relayed"} <= {report.event for report in c.heard.reports}
    assert c.blobs.blobstore.open_blob(record.digest) is None  # not a holder


def test_a_relay_serves_an_artifact_only_to_its_requester(world: World) -> None:
    b, c = world.node("b"), world.node("c")
    carrying = CarryingNode(c)
    record = record_of(CONTENT)
    assert carrying.relay_server.ask("b", record.digest) == (200, {"here": False, "bytes_done": 0})
    carrying.come(record, CONTENT)
    assert carrying.relay_server.ask("b", record.digest) == (200, {"here": True})
    assert (
        carrying.relay_server.open_blob("d", record.digest) is carrying.relay_server.leaves("d", record.digest) is None
    )
    assert Fetcher(b).fetch(record, "c") == ""


def test_relay_jobs_are_bounded_and_dropped_when_nobody_polls(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    c = world.node("c")
    relay_server = CarryingNode(c, most=2).relay_server
    digests = [bytes([number]) * 32 for number in range(3)]
    assert [relay_server.ask("b", digest)[0] for digest in digests] == [200, 200, 503]
    assert "already relays 2 artifacts; the limit is 2" in str(relay_server.ask("b", digests[2])[1]["error"])
    monkeypatch.setattr("node.peers.transports.relay_server.FORGOTTEN_SECONDS", -1.0)
    relay_server.tidy()
    assert relay_server.facts() == []
    assert relay_server.ask("b", digests[2])[0] == 200


@pytest.mark.parametrize("listens", [False, True])
def test_a_broken_relay_opens_its_circuit_breaker(world: World, listens: bool) -> None:
    b = world.node("b")
    b.breakers._clock_seconds = lambda: 100.0
    b.addresses["c"] = world.node("d").address if listens else closed_port()  # d fails the handshake as c
    fetcher, record = Fetcher(b, relays=("c",)), record_of(CONTENT)
    for _ in range(3):
        assert "not tried" not in fetcher.fetch(record, "a")
    assert "c is not tried" in b.breakers.shut("c", "p2p_http")


def test_the_next_relay_is_tried_when_one_fails(world: World) -> None:
    b, c, d = world.node("b"), world.node("c"), world.node("d")
    first, second = CarryingNode(c), CarryingNode(d)
    record = record_of(CONTENT)
    fetcher = Fetcher(b, relays=("c", "d"))
    failing = _when(
        lambda: record.digest in first.futures,
        lambda: first.futures[record.digest].set_exception(RuntimeError("a is down")),
    )
    coming = _when(lambda: record.digest in second.futures, lambda: second.come(record, CONTENT))
    assert fetcher.fetch(record, "a") == ""
    failing.join()
    coming.join()
    assert fetcher.has(record, CONTENT)


def test_the_reason_for_a_relay_failure_is_reported(world: World) -> None:
    b = world.node("b")
    CarryingNode(world.node("c"), most=0)
    assert "c already relays 0 artifacts; the limit is 0" in Fetcher(b, relays=("c",)).fetch(record_of(CONTENT), "a")


def test_a_node_without_relaying_rejects_the_request(world: World) -> None:
    b, _ = world.node("b"), world.node("c")
    assert "does not relay" in Fetcher(b, relays=("c",)).fetch(record_of(CONTENT), "a")


# --- reporting and subprocesses ---


def test_a_failed_transport_is_reported_with_its_reason(only_ssh: tuple[Fetcher, Record]) -> None:
    fetcher, record = only_ssh
    fetcher.fetch(record, "a")
    events = [report.event for report in fetcher.node.heard.reports]
    assert events == ["transport", "transport_failed", "transport"]  # the second transport succeeded
    (chosen,) = [r.message for r in fetcher.node.heard.reports if " by rsync: " in r.message]
    assert chosen.startswith(f"fetching {record.name} from a by rsync: a is reachable by SSH")


def test_scratch_files_of_the_previous_run_are_deleted(tmp_path: Path) -> None:
    from node.peers.transports.scratch import sweep

    (tmp_path / "t" / "x").mkdir(parents=True)
    sweep(tmp_path / "t")
    assert not (tmp_path / "t").exists()
    sweep(tmp_path / "t")


def test_a_program_does_not_inherit_the_agents_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from node.peers.transports.subprocesses import Program

    monkeypatch.setenv("http_proxy", "http://elsewhere")
    monkeypatch.setenv("SSH_AUTH_SOCK", "/tmp/agent")
    with Program([sys.executable, "-c", "import os; print(sorted(os.environ))"], Job(), tmp_path) as program:
        printed = program.wait(GENEROUS_SECONDS).decode()
    assert "proxy" not in printed
    assert "SSH" not in printed


def test_a_stalled_program_is_killed_with_its_children(tmp_path: Path) -> None:
    from node.peers.transports.subprocesses import Program, ProgramFailedError

    script = "sleep 600 & echo $! > started; mv started child; wait"
    with Program(["sh", "-c", script], Job(), tmp_path) as program:
        _when((tmp_path / "child").exists, lambda: None).join()
        with pytest.raises(ProgramFailedError, match="stalled for 1 s and was killed"):
            program.wait(1.0)
    child = Path("/proc", (tmp_path / "child").read_text().strip(), "stat")

    def has_ended() -> bool:
        try:
            return child.read_text().split()[2] in ("Z", "X")
        except FileNotFoundError, ProcessLookupError:  # init may reap it at any moment
            return True

    _when(has_ended, lambda: None).join()
    assert has_ended()


def test_rsync_gets_its_rate_in_kibibytes() -> None:
    assert "--bwlimit=1024" in rsync._options({"bytes_per_second": MIB})
    assert not [word for word in rsync._options({"bytes_per_second": None}) if word.startswith("--bwlimit")]


def test_a_swarm_download_is_reported_like_other_transports(world: World) -> None:
    fetcher, record = Fetcher(world.node("b")), record_of(CONTENT)
    fetcher.failover.pulled(record, 1, ("a", "c"), False)
    fetcher.failover.pulled(record, 1, ("a", "c"), True)
    assert fetcher.by(record) == [("p2p_http", False), ("p2p_http", True)]
    assert fetcher.failover.choices(bytes(32)) == []
