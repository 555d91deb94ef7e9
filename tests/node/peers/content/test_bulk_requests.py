"""Bulk requests: authentication, byte ranges and rate limits."""

import http.client
import json
import ssl
import threading
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.peers.content.client import Job
from node.peers.content.fetcher import split_runs
from node.peers.content.http1 import UnsatisfiableRangeError, byte_range
from node.peers.content.inbox import asked_bytes
from node.peers.content.throttle import Throttle
from node.peers.content.uploader import wanted_chunks
from node.peers.pki.identity import init_identity
from node.peers.pki.tls import CheckedContext, IdentityContexts
from protocol.chunks import CHUNK_BYTES
from protocol.effects import Fetch
from protocol.links.egress import RATE_BYTES_PER_SECOND_MIN
from protocol.values import ChunkRange, OfferItem, Record
from tests.support.components.bulk_world import (
    GENEROUS_SECONDS,
    MIB,
    Node,
    content_of,
    fails,
    leaves_of,
)

# --- authentication ---


def test_a_foreign_certificate_is_rejected_and_logged(a: Node, b: Node, tmp_path: Path) -> None:
    stranger = init_identity(tmp_path / "stranger", "fleet", "a", now=time.time())
    contexts = IdentityContexts(stranger, clock=time.time, revocations={})
    context = contexts.client(["spore-bulk"])
    assert isinstance(context, CheckedContext)
    context.peer_check = lambda certificate: None
    context.verify_mode = ssl.CERT_NONE
    host, _, port = b.address.partition(":")
    connection = http.client.HTTPSConnection(host, int(port), context=context, timeout=GENEROUS_SECONDS)

    def read() -> None:
        connection.request("GET", "/v1/blob/" + "00" * 32)
        connection.getresponse()

    with pytest.raises(OSError):  # noqa: PT011 - an alert or a closed connection, whichever comes first
        read()
    connection.close()
    b.heard.until(lambda: b.heard.refused)
    assert b.heard.refused[0][:2] == ("foreign", "127.0.0.1")


@pytest.mark.costly
def test_a_peer_revoked_while_its_connection_is_open_is_refused_at_its_next_request(a: Node, b: Node) -> None:
    first, second = b.blobs.hold(b"first"), b.blobs.hold(b"second")
    a.transfers.fetch(Fetch(1, first, ("b",)))
    assert a.heard.arrival().complete == (first,)
    b.revocations["a"] = int(time.time()) + 1
    a.transfers.fetch(Fetch(2, second, ("b",)))
    assert second.digest in fails(a.heard.arrival(2))
    assert {reason for reason, _, _ in b.heard.refused} == {"revoked"}


def ask(a: Node, b: Node, method: str, path: str, headers: dict[str, str] | None = None) -> tuple[int, dict, bytes]:  # type: ignore[type-arg]
    host, _, port = b.address.partition(":")
    connection = http.client.HTTPSConnection(
        host, int(port), context=a.contexts.client(["spore-bulk"]), timeout=GENEROUS_SECONDS
    )
    connection.request(method, path, headers=headers or {})
    answer = connection.getresponse()
    seen = answer.status, {k.lower(): v for k, v in answer.getheaders()}, answer.read()
    connection.close()
    return seen


@pytest.mark.costly
def test_blobs_and_chunk_lists_are_plain_http_to_any_client_with_a_certificate(a: Node, b: Node) -> None:
    content = content_of(3 * MIB + 7)
    record = b.blobs.hold(content)
    path = f"/v1/blob/{record.digest.hex()}"
    status, headers, body = ask(a, b, "GET", path)
    assert (status, body, headers["etag"]) == (200, content, f'"{record.digest.hex()}"')
    status, headers, body = ask(a, b, "GET", path, {"Range": "bytes=100-199"})
    assert (status, body, headers["content-range"]) == (206, content[100:200], f"bytes 100-199/{len(content)}")
    assert ask(a, b, "GET", path, {"Range": "bytes=-5"})[2] == content[-5:]
    assert ask(a, b, "GET", path, {"Range": f"bytes={len(content) - 3}-"})[2] == content[-3:]
    assert ask(a, b, "GET", path, {"Range": f"bytes={len(content)}-"})[0] == 416
    listing = f"/v1/chunks/{record.digest.hex()}?from=1&count=2"
    assert ask(a, b, "GET", listing)[2] == b"".join(leaves_of(content)[1:3])


