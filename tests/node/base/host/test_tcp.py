"""The choice between the direct route and the proxy, on a network of socket pairs."""

import os
import socket
import threading
import traceback
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from node.base.host import tcp

HOME = ("home.test", 7946)


class Network:
    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.direct_error: OSError | None = socket.gaierror(socket.EAI_NONAME, "unknown name")
        self.direct_answers = threading.Event()
        self.direct_answers.set()
        self.response = b"HTTP/1.0 200 OK\r\nVia: proxy\r\n\r\n"
        self.at_proxy: list[socket.socket] = []

    def connect(self, address: tcp.Address, seconds: float) -> socket.socket:
        is_proxy = address == ("proxy.test", 3128)
        if not is_proxy and self.direct_answers.wait() and self.direct_error:
            raise self.direct_error
        near, far = map(self.stack.enter_context, socket.socketpair())
        if is_proxy:
            far.sendall(self.response)
            self.at_proxy.append(far)
        return near


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    monkeypatch.setenv("https_proxy", "http://me:secret/%40@proxy.test:3128/")
    monkeypatch.setenv("no_proxy", ".inside.test")
    monkeypatch.setattr(tcp, "_direct_only_until", {})
    monkeypatch.setattr(tcp, "_head_starts", {})
    monkeypatch.setattr(tcp, "HEAD_START_SECONDS", 60)
    with ExitStack() as stack:
        made = Network(stack)
        monkeypatch.setattr(socket, "create_connection", made.connect)
        yield made
        made.direct_answers.set()


@pytest.mark.parametrize("target", ["home.test", "[2001:db8::1]"])
def test_the_proxy_gets_the_name_and_the_credentials(network: Network, target: str) -> None:
    tcp.connect((target.strip("[]"), 7946), 60)
    request = network.at_proxy[0].recv(1000).decode()
    assert request.startswith(f"CONNECT {target}:7946 HTTP/1.1\r\n")
    assert request.endswith("Proxy-Authorization: Basic bWU6c2VjcmV0L0A=\r\n\r\n")


@pytest.mark.parametrize(
    "variables",
    [
        {"ALL_PROXY": "http://proxy.test:3128"},
        {"HTTP_PROXY": "http://proxy.test:3128", "ALL_PROXY": "socks5://other.test:1055"},
        {"HTTPS_PROXY": "http://proxy.test:3128", "http_proxy": "http://other.test:3128"},
    ],
)
def test_the_other_proxy_variables_apply_in_order(
    network: Network, monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]
) -> None:
    monkeypatch.setattr(os, "environ", variables | {"no_proxy": ".inside.test"})
    tcp.connect(HOME, 60)
    assert network.at_proxy
    assert not tcp.proxy_towards(("a.inside.test", 7946))


def test_a_silent_direct_route_does_not_hold_up_the_proxy(network: Network) -> None:
    network.direct_answers.clear()
    tcp.connect(HOME, 0.01)
    assert network.at_proxy


def test_only_a_long_outage_of_a_direct_route_involves_the_proxy(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    network.direct_error = None
    tcp.connect(HOME, 60)
    network.direct_error = ConnectionRefusedError()
    for outage_seconds in (600, 600, 0):
        monkeypatch.setattr(tcp, "OUTAGE_SECONDS", outage_seconds)
        with pytest.raises(ConnectionRefusedError):
            tcp.connect(HOME, 60)
    assert not network.at_proxy
    tcp.connect(HOME, 60)


@pytest.mark.parametrize("host", ["A.Inside.test", "127.0.0.1", "localhost", "::1"])
def test_loopback_and_no_proxy_stay_direct(network: Network, host: str) -> None:
    with pytest.raises(socket.gaierror):
        tcp.connect((host, 7946), 60)


@pytest.mark.parametrize(
    ("url", "response", "expected"),
    [
        ("me:secret@proxy.test:3128", b"HTTP/1.1 403 secret", "only port 443"),
        ("me:secret@proxy.test:3128", b"HTTP/1.1 407 secret", "password"),
        ("me:secret@proxy.test:3128", b"secret", "no HTTP response"),
        ("http://me:secret", b"", "not of the form"),
        ("https://me:secret@proxy.test:3128", b"", "only http://"),
    ],
)
def test_a_failure_names_both_causes_and_no_password(
    network: Network, monkeypatch: pytest.MonkeyPatch, url: str, response: bytes, expected: str
) -> None:
    monkeypatch.setenv("https_proxy", url)
    network.response = response + b"\r\n\r\n"
    with pytest.raises(OSError, match=f"unknown name.*{expected}") as raised:
        tcp.connect(HOME, 60)
    assert "secret" not in "".join(traceback.format_exception(raised.value))


def test_a_socks_proxy_for_other_programs_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {"ALL_PROXY": "socks5://other.test:1055"})
    assert not tcp.proxy_towards(HOME)
