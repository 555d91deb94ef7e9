"""A connection to a peer that reads nothing accepts little, on every build of Python."""

import socket
from contextlib import suppress

from node.base.host.send_queue import SendQueue


def test_a_new_connection_queues_far_less_than_its_buffer():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sock:
        piece = bytes(SendQueue().limit(sock))
        sock.setblocking(False)
        sent_bytes = 0
        with suppress(BlockingIOError):
            while True:
                sent_bytes += sock.send(piece)
    assert sent_bytes < 512 << 10
