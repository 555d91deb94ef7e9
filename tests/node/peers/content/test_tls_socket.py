"""`TlsSocket` returns buffered data before EOF, and wakes a reader of many bytes rarely."""

import os
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from node.base.host import tls_records
from node.base.host.tls_records import RECORD_BYTES
from node.peers.content.stream import Stream, Timeouts
from node.peers.content.tls_socket import TlsSocket
from node.peers.pki.tls import CheckedContext, IdentityContexts
from tests.support.components.net import GENEROUS_SECONDS, issuer_identity, joined

ANSWER = b"HTTP/1.1 403 it is not for you\r\n\r\n"


def answer_and_close(context: CheckedContext, sock: socket.socket) -> None:
    """Act like curl or another release, which send the response and the TLS close together."""
    came, goes = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(came, goes, server_side=True)
    while True:
        try:
            tls.do_handshake()
            break
        except ssl.SSLWantReadError:
            sock.sendall(goes.read())
            came.write(sock.recv(1 << 16))
    tls.write(ANSWER)
    with suppress(ssl.SSLWantReadError):
        tls.unwrap()
    sock.sendall(goes.read())


def two_nodes(folder: Path) -> Iterator[IdentityContexts]:
    issuer = issuer_identity(folder / "a")
    for identity in (issuer, joined(folder / "b", issuer, "b")):
        yield IdentityContexts(identity, clock=time.time, revocations={})


def test_a_response_is_read_completely_if_the_peer_closes_right_after_it(tmp_path: Path) -> None:
    here, there = two_nodes(tmp_path)
    ours, theirs = socket.socketpair()
    peer = threading.Thread(target=answer_and_close, args=(there.server(["x"]), theirs))
    peer.start()
    with closing(TlsSocket(here.client(["x"]), ours, server_side=False)) as tls, theirs:
        tls.handshake(GENEROUS_SECONDS)
        peer.join()
        view = memoryview(bytearray(1000))
        count = tls.read_into(view)
        while not count:
            tls.take(0, GENEROUS_SECONDS)
            count = tls.read_into(view)
        assert bytes(view[:count]) == ANSWER
        with pytest.raises(EOFError):
            tls.read_into(view)


class Counting(TlsSocket):
    takes = 0

    def take(self, due_bytes: int, timeout_seconds: float) -> None:
        self.takes += 1
        super().take(due_bytes, timeout_seconds)


@pytest.mark.parametrize("size", [3 * RECORD_BYTES, 200_000, 600_001])
def test_a_large_read_neither_wakes_per_packet_nor_waits_for_extra_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr(tls_records, "_GATHER_MS", int(2_000 * GENEROUS_SECONDS))
    (here, there), content = two_nodes(tmp_path), os.urandom(size)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as other:
        ours = Counting(here.client(["x"]), socket.create_connection(listener.getsockname()), server_side=False)
        sock = listener.accept()[0]
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with closing(ours), closing(TlsSocket(there.server(["x"]), sock, server_side=True)) as theirs:
            greeted = other.submit(theirs.handshake, GENEROUS_SECONDS)
            ours.handshake(GENEROUS_SECONDS)
            greeted.result()
            stream, came, ours.takes = Stream(ours, "b", Timeouts()), bytearray(size), 0
            stream.flow()
            read = other.submit(stream.read_into, memoryview(came))
            for at in range(0, size, 4096):
                theirs.send(memoryview(content)[at : at + 4096], GENEROUS_SECONDS)
                time.sleep(0.001)
            read.result(GENEROUS_SECONDS)
    assert came == content
    assert ours.takes <= 10 + size // 50_000  # the last 32 KiB are read packet by packet
