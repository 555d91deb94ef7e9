"""Copies the CA key from an issuer to a node that the operator names.

The key can only be pushed, never requested: anyone with a token could join under the name of a planned issuer. The
receiver accepts only the key of a CA that it already trusts, so a malicious sender gains nothing.
"""

from collections.abc import Callable

from node.base.host.atomic_files import replace_file
from node.peers.pki.certificates import CertificateError, authority_of
from node.peers.pki.identity import CA_KEY, Identity, IdentityError
from node.peers.pki.issuer_client import post_to_node
from node.peers.pki.tls import IdentityContexts


def send_key(identity: Identity, node: str, address: str, *, clock: Callable[[], float]) -> None:
    """Send the CA key to `node`. Blocks. Raises IssuerRequestError, IdentityError."""
    identity.require_issuer()
    if len(identity.authorities) > 1:
        raise IdentityError("exists", "the authority is being replaced: finish that first, see `spore rotate`")
    contexts = IdentityContexts(identity, clock=clock, revocations={})
    answered = post_to_node(contexts, node, address, "/v1/authority", (identity.folder / CA_KEY).read_bytes())
    answered.checked_body()


def take_key(contexts: IdentityContexts, key_pem: bytes) -> None:
    """Store a received CA key, which makes this node an issuer. Raises IdentityError, OSError."""
    identity = contexts.identity
    try:
        ours = authority_of(key_pem, identity.authorities)
    except CertificateError as error:
        raise IdentityError("damaged", f"the received key is invalid: {error}") from error
    if not ours:
        raise IdentityError("mismatch", "the received CA key matches no CA that this node trusts")
    if not identity.issuer:
        replace_file(identity.folder / CA_KEY, key_pem)
        contexts.reload()
