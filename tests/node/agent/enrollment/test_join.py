"""Tests joining over real TLS, and that impostors get neither a certificate nor the secret."""

import asyncio
import contextlib
import json
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from node.agent.enrollment.installed_config import HOSTS_FILE
from node.agent.enrollment.issuer import FAILURES_PER_ADDRESS_MAX, Issuer, JoinRejectedError, JoinRequest, NodeStatus
from node.agent.enrollment.join import Joined, JoinError, join_cluster
from node.base.host import tcp
from node.peers.pki.certificates import DAY_SECONDS, create_csr
from node.peers.pki.identity import Identity, IdentityError, begin_join
from node.peers.pki.tls import join_server_context, unverified_join_context
from node.peers.pki.tokens import TOKENS_FILE, TokenStore, parse_token
from protocol.gossip.features import FEATURES
from tests.support.components.net import NOW, Node, get, issuer_identity, plain_socket, read_to_end, run, until


@pytest.fixture
def a(tmp_path: Path) -> Identity:
    return issuer_identity(tmp_path / "a")


async def join(token: str, directory: Path, node: str | None = "b", **options: Any) -> Joined:
    options.setdefault("clock", lambda: NOW)
    return await asyncio.to_thread(join_cluster, token, directory, node, **options)


async def refused(token: str, directory: Path, node: str = "b", **options: Any) -> str:
    with pytest.raises(JoinError) as problem:
        await join(token, directory, node, **options)
    message = str(problem.value)
    assert "\n" not in message
    return message


async def post(node: Node, body: bytes) -> tuple[int, dict[str, Any]]:
    context, port = unverified_join_context(), node.listener.port
    answer = await asyncio.to_thread(get, port, "/v1/join", context, method="POST", body=body)
    return answer.status, json.loads(answer.body)


