"""Tests the HTTPS endpoints for members: blob ranges, chunk lists and metrics, also with curl and aria2c."""

import asyncio
import hashlib
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from node.peers.pki.identity import Identity
from protocol.chunks import CHUNK_BYTES, LIST_PAGE_CHUNKS
from tests.support.components.net import (  # noqa: F401 - fixtures
    NOW,
    Node,
    a_fixture,
    ask,
    b_fixture,
    client,
    plain_socket,
    read_to_end,
    run,
    until,
)

CONTENT = hashlib.shake_128(b"content").digest(2 * CHUNK_BYTES + 12345)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("header", "status", "first", "end"),
    [
        ("", 200, 0, len(CONTENT)),
        ("bytes=0-", 206, 0, len(CONTENT)),
        ("bytes=0-0", 206, 0, 1),
        ("bytes=5-99", 206, 5, 100),
        (f"bytes={CHUNK_BYTES - 1}-{2 * CHUNK_BYTES}", 206, CHUNK_BYTES - 1, 2 * CHUNK_BYTES + 1),
        ("bytes=-100", 206, len(CONTENT) - 100, len(CONTENT)),
        ("bytes=-99999999999", 206, 0, len(CONTENT)),
        ("bytes=100-99999999999", 206, 100, len(CONTENT)),
        ("bytes=0-1,5-6", 200, 0, len(CONTENT)),
        ("bytes=9-5", 200, 0, len(CONTENT)),
        ("lines=1-2", 200, 0, len(CONTENT)),
        ("bytes=-", 200, 0, len(CONTENT)),
    ],
)
def test_a_blob_is_served_whole_or_by_one_range(
    a: Identity, b: Identity, header: str, status: int, first: int, end: int
) -> None:
    async def story() -> None:
        async with Node(a) as node:
            digest = node.store.add(CONTENT)
            for method in ("GET", "HEAD"):
                headers = {"Range": header} if header else {}
                answer = await ask(node, f"/v1/blob/{digest.hex()}", client(b), method, **headers)
                assert answer.status == status
                assert answer.headers["etag"] == f'"{digest.hex()}"'
                assert answer.headers["content-length"] == str(end - first)
                if status == 206:
                    assert answer.headers["content-range"] == f"bytes {first}-{end - 1}/{len(CONTENT)}"
                assert answer.body == (CONTENT[first:end] if method == "GET" else b"")
            await until(lambda: all(blob.closed for blob in node.store.opened))

    run(story)


