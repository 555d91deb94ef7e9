"""Nodes with real identities, and TLS handshakes between them."""

import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from node.peers.pki.admission import explain_handshake_error
from node.peers.pki.identity import Identity, begin_join, install_identity
from node.peers.pki.tls import IdentityContexts

NOW = int(time.time())
ALPN = ["spore-bulk"]
GENEROUS_SECONDS = 60.0


@dataclass
class Node:
    """An identity with its contexts and a clock the test sets."""

    identity: Identity
    now: float = NOW
    revocations: dict[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.contexts = IdentityContexts(self.identity, clock=lambda: self.now, revocations=self.revocations)


def joined(directory: Path, issuer: Identity, node: str, *, now: int = NOW) -> Identity:
    certificate = issuer.issue(begin_join(directory, node), node, ephemeral=False, now=now)
    return install_identity(directory, issuer.ca_pem, certificate, node=node, pin=issuer.ca_pin, now=now)


Outcome = bytes | OSError


@dataclass
class Meeting:
    """The outcome of one connection at each end: the bytes read or the error, and the peer's identity."""

    server: Outcome
    client: Outcome
    seen_by_server: bytes | None = None
    seen_by_client: bytes | None = None
    alpn: str | None = None

    @property
    def server_says(self) -> tuple[str, str]:
        assert isinstance(self.server, OSError), self.server
        return tuple(explain_handshake_error(self.server))  # type: ignore[return-value]

    @property
    def client_says(self) -> tuple[str, str]:
        assert isinstance(self.client, OSError), self.client
        return tuple(explain_handshake_error(self.client))  # type: ignore[return-value]


def meet(server: ssl.SSLContext, client: ssl.SSLContext | bytes) -> Meeting:
    """Connect, handshake and exchange four bytes. A client given as bytes sends them without TLS."""
    meeting = Meeting(b"", b"")

    def listen(listener: socket.socket) -> None:
        connection, _ = listener.accept()
        connection.settimeout(GENEROUS_SECONDS)
        with connection:
            try:
                with server.wrap_socket(connection, server_side=True) as secured:
                    meeting.seen_by_server = secured.getpeercert(binary_form=True)
                    meeting.alpn = secured.selected_alpn_protocol()
                    secured.sendall(b"from")
                    meeting.server = secured.recv(4)
            except OSError as error:
                meeting.server = error

    def dial(port: int) -> None:
        with socket.create_connection(("127.0.0.1", port), timeout=GENEROUS_SECONDS) as connection:
            try:
                if isinstance(client, bytes):
                    connection.sendall(client)
                    meeting.client = connection.recv(4)
                    return
                with client.wrap_socket(connection) as secured:
                    meeting.seen_by_client = secured.getpeercert(binary_form=True)
                    secured.sendall(b"tome")
                    received = secured.recv(4)
                    meeting.client = received or ConnectionResetError("closed")
            except OSError as error:
                meeting.client = error

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listening = pool.submit(listen, listener)
        dial(listener.getsockname()[1])
        listening.result(GENEROUS_SECONDS)
    return meeting
