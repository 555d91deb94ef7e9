"""A peer's disconnect is not logged as a fault, and an unexpected exception always is."""

import asyncio
import gc
import logging
import socket
import sqlite3
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from node.agent.agent import Agent
from node.agent.api.service import Service
from node.agent.daemon import _logger, unexpected
from node.agent.maintenance import periodic
from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME, load_fleet
from node.context import context
from node.peers.pki.identity import Identity
from node.peers.pki.tls import JOIN_ALPN, WEB_ALPN, client_context, unverified_join_context
from protocol.effects import Report
from protocol.values import Digest
from storage.errors import StorageFailedError
from storage.manifest.manifest import ManifestFailedError
from storage.manifest.queries import Listed
from tests.support.clusters.agents import HOSTS, ROUTING
from tests.support.clusters.kills import _whole
from tests.support.components.net import (
    GENEROUS_SECONDS,
    MemoryBlob,
    Node,
    issuer_identity,
    joined,
    plain_socket,
    run,
    until,
)


def reset(connection: socket.socket) -> None:
    """Close with a reset, as the kernel does for a killed process."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def asked(port: int, path: str, context: object) -> socket.socket:
    connection = context.wrap_socket(plain_socket(port), server_hostname="x")  # type: ignore[attr-defined]
    connection.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    return connection  # type: ignore[no-any-return]


def test_a_client_killed_before_the_response_is_not_a_fault(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    a = issuer_identity(tmp_path / "a")
    b = joined(tmp_path / "b", a, "b")

    async def body() -> None:
        async with Node(a) as node:
            digest = node.store.add(b"x" * 100_000)
            opening, gone = threading.Event(), threading.Event()
            open_blob = node.store.open_blob

            def slowly(digest: Digest) -> MemoryBlob | None:
                opening.set()
                assert gone.wait(GENEROUS_SECONDS)
                return open_blob(digest)

            node.store.open_blob = slowly  # type: ignore[method-assign]
            context = client_context(b, WEB_ALPN, lambda certificate: None)
            connection = await asyncio.to_thread(asked, node.listener.port, f"/v1/blob/{digest.hex()}", context)
            assert await asyncio.to_thread(opening.wait, GENEROUS_SECONDS)
            reset(connection)
            await until(lambda: node.listener.open_connections == 0, "the node to see that the client has gone")
            gone.set()
            await until(lambda: node.store.opened and node.store.opened[0].closed, "the answer to be given up")

    run(body)
    assert [record.message for record in caplog.records] == []


def test_a_client_killed_while_joining_is_not_a_fault(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    a = issuer_identity(tmp_path / "a")

    def half_a_request(port: int) -> socket.socket:
        context = unverified_join_context()
        context.set_alpn_protocols([JOIN_ALPN])
        connection = context.wrap_socket(plain_socket(port), server_hostname="x")
        connection.sendall(b"POST /v1/join HTTP/1.1\r\nHost: x\r\nContent-Length: 500\r\n\r\n{")
        return connection

    async def body() -> None:
        async with Node(a) as node:
            connection = await asyncio.to_thread(half_a_request, node.listener.port)
            await asyncio.sleep(0.1)  # lets the server read the request head; otherwise the test passes trivially
            reset(connection)
            await until(lambda: node.listener.open_connections == 0, "the node to see that the client has gone")
            assert [report.message for report in node.reports if report.level == "error"] == []

    run(body)
    assert [record.message for record in caplog.records] == []


@pytest.fixture
def logged_as_an_agent() -> Iterator[None]:
    """Set up logging as `spore agent` does, and undo that afterwards."""
    root, hook = logging.getLogger(), threading.excepthook
    handlers, level = root.handlers[:], root.level
    try:
        yield
    finally:
        root.handlers[:], threading.excepthook = handlers, hook
        root.setLevel(level)


def test_thread_exceptions_and_library_warnings_are_logged_with_time_and_level(
    logged_as_an_agent: None, capsys: pytest.CaptureFixture[str]
) -> None:
    _logger(Path())
    logging.getLogger("some.library").warning("it is late")
    failing = threading.Thread(target=lambda: {}["missing"], name="reader")
    failing.start()
    failing.join()
    said = capsys.readouterr().err.splitlines()
    assert said[0].endswith("Z WARNING it is late")
    assert said[1].endswith("Z ERROR   fault: the thread reader ended: KeyError: 'missing'")
    assert (said[2], said[-1]) == ("Traceback (most recent call last):", "KeyError: 'missing'")


@pytest.mark.costly
def test_an_unawaited_exception_is_reported_as_a_fault(caplog: pytest.LogCaptureFixture) -> None:
    reports: list[Report] = []

    async def failing() -> None:
        raise OSError("the cable was cut")

    async def body() -> None:
        asyncio.get_running_loop().set_exception_handler(unexpected(reports.append))
        task = asyncio.create_task(failing())
        await asyncio.wait({task})
        del task
        gc.collect()

    asyncio.run(body())
    assert reports == [
        Report("error", "fault", "Task exception was never retrieved: OSError: the cable was cut"),
    ]
    assert "Traceback" in caplog.text


@pytest.mark.parametrize("buggy", [False, True])
def test_a_disconnect_while_a_backlog_is_sent_is_no_fault(buggy: bool, caplog: pytest.LogCaptureFixture) -> None:
    reports: list[Report] = []
    lost: list[Exception | None] = []
    ours, theirs = socket.socketpair()

    class Sender(asyncio.Protocol):
        def resume_writing(self) -> None:  # like asyncio's TLS protocol
            theirs.close()
            self.transport.write(b"backlog")

        def connection_lost(self, exc: Exception | None) -> None:
            lost.append(exc)
            if buggy:
                exc = None
                exc.close()

    async def body() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(unexpected(reports.append))
        transport, sender = await loop.create_connection(Sender, sock=ours)
        sender.transport = transport
        transport.set_write_buffer_limits(0)
        transport.write(bytes(4 << 20))
        theirs.setblocking(False)
        while not lost:
            with suppress(OSError):
                theirs.recv(1 << 20)
            await asyncio.sleep(0)
        await asyncio.sleep(0)

    asyncio.run(body())
    assert (len(lost), ours.fileno()) == (1, -1)
    assert [report.event for report in reports] == ["fault"] * buggy
    assert ("Traceback" in caplog.text) == buggy


def test_a_traceback_in_a_log_is_reported_completely() -> None:
    stamp = time.strftime("%Y-%m-%dT%H:%M:%S.000Z")
    log = [
        f"{stamp} ERROR   Error handling request",
        "Traceback (most recent call last):",
        '  File "x.py", line 1, in <module>',
        "OSError: the cable was cut",
        f"{stamp} INFO    started: a of demo",
        f"{stamp} INFO    nothing more",
    ]
    assert list(_whole(log, 1)) == log[:5]
    assert list(_whole(log, 4)) == [log[4]]


@pytest.mark.costly
def test_a_dead_permanent_task_shows_in_status_metrics_and_the_watchdog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports: list[Report] = []
    monkeypatch.setattr(periodic, "WATCH_SECONDS", 0.01)
    fleet = LocalFleet(tmp_path, HOSTS, ROUTING)
    fleet.prepare()
    folder = fleet.nodes["a"].folder

    async def body() -> None:
        hosts_file = load_fleet(folder / HOSTS_FILE_NAME)
        identity = Identity.load(folder, now=time.time(), cluster=hosts_file.cluster)
        agent = Agent(folder, identity, hosts_file, {}, reports.append)
        await agent.start()
        try:
            service = Service(agent)
            assert (agent.healthy(), (await service.status(False))["not_running"]) == (True, [])
            agent.transfers.watch = lambda: {}["missing"]  # type: ignore[method-assign]
            await until(lambda: not agent.healthy(), "the watchdog to be told")
            assert (await service.status(False))["not_running"] == ["periodic: watch_transfers"]
            assert b"spore_not_running 1.0" in await agent.render_metrics()
            assert Report("error", "fault", "periodic: watch_transfers failed: KeyError: 'missing'") in reports
            service.close()
        finally:
            await agent.stop()

    run(body)


@pytest.mark.costly
def test_a_task_is_restarted_after_a_transient_disk_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    problems = [
        StorageFailedError("the disk failed"),
        ManifestFailedError("so it did"),
        sqlite3.OperationalError("disk I/O error"),
    ]
    asked: list[str] = []
    monkeypatch.setattr(periodic, "WATCH_SECONDS", 0.01)
    monkeypatch.setattr(context, "AGAIN_SECONDS", 0.01)
    fleet = LocalFleet(tmp_path, HOSTS, ROUTING)
    fleet.prepare()
    folder = fleet.nodes["a"].folder

    def watch() -> None:
        if problems:
            raise problems.pop()

    async def revoked(glob: str, limit: int, after: str) -> tuple[Listed, ...]:
        asked.append(glob)
        if len(asked) == 1:
            raise sqlite3.OperationalError("disk I/O error")
        return ()

    async def body() -> None:
        hosts_file = load_fleet(folder / HOSTS_FILE_NAME)
        identity = Identity.load(folder, now=time.time(), cluster=hosts_file.cluster)
        agent = Agent(folder, identity, hosts_file, {}, lambda report: None)
        await agent.start()
        try:
            agent.transfers.watch = watch  # type: ignore[method-assign]
            await until(lambda: not (problems and agent.healthy()), "the disk to work again")
            assert (problems, agent.not_running()) == ([], [])
            agent.manifest.queries.list_artifacts = revoked  # type: ignore[method-assign]
            agent.perform(Report("warning", "revoked", "c is revoked"))
            await until(lambda: len(asked) >= 2, "the revocations to be read after all")
        finally:
            await agent.stop()

    run(body)


def test_every_permanent_task_is_monitored(tmp_path: Path) -> None:
    a = issuer_identity(tmp_path / "a")

    async def body() -> None:
        async with Node(a) as node:
            assert node.sessions.ended() + node.listener.ended() == []
            for task in asyncio.all_tasks():
                if task.get_name() in ("heartbeats of sessions", "listener"):
                    task.cancel()
            await until(lambda: node.sessions.ended() + node.listener.ended() == ["heartbeats of sessions", "listener"])

    run(body)