@pytest.mark.costly
def test_invalid_blob_requests_get_an_error_message(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            digest = node.store.add(b"twelve bytes")
            beyond = await ask(node, f"/v1/blob/{digest.hex()}", client(b), Range="bytes=12-")
            assert (beyond.status, beyond.headers["content-range"]) == (416, "bytes */12")
            nothing = await ask(node, f"/v1/blob/{digest.hex()}", client(b), Range="bytes=-0")
            assert nothing.status == 416
            missing = await ask(node, f"/v1/blob/{bytes(32).hex()}", client(b))
            assert (missing.status, missing.body[:26]) == (404, b"this node does not hold th")
            for wrong in ("abc", "G" * 64, digest.hex().upper(), "..%2f" * 4):
                assert (await ask(node, f"/v1/blob/{wrong}", client(b))).status == 400
            unchanged = await ask(node, f"/v1/blob/{digest.hex()}", client(b), If_None_Match=f'"{digest.hex()}"')
            assert unchanged.status == 304
            other = await ask(node, f"/v1/blob/{digest.hex()}", client(b), Range="bytes=0-1", If_Range='"other"')
            assert (other.status, other.body) == (200, b"twelve bytes")

    run(story)


@pytest.mark.costly
def test_an_empty_blob_is_served(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            digest = node.store.add(b"")
            assert (await ask(node, f"/v1/blob/{digest.hex()}", client(b))).body == b""
            assert (await ask(node, f"/v1/blob/{digest.hex()}", client(b), Range="bytes=0-")).status == 416

    run(story)


@pytest.mark.parametrize("offset", [0, CHUNK_BYTES + 5, len(CONTENT) - 1])
def test_a_file_that_changes_while_it_is_sent_is_cut_short_and_never_wrong(
    a: Identity, b: Identity, offset: int
) -> None:
    def fetch(port: int, digest: bytes) -> bytes:
        with plain_socket(port) as raw, client(b).wrap_socket(raw, server_hostname="x") as tls:
            tls.sendall(f"GET /v1/blob/{digest.hex()} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            return read_to_end(tls)

    async def story() -> None:
        async with Node(a) as node:
            digest = node.store.add(CONTENT)
            node.store.changes_at[digest] = offset
            if offset == 0:  # nothing is sent yet, so an error response is still possible
                assert (await ask(node, f"/v1/blob/{digest.hex()}", client(b))).status == 503
            else:
                head, _, body = (await asyncio.to_thread(fetch, node.listener.port, digest)).partition(b"\r\n\r\n")
                assert f"Content-Length: {len(CONTENT)}".encode() in head
                assert len(body) < len(CONTENT)
                assert CONTENT.startswith(body)
                assert node.told("blob-broken")
            await until(lambda: all(blob.closed for blob in node.store.opened))

    run(story)


@pytest.mark.costly
def test_blob_downloads_are_rate_limited(a: Identity, b: Identity) -> None:
    asked: list[tuple[str, str]] = []
    paced: list[int] = []

    def pace(peer: str, transfer: int, priority: str) -> Callable[[int], int]:
        asked.append((peer, priority))

        def allow(wanted_bytes: int) -> int:
            paced.append(min(wanted_bytes, 10_000))
            return paced[-1]

        return allow

    async def story() -> None:
        async with Node(a, pace=pace) as node:
            digest = node.store.add(CONTENT)
            answer = await ask(node, f"/v1/blob/{digest.hex()}", client(b), Spore_Priority="high")
            assert (answer.body, sum(paced), asked) == (CONTENT, len(CONTENT), [("b", "high")])

    run(story)


@pytest.mark.costly
def test_a_chunk_list_is_served_in_pages(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            leaves = tuple(number.to_bytes(32, "big") for number in range(LIST_PAGE_CHUNKS + 10))
            digest = bytes(range(32))
            node.store.lists[digest] = leaves
            path = f"/v1/chunks/{digest.hex()}"
            first = await ask(node, path, client(b))
            rest = await ask(node, f"{path}?from={LIST_PAGE_CHUNKS}&count=99999999", client(b))
            some = await ask(node, f"{path}?from=3&count=2", client(b))
            assert first.headers["spore-chunks"] == str(len(leaves))
            assert first.body + rest.body == b"".join(leaves)
            assert some.body == leaves[3] + leaves[4]
            assert (await ask(node, f"{path}?from=99999999", client(b))).body == b""
            assert (await ask(node, f"{path}?from=-1", client(b))).status == 400
            assert (await ask(node, f"{path}?count=x", client(b))).status == 400
            assert (await ask(node, f"/v1/chunks/{bytes(32).hex()}", client(b))).status == 404

    run(story)


@pytest.mark.costly
def test_metrics_and_health_are_for_members(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as node:
            metrics = await ask(node, "/metrics", client(b))
            assert (metrics.status, metrics.body) == (200, b"spore_up 1\n")
            assert metrics.headers["content-type"].startswith("text/plain; version=0.0.4")
            assert (await ask(node, "/v1/healthz", client(b))).status == 200
            assert (await ask(node, "/v1/nothing", client(b))).status == 404

    run(story)


def test_an_open_connection_is_refused_after_a_revocation(a: Identity, b: Identity) -> None:
    def converse(node: Node) -> tuple[bytes, bytes]:
        request = b"GET /v1/healthz HTTP/1.1\r\nHost: x\r\n\r\n"
        with plain_socket(node.listener.port) as raw, client(b).wrap_socket(raw, server_hostname="x") as tls:
            tls.sendall(request)
            first = tls.recv(65536)
            node.revocations["b"] = NOW + 1
            tls.sendall(request)
            return first, read_to_end(tls)

    async def story() -> None:
        async with Node(a) as node:
            before, after = await asyncio.to_thread(converse, node)
            assert before.startswith(b"HTTP/1.1 200")
            assert after.startswith(b"HTTP/1.1 403")
            assert b"revoked" in after
            assert node.told("refused-revoked")

    run(story)


# --- outside tools --------------------------------------------------------------------------------------------------


def tool(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed")
    return found


@pytest.mark.main
@pytest.mark.system
def test_curl_fetches_a_blob_by_range_with_a_nodes_certificate_and_nothing_without(
    a: Identity, b: Identity, tmp_path: Path
) -> None:
    curl = tool("curl")

    def fetch(port: int, digest: bytes, *options: str) -> subprocess.CompletedProcess[bytes]:
        url = f"https://a:{port}/v1/blob/{digest.hex()}"
        return subprocess.run(
            [curl, "--silent", "--show-error", "--noproxy", "*", "--resolve", f"a:{port}:127.0.0.1", *options, url],
            capture_output=True,
            timeout=60,
            check=False,
        )

    async def story() -> None:
        async with Node(a) as node:
            digest, port = node.store.add(CONTENT), node.listener.port
            ours = ["--cacert", str(b.folder / "ca.pem")]
            member = [*ours, "--cert", str(b.certificate_path), "--key", str(b.key_path)]
            whole = await asyncio.to_thread(fetch, port, digest, *member)
            assert (whole.stderr, whole.stdout == CONTENT) == (b"", True)
            part = await asyncio.to_thread(fetch, port, digest, *member, "--range", "100-199")
            assert part.stdout == CONTENT[100:200]
            anonymous = await asyncio.to_thread(fetch, port, digest, *ours)
            assert anonymous.returncode != 0
            assert anonymous.stdout == b""

    run(story)


@pytest.mark.system
def test_aria2c_fetches_a_blob_over_several_connections(a: Identity, b: Identity, tmp_path: Path) -> None:
    aria2c = tool("aria2c")

    def fetch(port: int, digest: bytes) -> subprocess.CompletedProcess[bytes]:
        options = [
            "--no-conf",
            "--no-netrc",
            "--max-connection-per-server=4",
            "--split=4",
            "--min-split-size=1M",
            "--check-certificate=false",  # aria2c compares host names, and nodes have none for 127.0.0.1
            f"--certificate={b.certificate_path}",
            f"--private-key={b.key_path}",
            f"--dir={tmp_path}",
            "--out=fetched",
        ]
        url = f"https://127.0.0.1:{port}/v1/blob/{digest.hex()}"
        return subprocess.run([aria2c, *options, url], capture_output=True, timeout=60, check=False)

    async def story() -> None:
        async with Node(a) as node:
            content = hashlib.shake_128(b"large").digest(9 * CHUNK_BYTES + 1)
            digest = node.store.add(content)
            done = await asyncio.to_thread(fetch, node.listener.port, digest)
            assert done.returncode == 0, done.stdout.decode(errors="replace")
            assert (tmp_path / "fetched").read_bytes() == content
            assert len(node.store.opened) > 1

    run(story)
