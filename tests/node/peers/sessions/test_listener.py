"""Tests the listener over real TLS on loopback: routing, rejections and their log lines."""

import asyncio
import contextlib
import socket
import ssl
from pathlib import Path

import pytest

from node.peers.pki.certificates import DAY_SECONDS
from node.peers.pki.identity import Identity
from node.peers.pki.rejection_log import RefusalLog
from node.peers.pki.renewal import RenewalFailedError, renew_certificate
from node.peers.pki.tls import JOIN_ALPN, unverified_join_context
from node.peers.sessions.connections import ConnectionLimits
from node.peers.sessions.listener import BULK_ALPN, Listener, ListenError
from protocol.effects import Report
from tests.support.components.net import (  # noqa: F401 - fixtures
    NOW,
    WEB,
    Node,
    a_fixture,
    ask,
    b_fixture,
    client,
    get,
    issuer_identity,
    joined,
    plain_socket,
    read_to_end,
    run,
    until,
)


def careless(identity: Identity | None = None, alpn: list[str] | None = None) -> ssl.SSLContext:
    """A client that accepts any server, and shows the identity's certificate or none."""
    context = unverified_join_context()
    context.set_alpn_protocols(alpn or WEB)
    if identity is not None:
        context.load_cert_chain(identity.certificate_path, identity.key_path)
    return context


