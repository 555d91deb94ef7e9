"""TLS contexts for connections between nodes: TLS 1.3, mutual authentication, and only the cluster's CA.

Every context runs `admission.check_peer` inside the handshake, so callers cannot forget it, and a rejected peer appears
as a handshake error with its name and the reason. OpenSSL's date checks are disabled, because they would fail before
the name can be read. That includes the CA's dates, which `Identity.load` and the issuer check instead.

Host names are not checked, because addresses change; `check_peer` compares node ids. The join endpoint needs no client
certificate. It has its own context for ALPN `spore-join`, and its handler must verify the negotiated protocol.
"""

import socket
import ssl
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from node.peers.pki.admission import PeerRejectedError, check_peer
from node.peers.pki.certificates import (
    AUTHORITIES_MAX,
    CertificateFacts,
    ca_pin,
    describe_ca,
    signer_of,
    split_pem,
)
from node.peers.pki.identity import Identity

WEB_ALPN = ("http/1.1",)

JOIN_ALPN = "spore-join"
_NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME of OpenSSL's x509_vfy.h; the ssl module has no name for it

PeerCheck = Callable[[bytes | None], object]  # raises PeerRejectedError


class _Connection(Protocol):
    """An asyncio or aiohttp object that exposes its transport's details."""

    def get_extra_info(self, name: str, default: Any = None) -> Any: ...


def extra_info(connection: _Connection, name: str) -> Any:
    """Call `get_extra_info`, or return None if the connection is closed, where asyncio's TLS transports raise."""
    try:
        return connection.get_extra_info(name)
    except AttributeError:
        return None


def shown_certificate(connection: _Connection) -> bytes | None:
    """Return the peer's DER certificate, or None if it sent none or the connection is closed."""
    tls = extra_info(connection, "ssl_object")
    shown: bytes | None = tls.getpeercert(binary_form=True) if tls is not None else None
    return shown


class _CheckedSocket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        _check(self)


class _CheckedObject(ssl.SSLObject):
    def do_handshake(self) -> None:
        super().do_handshake()
        _check(self)


def _check(connection: ssl.SSLSocket | ssl.SSLObject) -> None:
    context = connection.context
    assert isinstance(context, CheckedContext)
    context.peer_check(connection.getpeercert(binary_form=True))


