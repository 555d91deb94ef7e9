"""Renews a node's certificate at an issuer over mutual TLS, without a restart."""

from collections.abc import Sequence

from node.peers.pki.certificates import CertificateError
from node.peers.pki.identity import Identity, IdentityError, replace_certificate
from node.peers.pki.issuer_client import IssuerRequestError, post_to_node
from node.peers.pki.issuer_revival import renew_own
from node.peers.pki.tls import IdentityContexts
from protocol.errors import Code, SporeError


class RenewalFailedError(SporeError):
    """No issuer renewed the certificate. The message gives the reason for each."""

    code = Code.ISSUER_UNAVAILABLE


def renew_certificate(
    contexts: IdentityContexts, issuers: Sequence[tuple[str, str]], *, now: float, marked: bool = True
) -> Identity:
    """Renew this node's certificate at the first (node, address) in `issuers` that works, and start using it. Blocks.

    A node with the CA key signs its own, unless the hosts file no longer lists it as an issuer (`marked`): that key may
    be outdated. Raises RenewalFailedError, in which case the old certificate stays in use.
    """
    identity = contexts.identity
    csr = identity.renewal_csr()
    problems = []
    try:
        if identity.issuer and (marked or not issuers):
            renew_own(identity, now)
            return contexts.reload()
        for issuer, address in issuers:
            try:
                renewed = post_to_node(contexts, issuer, address, "/v1/renew", csr).checked_body()
                replace_certificate(contexts.identity, renewed, now=now)
                return contexts.reload()
            except (IssuerRequestError, IdentityError) as error:
                problems.append(f"{issuer}: {error}")
    except (CertificateError, IdentityError, OSError) as error:
        problems.append(str(error))
    raise RenewalFailedError("the certificate was not renewed: " + ("; ".join(problems) or "no issuer is known"))
