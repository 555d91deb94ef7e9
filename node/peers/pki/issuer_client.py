"""Blocking HTTPS requests for joins and renewals. Uses http.client, because importing aiohttp costs the CLI 0.4 s."""

import contextlib
import http.client
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from node.base.host.http_request import http_request
from node.base.host.tcp import ConnectTimeoutError, connect_https
from node.peers.pki.admission import PeerRejectedError, explain_handshake_error
from node.peers.pki.tls import WEB_ALPN, IdentityContexts
from protocol.errors import Code, SporeError

ANSWER_BYTES_MAX = 4 << 20  # a hosts file of a thousand hosts is 200 kB
STEP_SECONDS = 10.0  # for connecting, and for each read


class IssuerRequestError(SporeError):
    """A request failed."""

    code = Code.ISSUER_UNAVAILABLE


class StalledRequestError(IssuerRequestError):
    """The peer has accepted the connection, and then did not answer."""


class Answered(NamedTuple):
    status: int
    body: bytes

    def checked_body(self) -> bytes:
        """Return the body of a successful response. Otherwise raise IssuerRequestError with the peer's message."""
        if self.status != 200:
            raise IssuerRequestError(self.body[:500].decode(errors="replace").strip() or f"it answered {self.status}")
        return self.body


def post_to_node(contexts: IdentityContexts, node: str, address: str, path: str, body: bytes) -> Answered:
    """Send a POST over mutual TLS, after checking that the peer is `node`. Raises IssuerRequestError."""

    def check(certificate: bytes | None) -> None:
        try:
            contexts.check(certificate, expected_node=node)
        except PeerRejectedError as refusal:
            raise IssuerRequestError(refusal.message) from refusal

    return ask(address, contexts.client(WEB_ALPN), "POST", path, body, check=check)


def ask(
    address: str,
    context: ssl.SSLContext,
    method: str,
    path: str,
    body: bytes | None = None,
    *,
    check: Callable[[bytes | None], object] | None = None,
) -> Answered:
    """Send one request, after `check` has accepted the peer's certificate. Raises IssuerRequestError."""
    host, _, port = address.rpartition(":")
    with (
        _explained(address),
        contextlib.closing(connect_https((host.strip("[]"), int(port)), context, STEP_SECONDS)) as connection,
    ):
        if check is not None:
            assert isinstance(connection.sock, ssl.SSLSocket)
            check(connection.sock.getpeercert(binary_form=True))
        status, _, answer = http_request(connection, method, path, ANSWER_BYTES_MAX + 1, body=body)
        if len(answer) > ANSWER_BYTES_MAX:
            raise IssuerRequestError(f"{address} answered more than {ANSWER_BYTES_MAX} bytes: it is not an issuer")
        return Answered(status, answer)


@contextmanager
def _explained(address: str) -> Iterator[None]:
    try:
        yield
    except (PeerRejectedError, ssl.SSLCertVerificationError) as error:
        message = explain_handshake_error(error).message
        raise IssuerRequestError(f"{address} is not the issuer: {message}") from error
    except ConnectTimeoutError as error:
        raise IssuerRequestError(f"{address} does not answer") from error
    except TimeoutError as error:
        raise StalledRequestError(f"{address} does not answer") from error
    except (ssl.SSLError, ConnectionResetError, BrokenPipeError, http.client.HTTPException) as error:
        cause = ConnectionResetError() if isinstance(error, http.client.HTTPException) else error
        raise IssuerRequestError(f"{address}: {explain_handshake_error(cause).message}") from error
    except OSError as error:
        raise IssuerRequestError(f"{address} cannot be reached: {error.strerror or error}") from error