@pytest.mark.costly
def test_a_token_and_an_empty_folder_become_a_member_that_holds_sessions(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            brought = await join(issuer.token(), tmp_path / "b")
            assert (brought.identity.node, brought.identity.cluster) == ("b", "fleet")
            assert not brought.identity.issuer
            assert not brought.identity.facts.ephemeral
            assert brought.hosts_file == tmp_path / "b" / HOSTS_FILE
            assert brought.hosts_file.read_text() == "cluster: fleet\n"
            assert issuer.told("joined") == ["b joined from 127.0.0.1"]
            async with Node(brought.identity) as member:
                member.sessions.dial("a", issuer.address)
                await until(lambda: issuer.sessions.peers() == ("b",))

    run(story)


@pytest.mark.costly
def test_an_ephemeral_token_admits_an_unlisted_machine(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            assert "not added to the hosts file" in await refused(issuer.token(), tmp_path / "b", "spot-1")
            brought = await join(issuer.token(ephemeral=True), tmp_path / "c", "spot-1")
            assert brought.identity.facts.ephemeral
            assert brought.identity.facts.not_after == NOW + 7 * DAY_SECONDS

    run(story)


@pytest.mark.costly
def test_machines_with_one_hostname_join_at_once_and_a_retry_keeps_its_name(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            token = issuer.token(ephemeral=True, uses=2)
            with patch("node.agent.enrollment.join.install_identity", side_effect=OSError), pytest.raises(JoinError):
                await join(token, tmp_path / "b", None)
            joined = await asyncio.gather(join(token, tmp_path / "b", None), join(token, tmp_path / "c", None))
            assert len({each.identity.node for each in joined}) == 2

    run(story)


@pytest.mark.costly
def test_the_next_address_of_a_token_is_tried_when_one_is_dead(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            with socket.create_server(("127.0.0.1", 0)) as unused:
                free = f"127.0.0.1:{unused.getsockname()[1]}"
            await join(issuer.token(addresses=[free, issuer.address]), tmp_path / "b")
            message = await refused(issuer.token(addresses=[free]), tmp_path / "c")
            assert f"cannot join: {free} cannot be reached: Connection refused" in message
            assert "`spore config set hosts.a.address HOST`" in message

    run(story)


@pytest.mark.costly
def test_a_refused_join_takes_no_use_of_its_token(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed |= {"b", "d"}
            issuer.alive.add("d")
            once = issuer.token()
            assert "node 'd' is alive" in await refused(once, tmp_path / "d", "d")
            await join(once, tmp_path / "b")

    run(story)


@pytest.mark.costly
def test_every_rejection_by_the_issuer_has_a_message_and_leaves_no_identity(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed |= {"b", "c", "d"}
            issuer.alive.add("d")
            once = issuer.token()
            await join(once, tmp_path / "b")
            assert "no uses left" in await refused(once, tmp_path / "c", "c")
            assert "node 'd' is alive" in await refused(issuer.token(), tmp_path / "d", "d")
            assert "node 'a' is alive" in await refused(issuer.token(), tmp_path / "e", "a")
            old = issuer.token(ttl_seconds=60)
            issuer.now = NOW + 61
            assert "the token has expired: make a token" in await refused(old, tmp_path / "f", "c")
            elsewhere = TokenStore(tmp_path / "other.json").create(
                ttl_seconds=60,
                uses=1,
                ephemeral=False,
                addresses=[issuer.address],
                ca_pin=a.ca_pin,
                cluster="fleet",
                issuer="a",
                now=NOW,
            )
            assert "does not know the token" in await refused(elsewhere, tmp_path / "g", "c")
            for name in "cdefg":
                assert not (tmp_path / name / "identity").exists()
            assert issuer.told("refused-join-used_up")
            assert issuer.told("refused-join-alive")
            assert issuer.told("refused-join-expired")
            assert issuer.told("refused-join-unknown")

    run(story)


def test_local_problems_are_reported_before_anything_is_sent(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            token = issuer.token()
            assert "copy the whole word again" in await refused(token[:-4], tmp_path / "b")
            assert "node name 'Not Good' is not usable" in await refused(token, tmp_path / "b", "Not Good")
            assert "token has expired" in await refused(token, tmp_path / "b", clock=lambda: NOW + 7200)
            (tmp_path / "file").write_text("")
            assert "cannot be written" in await refused(token, tmp_path / "file")
            assert issuer.reports == []
            await join(token, tmp_path / "b")  # no use of the token was taken
            assert "already has an identity" in await refused(token, tmp_path / "b")
            assert "is never replaced" in await refused(token, a.folder.parent)

    run(story)


@pytest.mark.costly
def test_a_join_cut_short_can_be_repeated_without_another_use(
    a: Identity, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def die(*arguments: object, **options: object) -> None:
        raise IdentityError("damaged", "killed before the identity was in place")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            token = issuer.token(uses=1)
            with monkeypatch.context() as patch:
                patch.setattr("node.agent.enrollment.join.install_identity", die)
                await refused(token, tmp_path / "b")
            brought = await join(token, tmp_path / "b")
            assert brought.identity.node == "b"

    run(story)


def test_a_different_existing_hosts_file_is_backed_up(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            (tmp_path / "b").mkdir()
            (tmp_path / "b" / HOSTS_FILE).write_text("cluster: mine\n")
            brought = await join(issuer.token(), tmp_path / "b")
            assert brought.hosts_file.read_text() == "cluster: fleet\n"
            assert (tmp_path / "b" / f"{HOSTS_FILE}.before-join").read_text() == "cluster: mine\n"

    run(story)


@pytest.mark.costly
def test_a_revoked_node_that_rejoins_is_admitted(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            await join(issuer.token(), tmp_path / "b")
            issuer.revocations["b"] = NOW + 3600  # the revoker's clock was ahead
            brought = await join(issuer.token(), tmp_path / "b", anew=True)
            async with Node(brought.identity) as member:
                member.sessions.dial("a", issuer.address)
                await until(lambda: issuer.sessions.peers() == ("b",))

    run(story)


# --- impostors ------------------------------------------------------------------------------------------------------


@contextmanager
def impostor(identity: Identity, authority: bytes) -> Iterator[tuple[str, list[bytes]]]:
    """Answers joins with its own certificate and the given authority, and keeps every byte it is sent."""
    heard: list[bytes] = []
    context = join_server_context(identity)

    def serve(listening: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listening.accept()
                with connection, contextlib.suppress(OSError):
                    tls = context.wrap_socket(connection, server_side=True)
                    with tls:
                        heard.append(tls.recv(65536))
                        head = f"HTTP/1.1 200 OK\r\nContent-Length: {len(authority)}\r\n\r\n".encode()
                        tls.sendall(head + authority)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=serve, args=(listening,))
        thread.start()
        try:
            yield f"127.0.0.1:{listening.getsockname()[1]}", heard
        finally:
            listening.shutdown(socket.SHUT_RDWR)
            thread.join()


def test_a_man_in_the_middle_with_an_authority_of_his_own_never_sees_the_secret(a: Identity, tmp_path: Path) -> None:
    mallory = issuer_identity(tmp_path / "mallory", "a")  # the same names, another key

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            with impostor(mallory, mallory.ca_pem) as (address, heard):
                token = issuer.token(addresses=[address])
                assert "is not the token's" in await refused(token, tmp_path / "b")
            check_unheard(token, heard, asked=1)

    run(story)


def test_a_man_in_the_middle_who_shows_the_real_authority_never_sees_the_secret(a: Identity, tmp_path: Path) -> None:
    mallory = issuer_identity(tmp_path / "mallory", "a")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            with impostor(mallory, a.ca_pem) as (address, heard):
                token = issuer.token(addresses=[address])
                assert "is not the issuer" in await refused(token, tmp_path / "b")
            check_unheard(token, heard, asked=1)

    run(story)


@pytest.mark.costly
def test_another_member_of_the_cluster_is_not_the_issuer_and_never_sees_the_secret(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed |= {"b", "c"}
            other = (await join(issuer.token(), tmp_path / "c", "c")).identity
            with impostor(other, a.ca_pem) as (address, heard):
                token = issuer.token(addresses=[address])
                assert "the node expected at this address is 'a'" in await refused(token, tmp_path / "b")
            check_unheard(token, heard, asked=1)

    run(story)


def check_unheard(token: str, heard: list[bytes], *, asked: int) -> None:
    """Check that the impostor received only the request for the CA certificate."""
    secret = parse_token(token).secret
    everything = b"".join(heard)
    assert sum(piece.startswith(b"GET /v1/ca") for piece in heard) == asked
    assert b"POST" not in everything
    assert secret not in everything
    assert secret.hex().encode() not in everything


def test_the_next_address_is_tried_after_an_impostor(a: Identity, tmp_path: Path) -> None:
    mallory = issuer_identity(tmp_path / "mallory", "a")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            with impostor(mallory, mallory.ca_pem) as (address, heard):
                token = issuer.token(addresses=[address, issuer.address])
                assert (await join(token, tmp_path / "b")).identity.node == "b"
            check_unheard(token, heard, asked=1)

    run(story)


@pytest.mark.parametrize(
    "answer", [b"", b"nonsense", b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"]
)
def test_an_endpoint_that_is_not_an_issuer_is_reported(a: Identity, tmp_path: Path, answer: bytes) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            with impostor(a, answer) as (address, _):
                assert "is not an issuer" in await refused(issuer.token(addresses=[address]), tmp_path / "b")

    run(story)


# Unauthenticated clients of the join endpoint


def good_body(token: str, request: bytes, **changed: Any) -> bytes:
    parsed = parse_token(token)
    fields = {"token_id": parsed.token_id, "secret": parsed.secret.hex(), "node": "b", "csr": request.decode()}
    fields |= {"address": "", "source": "", "ports": [], "laptop": False, "limit": ""}
    fields |= {"features": " ".join(FEATURES), "clock_ms": int(NOW * 1000)}
    return json.dumps({**fields, **changed}).encode()


@pytest.mark.costly
@pytest.mark.parametrize("features", ["", "batches forgetting guests replicas streams subscriptions"])
def test_an_agent_without_the_required_feature_is_told_to_upgrade_and_keeps_its_token(
    a: Identity, features: str
) -> None:
    _, csr = create_csr("b")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            token = issuer.token()
            fields = json.loads(good_body(token, csr, features=features))
            del fields["clock_ms"]
            status, answer = await post(issuer, json.dumps(fields).encode())
            assert (status, answer["reason"]) == (403, "unusable")
            assert "older than 0.9.0: upgrade it" in answer["error"]
            assert "older than 0.9.0: upgrade it" in issuer.reports[-1].message
            status, _ = await post(issuer, good_body(token, create_csr("b")[1]))
            assert status == 200

    run(story)


@pytest.mark.costly
def test_malformed_requests_are_refused_with_a_message(a: Identity) -> None:
    _, csr = create_csr("b")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            token = issuer.token()
            for body in (
                b"",
                b"\xff\xfe",
                b"[" * 60_000,
                b"[]",
                b"{}",
                good_body(token, csr, secret="xyz"),
                good_body(token, csr, node=7),
                good_body(token, csr, node="../x"),
                good_body(token, csr, csr="none"),
            ):
                status, answer = await post(issuer, body)
                assert (status, answer["reason"]) == (403, "unusable"), body[:60]
                assert answer["error"]
            context, port = unverified_join_context(), issuer.listener.port
            huge = await asyncio.to_thread(get, port, "/v1/join", context, method="POST", body=bytes(70_000))
            assert huge.status == 413
            for path in ("/v1/healthz", "/metrics", "/v1/blob/" + "0" * 64, "/v1/renew", "/v1/session"):
                assert (await asyncio.to_thread(get, port, path, context)).status == 404

    run(story)


@pytest.mark.costly
def test_failed_joins_are_rate_limited_even_for_the_right_secret(a: Identity) -> None:
    _, csr = create_csr("b")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            token = issuer.token()
            wrong = good_body(token, csr, secret="00" * 32)
            for _ in range(FAILURES_PER_ADDRESS_MAX):
                assert (await post(issuer, wrong))[1]["reason"] == "wrong_secret"
            assert (await post(issuer, wrong))[0] == 429
            assert (await post(issuer, good_body(token, csr)))[0] == 429
            assert len(issuer.told("refused-join-wrong_secret")) == 1

    run(story)


def test_names_in_use_are_not_revealed_without_the_secret(a: Identity) -> None:
    _, csr = create_csr("b")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.alive.add("b")
            answers = [
                await post(issuer, good_body(issuer.token(), csr, secret="00" * 32, node=name)) for name in "abc"
            ]
            assert answers[0] == answers[1] == answers[2]

    run(story)


@pytest.mark.main
@pytest.mark.slow(cases=["half a body"])
@pytest.mark.system
@pytest.mark.parametrize(
    ("bound", "said", "answer"),
    [
        ("IDLE_SECONDS", b"GET /v1/ca HT", b""),
        ("REQUEST_SECONDS", b"POST /v1/join HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{", b"HTTP/1.1 504"),
    ],
    ids=["half a head", "half a body"],
)
def test_a_silent_joiner_is_disconnected(
    a: Identity, monkeypatch: pytest.MonkeyPatch, bound: str, said: bytes, answer: bytes
) -> None:
    monkeypatch.setattr(
        f"node.agent.enrollment.issuer.{bound}", 0.2
    )  # one at a time, because late headers are not a partial body

    def wait_for_the_end(port: int) -> bytes:
        with plain_socket(port) as raw, unverified_join_context().wrap_socket(raw) as tls:
            tls.sendall(said)
            return read_to_end(tls)

    async def story() -> None:
        async with Node(a) as issuer:
            assert (await asyncio.to_thread(wait_for_the_end, issuer.listener.port))[:12] == answer
            await until(lambda: issuer.listener.open_connections == 0)

    run(story)


def test_a_damaged_token_store_grants_nothing_and_is_reported(a: Identity, tmp_path: Path) -> None:
    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            token = issuer.token()
            (a.folder / TOKENS_FILE).write_text("{")
            assert "make new tokens" in await refused(token, tmp_path / "b")

    run(story)


@pytest.mark.costly
def test_an_issuer_whose_disk_fails_says_so_and_takes_no_use_of_the_token(a: Identity, tmp_path: Path) -> None:
    def fail() -> bytes:
        raise OSError(5, "Input/output error")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            token = issuer.token()
            whole, issuer.hosts_file = issuer.hosts_file, fail
            assert "the issuer could not access its own files" in await refused(token, tmp_path / "b")
            assert "Input/output error" in issuer.told("join-failed")[0]
            issuer.hosts_file = whole
            assert (await join(token, tmp_path / "c")).identity.node == "b"

    run(story)


def test_the_issuer_needs_only_its_token_store_and_clock(a: Identity, tmp_path: Path) -> None:
    book = TokenStore(tmp_path / "book.json")
    token = parse_token(
        book.create(
            ttl_seconds=60,
            uses=1,
            ephemeral=False,
            addresses=["h:1"],
            ca_pin=a.ca_pin,
            cluster="fleet",
            issuer="a",
            now=NOW,
        )
    )
    issuer = Issuer(
        lambda: a, book, status_of=lambda node: NodeStatus(True, True, False), revocations={}, clock=lambda: NOW
    )
    csr = begin_join(tmp_path / "b", "b")
    request = JoinRequest(token.token_id, token.secret, "b", csr)
    assert issuer.join(request)
    assert issuer.join(request)  # a retry with the same key is the same join
    other = JoinRequest(token.token_id, token.secret, "b", create_csr("b")[1])
    with pytest.raises(JoinRejectedError, match="no uses left"):
        issuer.join(other)


def test_the_join_endpoint_shows_a_certificate_and_asks_for_none(a: Identity) -> None:
    def look(port: int) -> tuple[str | None, str | None]:
        with plain_socket(port) as raw, unverified_join_context().wrap_socket(raw) as tls:
            return tls.version(), tls.selected_alpn_protocol()

    async def story() -> None:
        async with Node(a) as issuer:
            assert await asyncio.to_thread(look, issuer.listener.port) == ("TLSv1.3", "spore-join")

    run(story)


def test_tls_below_1_3_is_refused(a: Identity) -> None:
    def try_old(port: int) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        with plain_socket(port) as raw:
            context.wrap_socket(raw)

    async def story() -> None:
        async with Node(a) as issuer:
            with pytest.raises((ssl.SSLError, ConnectionError)):
                await asyncio.to_thread(try_old, issuer.listener.port)
            await until(lambda: issuer.told("refused-protocol"))

    run(story)


def test_a_join_passes_a_path_that_drops_large_packets(a: Identity, tmp_path: Path, monkeypatch) -> None:
    handshake = ssl.SSLSocket.do_handshake

    def stall_in_large_segments(sock: ssl.SSLSocket, block: bool = False) -> None:
        if sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) > tcp.SMALL_SEGMENT_BYTES:
            raise TimeoutError
        handshake(sock, block)

    async def story() -> None:
        async with Node(a) as issuer:
            assert isinstance(await join(issuer.token(ephemeral=True), tmp_path / "b"), Joined)
            assert not tcp.small_segments

    monkeypatch.setattr(ssl.SSLSocket, "do_handshake", stall_in_large_segments)
    run(story)