class CheckedContext(ssl.SSLContext):
    """A context that runs `peer_check` after each handshake, and whose certificate can be replaced while in use.

    OpenSSL copies the certificate into a new connection without a lock, while Python releases the GIL. A lock therefore
    serializes creating connections and loading certificates. Handshakes run outside it.
    """

    peer_check: PeerCheck
    _changing: threading.Lock
    sslsocket_class = _CheckedSocket
    sslobject_class = _CheckedObject

    def wrap_socket(
        self,
        sock: socket.socket,
        server_side: bool = False,
        do_handshake_on_connect: bool = True,
        suppress_ragged_eofs: bool = True,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLSocket:
        """Wrap a connected socket. This takes ownership of it, so a failed handshake closes it."""
        with self._changing:
            wrapped = super().wrap_socket(sock, server_side, False, suppress_ragged_eofs, server_hostname, session)
        if do_handshake_on_connect:
            try:
                wrapped.do_handshake()
            except OSError, ValueError:
                wrapped.close()
                raise
        return wrapped

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        with self._changing:
            return super().wrap_bio(incoming, outgoing, server_side, server_hostname, session)

    def use(self, identity: Identity) -> None:
        """Use this identity's certificate and CAs. OpenSSL cannot unload a CA, so `peer_check` rejects retired ones."""
        with self._changing:
            self.load_cert_chain(identity.certificate_path, identity.key_path)
            if self.verify_mode == ssl.CERT_REQUIRED:
                self.load_verify_locations(cadata=identity.ca_pem.decode("ascii"))


def _context(protocol: int, alpn: Sequence[str], peer_check: PeerCheck) -> CheckedContext:
    """Create a context with the common settings, before any peer verification is configured."""
    context = CheckedContext(protocol)
    context._changing = threading.Lock()
    context.peer_check = peer_check
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.set_alpn_protocols(list(alpn))
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # sessions are never resumed, and a ticket could outlive a revocation
    return context


def _verifying(protocol: int, ca_pem: bytes, alpn: Sequence[str], peer_check: PeerCheck) -> CheckedContext:
    """Create a context that requires a certificate that this CA signed and that `peer_check` accepts."""
    context = _context(protocol, alpn, peer_check)
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags = ssl.VerifyFlags(context.verify_flags | ssl.VERIFY_X509_STRICT | _NO_CHECK_TIME)
    context.load_verify_locations(cadata=ca_pem.decode("ascii"))
    return context


def server_context(identity: Identity, alpn: Sequence[str], peer_check: PeerCheck) -> CheckedContext:
    """Create a server context that requires a cluster certificate that `peer_check` accepts."""
    context = _verifying(ssl.PROTOCOL_TLS_SERVER, identity.ca_pem, alpn, peer_check)
    context.use(identity)
    return context


def client_context(identity: Identity, alpn: Sequence[str], peer_check: PeerCheck) -> CheckedContext:
    """Create a mutual TLS client context. After connecting, the caller must check which node it reached."""
    context = _verifying(ssl.PROTOCOL_TLS_CLIENT, identity.ca_pem, alpn, peer_check)
    context.use(identity)
    return context


def join_server_context(identity: Identity) -> CheckedContext:
    """Create the join endpoint's context, which requires no client certificate and offers only `spore-join`."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, [JOIN_ALPN], _anybody)
    context.use(identity)
    return context


def _anybody(certificate: bytes | None) -> None:
    """Accept any peer. The join endpoint authenticates by the token's secret."""


def unverified_join_context() -> ssl.SSLContext:
    """Create a context that verifies nothing. Use it only to fetch the CA certificate, and send no secret over it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([JOIN_ALPN])
    return context


def pinned_join_context(ca_pem: bytes, pin: str, issuer: str, clock: Callable[[], float]) -> CheckedContext:
    """Create a context that accepts only the token's issuer under the pinned CA.

    Raises PeerRejectedError if the fetched CA does not match the pin. The secret must not be sent in that case.
    """
    pinned = [authority for authority in split_pem(ca_pem, AUTHORITIES_MAX) if ca_pin(authority) == pin]
    if not pinned:
        raise PeerRejectedError(
            "foreign",
            f"the authority at this address (pin {ca_pin(ca_pem)[:16]}…) is not the token's ({pin[:16]}…): "
            "another server answers there, or the token belongs to another cluster",
        )
    authority = describe_ca(pinned[0])

    def check(certificate: bytes | None) -> CertificateFacts:
        return check_peer(certificate, expected_node=issuer, cluster=authority.cluster, now=clock(), revocations={})

    return _verifying(ssl.PROTOCOL_TLS_CLIENT, pinned[0], [JOIN_ALPN], check)


class IdentityContexts:
    """Caches a node's TLS contexts, so that a renewal updates them all. Each handshake reads `revocations` afresh."""

    def __init__(self, identity: Identity, *, clock: Callable[[], float], revocations: Mapping[str, int]) -> None:
        self.identity = identity
        self._clock = clock
        self._revocations = revocations
        self._contexts: dict[tuple[str, tuple[str, ...]], CheckedContext] = {}  # a handful: one per role and ALPN
        self._changing = threading.Lock()  # one thread may create a context while another reloads them all

    def check(
        self, certificate: bytes | None, expected_node: str | None = None, at: float | None = None
    ) -> CertificateFacts:
        """Validate a peer's certificate (cluster, dates, revocation, node id, trusted CA). Raises PeerRejectedError."""
        facts = check_peer(
            certificate,
            expected_node=expected_node,
            cluster=self.identity.cluster,
            now=self._clock() if at is None else at,
            revocations=self._revocations,
        )
        if certificate and not signer_of(certificate, self.identity.authorities):
            raise PeerRejectedError(
                "foreign", f"refused {facts}: the authority that signed it was retired; it must rejoin"
            )
        return facts

    def server(self, alpn: Sequence[str]) -> CheckedContext:
        return self._kept("server", alpn, lambda: server_context(self.identity, alpn, self.check))

    def client(self, alpn: Sequence[str]) -> CheckedContext:
        return self._kept("client", alpn, lambda: client_context(self.identity, alpn, self.check))

    def join_server(self) -> CheckedContext:
        return self._kept("join", [JOIN_ALPN], lambda: join_server_context(self.identity))

    def reload(self) -> Identity:
        """Use the certificate on disk for all new connections. On IdentityError, the old one stays in use."""
        fresh = Identity.load(
            self.identity.folder.parent,
            now=self._clock(),
            cluster=self.identity.cluster,
            node=self.identity.node,
        )
        with self._changing:
            for context in self._contexts.values():
                context.use(fresh)
            self.identity = fresh
        return fresh

    def _kept(self, use: str, alpn: Sequence[str], make: Callable[[], CheckedContext]) -> CheckedContext:
        key = (use, tuple(alpn))
        with self._changing:
            if key not in self._contexts:
                self._contexts[key] = make()
            return self._contexts[key]
