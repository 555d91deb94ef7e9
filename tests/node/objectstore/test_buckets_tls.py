"""Object stores over TLS, with a test certificate, and through a proxy."""

import random
import re
import socket
from pathlib import Path

import pytest

from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from node.objectstore.values import BucketDeniedError, Info, RequestControl
from tests.support.clusters.transfers import MIB, Command, contents_of, fill, some_files
from tests.support.servers.buckets import CLOSED, s3_store
from tests.support.servers.tls import new_certificate, relay, serving

pytestmark = pytest.mark.system


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    return new_certificate(tmp_path)


@pytest.mark.slow
def test_transfers_work_over_tls_and_a_proxy_and_only_with_trusted_servers(tmp_path: Path, certificate: Path) -> None:
    def tunnel(client: socket.socket) -> None:
        head = b""
        while not head.endswith(b"\r\n\r\n") and (piece := client.recv(MIB)):
            head += piece
        heads.append(head.decode())
        client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        relay(client, port)

    heads: list[str] = []
    files = some_files(6, large=17)
    with (
        s3_store() as store,
        serving(lambda client: relay(client, int(store.gate.url.rpartition(":")[2])), certificate) as port,
        serving(tunnel) as proxy,
    ):
        url, source = store.new_bucket(), fill(tmp_path / "source", files)
        env = store.env | {"AWS_ENDPOINT_URL_S3": f"https://127.0.0.1:{port}", "AWS_CA_BUNDLE": ""}
        env |= {"https_proxy": f"http://me:p%40ss@127.0.0.1:{proxy}", "no_proxy": "127.0.0.1"}
        assert "its server is not trusted" in Command(env, source, url).ended().stderr
        assert store.gate.seen == []
        trusting = {"REQUESTS_CA_BUNDLE": str(certificate), "no_proxy": f"127.0.0.1:{port}"}
        Command(env | trusting, source, url, "--json").report()
        (tmp_path / "config").write_text(f"[profile default]\nca_bundle = {certificate}\n")
        env["AWS_CONFIG_FILE"] = str(tmp_path / "config")
        assert (store.contents(url), heads) == (files, [])
        Command(env | {"no_proxy": "other.invalid"}, url, tmp_path / "copy", "--json").report()
    assert contents_of(tmp_path / "copy") == files
    assert heads[0].startswith(f"CONNECT 127.0.0.1:{port} ")
    assert "Proxy-Authorization: Basic bWU6cEBzcw==" in heads[0]


@pytest.mark.main
def test_a_rejection_before_the_end_of_the_body_is_read(certificate: Path) -> None:
    """Otherwise a token that expires during a large upload looks like a network error and is never renewed."""

    def refuse(client: socket.socket) -> None:
        client.recv(100)
        client.sendall(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n")

    with serving(refuse, certificate) as port:
        location = read_location("s3://b", f"https://127.0.0.1:{port}", "us-east-1")
        env = CLOSED | {"AWS_CA_BUNDLE": str(certificate)}
        with (
            open_bucket(location, RequestControl(patience_seconds=0), env, anonymous=True) as bucket,
            pytest.raises(BucketDeniedError),
        ):
            bucket.put("key", bytes(32 * MIB))


@pytest.mark.main
def test_a_download_survives_a_cut_and_a_silence_and_then_keeps_its_connection(
    certificate: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.objectstore.timeouts.SILENT_SECONDS", 1.0)
    content = random.Random(3).randbytes(5 * MIB + 1)
    connections: list[list[int]] = []

    def answer(client: socket.socket) -> None:
        connections.append(firsts := [])
        end = {1: 2 * MIB, 2: 3 * MIB + 5}.get(len(connections))
        while asked := re.search(rb"(?i)range: bytes=(\d+)-", client.recv(MIB)):
            firsts.append(first := int(asked[1]))
            sizes = first, len(content) - 1, len(content), len(content) - first
            head = b"HTTP/1.1 206 OK\r\ncontent-range: bytes %d-%d/%d\r\ncontent-length: %d\r\n\r\n" % sizes
            client.sendall(head + content[first:end])
            if end == 2 * MIB:
                return

    received = bytearray()
    with serving(answer, certificate) as port:
        location = read_location("s3://b", f"https://127.0.0.1:{port}", "us-east-1")
        with open_bucket(location, None, CLOSED | {"AWS_CA_BUNDLE": str(certificate)}, anonymous=True) as bucket:
            for _ in range(2):
                bucket.read(Info("key", len(content), "etag"), received.extend)
    assert received == 2 * content
    assert connections[:2] == [[0], [2 * MIB]]
    assert connections[2:] == [[3 * MIB + 5, 0]]
