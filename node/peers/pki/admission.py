"""Decides whether to accept a peer's certificate, and explains failed handshakes.

OpenSSL has already verified the CA's signature (see `tls`). This module checks the dates, revocation, cluster and node
id. It checks the id and not the host name, because a node keeps its id while clouds and NAT change its address.
"""

import ssl
from collections.abc import Mapping
from typing import NamedTuple

from node.peers.pki.certificates import CertificateError, CertificateFacts, describe
from protocol.errors import Code, SporeError

_NO_CERTIFICATE = "refused a peer that showed no certificate: it must join the cluster first"


class PeerRejectedError(SporeError, ssl.SSLError):
    """A peer is rejected. `reason` is one of anonymous, foreign, expired, not_yet_valid, revoked, misnamed.

    It is an SSLError so that asyncio and aiohttp treat it as a failed handshake.
    """

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(ssl.SSLErrorNumber.SSL_ERROR_SSL, message)
        self.reason = reason
        self.message = message
        self.code = Code.REVOKED if reason == "revoked" else Code.CERTIFICATE_INVALID


class HandshakeFault(NamedTuple):
    """Why a TLS handshake failed: a stable `reason` word, such as expired, foreign or timeout, and a message."""

    reason: str
    message: str


def check_peer(
    certificate: bytes | None,
    *,
    expected_node: str | None,
    cluster: str,
    now: float,
    revocations: Mapping[str, int],
) -> CertificateFacts:
    """Return the fields of an acceptable certificate, or raise PeerRejectedError.

    `revocations` maps node ids to Unix times. A node that joined at or before its time is rejected, even after a
    renewal. `expected_node` is the node that was dialled, or None on the server side.
    """
    if not certificate:
        raise PeerRejectedError("anonymous", _NO_CERTIFICATE)
    try:
        facts = describe(certificate)
    except CertificateError as error:
        raise PeerRejectedError("foreign", f"refused a peer: {error}") from error
    revoked_at = revocations.get(facts.node)
    if facts.cluster != cluster:
        reason, why = "foreign", f"it belongs to another cluster than {cluster!r}"
    elif revoked_at is not None and facts.joined_at <= revoked_at:
        reason, why = "revoked", "the node was revoked after it joined; it must rejoin"
    elif now > facts.not_after:
        reason, why = "expired", "it has expired; the node must rejoin"
    elif now < facts.not_before:
        reason, why = "not_yet_valid", "it is not valid yet; compare the clocks of both hosts"
    elif expected_node not in (None, facts.node):
        reason, why = "misnamed", f"the node expected at this address is {expected_node!r}"
    else:
        return facts
    raise PeerRejectedError(reason, f"refused {facts}: {why}")


def outside_scope(guest: CertificateFacts) -> str:
    """Return the message for a request that a guest may not make. It does not reveal whether the content exists."""
    return f"{guest.node} is a guest, and this request is outside its scope ({guest.scope}): run it on a member"


# X509_V_ERR_CERT_NOT_YET_VALID and _HAS_EXPIRED of OpenSSL's x509_vfy.h. Other failures count as foreign.
_WRONG_DATES = {
    9: ("not_yet_valid", "refused a peer whose certificate is not valid yet: compare the clocks"),
    10: ("expired", "refused a peer whose certificate, or whose authority, has expired"),
}

_WE_REFUSED = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": ("anonymous", _NO_CERTIFICATE),
    "HTTP_REQUEST": ("plaintext", "refused plain HTTP: this port speaks TLS 1.3 with client certificates only"),
    "HTTPS_PROXY_REQUEST": ("plaintext", "refused a proxy request: this port speaks TLS 1.3 only"),
    "WRONG_VERSION_NUMBER": ("plaintext", "the other side does not speak TLS: check address and port"),
    "UNSUPPORTED_PROTOCOL": ("protocol", "the other side offers no TLS 1.3: update it"),
    "NO_SUITABLE_SIGNATURE_ALGORITHM": ("protocol", "the other side cannot check ECDSA P-256 certificates: update it"),
}
_THEY_REFUSED = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": ("anonymous", "asks for a certificate: run `spore join` first"),
    "TLSV1_ALERT_UNKNOWN_CA": ("foreign", "does not know our authority: it belongs to another cluster"),
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": ("foreign", "does not accept our certificate"),
    "SSLV3_ALERT_BAD_CERTIFICATE": ("foreign", "does not accept our certificate"),
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": ("foreign", "does not accept our certificate"),
    "TLSV1_ALERT_DECRYPT_ERROR": ("foreign", "cannot verify our certificate: it belongs to another cluster"),
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": ("expired", "says that our certificate has expired: compare the clocks"),
    "SSLV3_ALERT_CERTIFICATE_REVOKED": ("revoked", "says that our certificate is revoked"),
    "TLSV1_ALERT_PROTOCOL_VERSION": ("protocol", "does not offer TLS 1.3: update it"),
    "SSLV3_ALERT_HANDSHAKE_FAILURE": ("protocol", "found no TLS parameters in common with us"),
}


def explain_handshake_error(error: BaseException) -> HandshakeFault:
    """Classify and describe a TLS error from the handshake or the first read, where TLS 1.3 reports a rejection."""
    if isinstance(error, PeerRejectedError):
        return HandshakeFault(error.reason, error.message)
    if isinstance(error, ssl.SSLCertVerificationError):
        return _explain_verification(error)
    if isinstance(error, TimeoutError):
        return HandshakeFault("timeout", "the other side did not finish the handshake in time")
    if isinstance(error, ConnectionError | ssl.SSLEOFError | ssl.SSLZeroReturnError | EOFError):
        return HandshakeFault(
            "closed",
            "the other side closed the connection, perhaps because it refuses our certificate: its log says why",
        )
    code = getattr(error, "reason", "")
    if code in _WE_REFUSED:
        return HandshakeFault(*_WE_REFUSED[code])
    if code in _THEY_REFUSED:
        reason, told = _THEY_REFUSED[code]
        return HandshakeFault(reason, f"the other side {told}")
    return HandshakeFault("other", f"the handshake failed: {code or error}")


def _explain_verification(error: ssl.SSLCertVerificationError) -> HandshakeFault:
    if error.verify_code in _WRONG_DATES:
        return HandshakeFault(*_WRONG_DATES[error.verify_code])
    return HandshakeFault(
        "foreign",
        f"refused a peer whose certificate our cluster's authority did not issue ({error.verify_message}): "
        "it belongs to another cluster, or one side was down while the authority was replaced",
    )