@pytest.mark.costly
def test_a_request_cancelled_midway_is_not_logged(a: Node, b: Node) -> None:
    record, job = b.blobs.hold(content_of(MIB) * 32), Job()  # more than the socket buffers hold
    connection = a.connections.take("b", job)
    assert connection.get(f"/v1/blob/{record.digest.hex()}", {}).status == 200
    job.cancel("another source was faster")
    a.connections.drop(connection, job)
    with b.server._changed:
        assert b.server._changed.wait_for(lambda: not b.server._streams, GENEROUS_SECONDS)
    assert b.heard.reports == []


@pytest.mark.parametrize(
    ("method", "path", "headers", "status"),
    [
        ("GET", "/v1/blob/" + "ab" * 32, {}, 404),
        ("GET", "/v1/chunks/" + "ab" * 32, {}, 404),
        ("GET", "/v1/blob/../../etc/passwd", {}, 404),
        ("GET", "/v1/blob/" + "AB" * 32, {}, 404),
        ("PUT", "/v1/blob/" + "ab" * 32, {}, 400),
        ("GET", "/v1/blob/" + "ab" * 32, {"Content-Length": "5"}, 400),
        ("GET", "/v1/blob/" + "ab" * 32, {"Content-Length": "x"}, 400),
        ("POST", "/v1/push/1", {}, 411),
        ("POST", "/v1/push/one", {}, 404),
        ("GET", "/", dict.fromkeys((f"x-{n}" for n in range(40)), "y"), 400),
    ],
)
def test_invalid_and_unknown_requests_get_an_error_message(
    a: Node, b: Node, method: str, path: str, headers: dict[str, str], status: int
) -> None:
    seen, _, body = ask(a, b, method, path, headers)
    assert seen == status
    assert json.loads(body)["error"]


# --- helpers ---


@pytest.mark.parametrize(
    ("header", "expected"),
    [(None, None), ("bytes=0-0", (0, 1)), ("bytes=5-", (5, 10)), ("bytes=-3", (7, 10)), ("bytes=2-99", (2, 10))],
)
def test_a_byte_range_is_clamped_to_the_artifact(header: str | None, expected: tuple[int, int] | None) -> None:
    assert byte_range(header, 10) == expected


@pytest.mark.parametrize("header", ["bytes=10-", "bytes=5-4", "bytes=-0", "bytes=-", "bytes=1-2,4-5", "lines=1-2", ""])
def test_out_of_bounds_and_multiple_ranges_are_unsatisfiable(header: str) -> None:
    with pytest.raises(UnsatisfiableRangeError):
        byte_range(header, 10)


@pytest.mark.costly
@given(st.integers(0, 20 * MIB), st.data())
def test_asked_bytes_are_the_bytes_of_the_wanted_chunks(size: int, data: st.DataObject) -> None:
    total = -(-size // CHUNK_BYTES)
    marks = sorted(data.draw(st.sets(st.integers(0, total), max_size=6)))
    stripes = tuple(ChunkRange(f, e - f) for f, e in zip(marks[::2], marks[1::2], strict=False))
    record = Record("model/x", 1, "a", bytes(32), bytes(32), size)
    chunks = list(wanted_chunks(OfferItem(record, stripes)))
    assert asked_bytes(size, stripes) == sum(min(CHUNK_BYTES, size - i * CHUNK_BYTES) for i in chunks)
    assert sum(run.count for run in split_runs(stripes)) == sum(s.count for s in stripes)


def test_the_throttle_never_lets_more_through_than_its_rate_and_burst() -> None:
    throttle = Throttle(10 * MIB)
    began = time.monotonic()
    for _ in range(64):
        throttle.take(64 << 10)
    assert (time.monotonic() - began + 0.2) * 10 * MIB + (64 << 10) >= 4 * MIB


@pytest.mark.parametrize("freed", ["raised", "lifted", "closed"])
def test_changing_the_throttle_wakes_waiting_threads(freed: str) -> None:
    throttle = Throttle(RATE_BYTES_PER_SECOND_MIN)
    throttle.take(1 << 40)
    done = threading.Event()

    def take() -> None:
        throttle.take(1)
        done.set()

    thread = threading.Thread(target=take, daemon=True)
    thread.start()
    if freed == "closed":
        throttle.close()
    else:
        throttle.set_rate(None if freed == "lifted" else float(1 << 50))
    assert done.wait(GENEROUS_SECONDS)
    thread.join()