def what_a_stranger_gets(port: int, context: ssl.SSLContext) -> bytes:
    """Send a request and read to the end, because a TLS 1.3 client sees its rejection only on a read."""
    with contextlib.suppress(ssl.SSLError, ConnectionError), plain_socket(port) as raw, over(raw, context) as tls:
        tls.sendall(b"GET /v1/healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        return read_to_end(tls)
    return b""


def over(raw: socket.socket, context: ssl.SSLContext) -> ssl.SSLSocket:
    return context.wrap_socket(raw, server_hostname="x")


# --- dispatch -------------------------------------------------------------------------------------------------------


@pytest.mark.costly
def test_one_port_routes_to_web_bulk_and_join_by_alpn(a: Identity, b: Identity) -> None:
    def bulk(sock: socket.socket, address: str) -> None:
        with node.contexts.server([BULK_ALPN]).wrap_socket(sock, server_side=True) as tls:
            tls.sendall(f"bulk for {address.partition(':')[0]}".encode())

    def ask_bulk() -> bytes:
        with plain_socket(node.listener.port) as raw, over(raw, client(b, [BULK_ALPN])) as tls:
            return read_to_end(tls)

    async def story() -> None:
        async with node:
            health, authority, moved = await asyncio.gather(
                ask(node, "/v1/healthz", client(b)),
                ask(node, "/v1/ca", unverified_join_context()),
                asyncio.to_thread(ask_bulk),
            )
            assert b'"node": "a"' in health.body
            assert authority.body == a.ca_pem
            assert moved == b"bulk for 127.0.0.1"
            assert (await ask(node, "/v1/ca", client(b))).status == 404
            assert (await ask(node, "/v1/healthz", unverified_join_context())).status == 404
            await until(lambda: node.listener.open_connections == 0)

    node = Node(a, bulk=bulk)
    run(story)


def test_a_hello_that_comes_byte_by_byte_is_waited_for(a: Identity, b: Identity) -> None:
    def drip(port: int) -> bytes:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = client(b).wrap_bio(incoming, outgoing)
        with plain_socket(port) as raw:
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with pytest.raises(ssl.SSLWantReadError):
                tls.do_handshake()
            hello = outgoing.read()
            for at in range(len(hello)):
                raw.sendall(hello[at : at + 1])
            while True:
                try:
                    tls.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    incoming.write(raw.recv(65536))
            tls.write(b"GET /v1/healthz HTTP/1.0\r\n\r\n")
            raw.sendall(outgoing.read())
            received = b""
            while b"ok" not in received:
                piece = raw.recv(65536)
                assert piece
                incoming.write(piece)
                with contextlib.suppress(ssl.SSLWantReadError):
                    received += tls.read(65536)
            return received

    async def story() -> None:
        async with Node(a) as node:
            assert b'"status": "ok"' in await asyncio.to_thread(drip, node.listener.port)

    run(story)


def test_a_bulk_handler_that_fails_is_reported_and_its_connection_closed(a: Identity, b: Identity) -> None:
    def bulk(sock: socket.socket, address: str) -> None:
        raise RuntimeError("a fault of ours")

    async def story() -> None:
        async with Node(a, bulk=bulk) as node:
            got = await asyncio.to_thread(what_a_stranger_gets, node.listener.port, client(b, [BULK_ALPN]))
            assert got == b""
            await until(lambda: node.told("bulk-failed") and node.listener.open_connections == 0)

    run(story)


def test_stopping_ends_bulk_threads_that_wait_for_their_peer(a: Identity, b: Identity) -> None:
    read: list[bytes] = []

    def bulk(sock: socket.socket, address: str) -> None:
        with node.contexts.server([BULK_ALPN]).wrap_socket(sock, server_side=True) as tls:
            tls.sendall(b"!")
            read.append(read_to_end(tls))

    async def story() -> None:
        async with node:
            with plain_socket(node.listener.port) as raw:
                tls = await asyncio.to_thread(client(b, [BULK_ALPN]).wrap_socket, raw, server_hostname="x")
                with tls:
                    assert await asyncio.to_thread(tls.recv, 1) == b"!"
                    await node.listener.stop()
                    assert read == [b""]

    node = Node(a, bulk=bulk)
    run(story)


# Unauthenticated clients


@pytest.mark.costly
def test_unauthenticated_clients_are_rejected_and_logged(a: Identity, b: Identity, tmp_path: Path) -> None:
    foreign = issuer_identity(tmp_path / "foreign", "b")  # the same cluster name and node name, another authority
    old = joined(tmp_path / "old", a, "old", now=NOW - 80 * DAY_SECONDS)
    revoked = joined(tmp_path / "revoked", a, "revoked")
    early = joined(tmp_path / "early", a, "early")

    async def story() -> None:
        async with Node(a) as node:
            node.revocations["revoked"] = NOW + 1
            for context, reason, words in [
                (careless(), "anonymous", "showed no certificate"),
                (careless(foreign), "foreign", "did not issue"),
                (careless(revoked), "revoked", "node 'revoked'"),
            ]:
                assert await asyncio.to_thread(what_a_stranger_gets, node.listener.port, context) == b""
                await until(lambda reason=reason: node.told(f"refused-{reason}"), reason)
                (line,) = node.told(f"refused-{reason}")
                assert words in line
                assert "127.0.0.1" in line
            node.now = NOW + 20 * DAY_SECONDS
            assert await asyncio.to_thread(what_a_stranger_gets, node.listener.port, careless(old)) == b""
            await until(lambda: node.told("refused-expired"))
            assert "node 'old'" in node.told("refused-expired")[0]
            node.now = NOW - DAY_SECONDS
            assert await asyncio.to_thread(what_a_stranger_gets, node.listener.port, careless(early)) == b""
            await until(lambda: node.told("refused-not_yet_valid"))
            node.now = NOW
            assert b"ok" in await asyncio.to_thread(what_a_stranger_gets, node.listener.port, careless(b))

    run(story)


def test_plain_http_and_garbage_are_closed_and_logged(a: Identity) -> None:
    def say(port: int, words: bytes) -> bytes:
        with plain_socket(port) as raw:
            with contextlib.suppress(ConnectionError):  # the server may close before everything is sent
                raw.sendall(words)
            return read_to_end(raw)

    async def story() -> None:
        async with Node(a) as node:
            port = node.listener.port
            assert await asyncio.to_thread(say, port, b"GET /v1/healthz HTTP/1.1\r\nHost: x\r\n\r\n") == b""
            assert await asyncio.to_thread(say, port, b"\x16\x03\x01\x00\x05\x01\xff\xff\xff\xff") == b""
            assert await asyncio.to_thread(say, port, b"\x00" * 70_000) == b""
            await until(lambda: node.told("refused-plaintext") and node.told("refused-garbage"))
            assert "plain HTTP" in node.told("refused-plaintext")[0]
            await until(lambda: node.listener.open_connections == 0)

    run(story)


@pytest.mark.costly
def test_repeated_rejections_of_one_client_are_logged_once(a: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            for _ in range(5):
                await asyncio.to_thread(what_a_stranger_gets, node.listener.port, careless())
            await until(lambda: node.listener.open_connections == 0)
            assert len(node.told("refused-anonymous")) == 1

    run(story)


def test_the_refusal_log_counts_suppressed_lines_and_is_bounded() -> None:
    told: list[Report] = []
    now = [0.0]
    log = RefusalLog(told.append, clock=lambda: now[0])
    for _ in range(4):
        log.refused("foreign", "10.0.0.1", "no")
    log.refused("foreign", "10.0.0.2", "no")
    log.refused("closed", "10.0.0.1", "gone")
    assert [(report.level, report.event) for report in told] == [
        ("warning", "refused-foreign"),
        ("warning", "refused-foreign"),
        ("info", "refused-closed"),
    ]
    now[0] = 61.0
    log.refused("foreign", "10.0.0.1", "no")
    assert told[-1].message == "peer 10.0.0.1: no (3 more like it since the last line)"
    for number in range(5000):
        log.refused("foreign", f"host-{number}", "no")
    assert len(log._logged) <= 1024


@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01"], ids=["silent", "half-a-hello"])
def test_a_connection_without_a_hello_times_out(a: Identity, sent: bytes) -> None:
    def wait_for_the_end(port: int) -> bytes:
        with plain_socket(port) as raw:
            raw.sendall(sent)
            return read_to_end(raw)

    async def story() -> None:
        async with Node(a, connection_limits=ConnectionLimits(hello_seconds=0.2)) as node:
            assert await asyncio.to_thread(wait_for_the_end, node.listener.port) == b""
            await until(lambda: node.told("refused-timeout"))

    run(story)


def test_a_port_probe_is_not_logged(a: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            await asyncio.to_thread(lambda: plain_socket(node.listener.port).close())
            await asyncio.to_thread(what_a_stranger_gets, node.listener.port, careless())
            await until(lambda: node.told("refused-anonymous") and node.listener.open_connections == 0)
            assert node.told("refused-closed") == []

    run(story)


def test_an_unfinished_handshake_times_out(a: Identity, b: Identity) -> None:
    def stall(port: int) -> None:
        outgoing = ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            client(b).wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
        with plain_socket(port) as raw:
            raw.sendall(outgoing.read())
            read_to_end(raw)

    async def story() -> None:
        async with Node(a, connection_limits=ConnectionLimits(handshake_seconds=0.2)) as node:
            await asyncio.to_thread(stall, node.listener.port)
            await until(lambda: node.told("refused-timeout"))
            await until(lambda: node.listener.open_connections == 0)

    run(story)


def test_a_crowd_of_half_open_connections_is_bounded_and_the_port_recovers(a: Identity, b: Identity) -> None:
    limits = ConnectionLimits(unproven_per_address_max=5)

    async def story() -> None:
        async with Node(a, connection_limits=limits) as node:
            port = node.listener.port
            with contextlib.ExitStack() as crowd:
                for _ in range(5):
                    crowd.enter_context(plain_socket(port))
                await until(lambda: node.listener.open_connections == 5)
                with plain_socket(port) as one_more:
                    assert await asyncio.to_thread(read_to_end, one_more) == b""
                assert "5 unfinished handshakes" in node.told("refused-crowded")[0]
            await until(lambda: node.listener.open_connections == 0)
            assert (await ask(node, "/v1/healthz", client(b))).status == 200

    run(story)


@pytest.mark.costly
def test_bulk_threads_are_bounded(a: Identity, b: Identity) -> None:
    def bulk(sock: socket.socket, address: str) -> None:
        with node.contexts.server([BULK_ALPN]).wrap_socket(sock, server_side=True) as tls:
            tls.sendall(b"!")
            read_to_end(tls)

    def connect() -> ssl.SSLSocket:
        tls = client(b, [BULK_ALPN]).wrap_socket(plain_socket(node.listener.port), server_hostname="x")
        assert tls.recv(1) == b"!"
        return tls

    async def story() -> None:
        async with node:
            with await asyncio.to_thread(connect), await asyncio.to_thread(connect):
                got = await asyncio.to_thread(what_a_stranger_gets, node.listener.port, client(b, [BULK_ALPN]))
                assert got == b""
                assert "2 bulk connections" in node.told("refused-crowded")[0]
            await until(lambda: node.listener.open_connections == 0)
            (await asyncio.to_thread(connect)).close()

    node = Node(a, bulk=bulk, connection_limits=ConnectionLimits(bulk_threads_max=2))
    run(story)


def test_a_port_in_use_gives_a_clear_error(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            second = Listener(
                node.contexts,
                web=node.web.protocol,
                join=node.join.protocol,
                bulk_handler=lambda sock, address: None,
                report=node.reports.append,
                refusals=node.refusals,
            )
            with pytest.raises(ListenError, match=r"port \d+ of 127.0.0.1 is in use: stop the program") as refusal:
                await second.start("127.0.0.1", node.listener.port)
            assert "\n" not in str(refusal.value)
            with pytest.raises(ListenError, match="name an address of this machine"):
                await second.start("192.0.2.1", 0)
            await second.stop()
            assert (await ask(node, "/v1/healthz", client(b))).status == 200

    run(story)


def test_without_a_host_the_node_listens_on_every_address(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            await node.listener.stop()
            await node.listener.start("", 0)
            assert (await ask(node, "/v1/healthz", client(b))).status == 200

    run(story)


# --- renewal --------------------------------------------------------------------------------------------------------


@pytest.mark.costly
def test_a_certificate_is_renewed_over_its_own_connection_without_a_restart(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as issuer, Node(b) as member:
            issuer.now = member.now = NOW + 61 * DAY_SECONDS
            renewed = await asyncio.to_thread(
                renew_certificate, member.contexts, [("a", issuer.address)], now=member.now
            )
            assert renewed.facts.not_after == member.now + 90 * DAY_SECONDS
            assert renewed.facts.joined_at == b.facts.joined_at
            own = await asyncio.to_thread(renew_certificate, issuer.contexts, [], now=issuer.now)
            assert own.facts.serial != a.facts.serial
            # Past the end of both old certificates, sessions between the two still come up.
            issuer.now = member.now = NOW + 100 * DAY_SECONDS
            issuer.sessions.dial("b", member.address)
            await until(lambda: issuer.sessions.peers() and member.sessions.peers())

    run(story)


@pytest.mark.costly
def test_a_renewal_that_no_issuer_grants_keeps_the_old_certificate(a: Identity, b: Identity, tmp_path: Path) -> None:
    c = joined(tmp_path / "c", a, "c")

    async def story() -> None:
        async with Node(a) as issuer, Node(b) as member, Node(c) as other:
            free = f"127.0.0.1:{other.listener.port}"
            for issuers, words in [
                ([], "no issuer is known"),
                ([("c", free)], "this node is not an issuer"),
                ([("a", free)], "the node expected at this address is 'a'"),
            ]:
                with pytest.raises(RenewalFailedError, match=words):
                    await asyncio.to_thread(renew_certificate, member.contexts, issuers, now=NOW + 1)
            issuer.revocations["b"] = NOW + 1
            with pytest.raises(RenewalFailedError, match="its log says why"):
                await asyncio.to_thread(renew_certificate, member.contexts, [("a", issuer.address)], now=NOW + 10)
            assert member.contexts.identity == b

    run(story)


@pytest.mark.costly
def test_an_invalid_or_oversized_signing_request_is_refused(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            for body, status in [(b"nonsense", 403), (b"", 403), (bytes(100_000), 413)]:
                answer = await asyncio.to_thread(
                    get, node.listener.port, "/v1/renew", client(b), method="POST", body=body
                )
                assert answer.status == status

    run(story)


def test_a_non_issuer_closes_join_connections(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(b) as node:
            got = await asyncio.to_thread(what_a_stranger_gets, node.listener.port, careless(alpn=[JOIN_ALPN]))
            assert got == b""
            assert "not an issuer" in node.told("refused-not-issuer")[0]

    run(story)
