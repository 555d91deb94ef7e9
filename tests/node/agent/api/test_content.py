"""The content of a large put is read from the socket up to its last byte, and never ends early without an error."""

import socket

import pytest

from node.agent.api.content import Content
from node.agent.api.handlers.shares import _Blocks
from node.base.ipc.errors import ApiError


def test_the_next_request_stays_in_the_socket() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(b"tail" + b"next")
        content, view = Content(b"head", 4, ours, lambda: None), memoryview(bytearray(100))
        assert bytes(view[: content.read_into(view)]) == b"headtail"
        assert (content.read_into(view), ours.recv(100)) == (0, b"next")


def test_a_share_is_read_without_the_event_loop() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(b"tail")
        assert _Blocks(Content(b"head", 4, ours, lambda: None)).readall() == b"headtail"


def test_a_client_that_leaves_early_fails_the_read() -> None:
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            theirs.sendall(b"tai")
        with pytest.raises(ApiError, match="the client left"):
            Content(b"head", 4, ours, lambda: None).read_into(memoryview(bytearray(100)))
