"""Replaces the CA of a running cluster in three steps on an issuer. A crash at any point leaves a valid identity.

1. `begin` creates a second CA. Both are trusted, and the first still signs.
2. `switch` makes the second CA sign, starting with this node's certificate. Both are trusted.
3. `end` stops trusting the first CA.

Between steps, every node runs `spore renew` to receive the issuer's CAs. A node that misses a step must rejoin, so each
publishes its CAs in the record `spore/renewed/NODE`, and `spore rotate` lists the nodes that are behind.

Renewals distribute the CAs. A replicated record cannot, because any node could write one.
"""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from node.base.host.atomic_files import fsync_folder, replace_file
from node.peers.pki.certificates import authority_of, ca_pin, create_ca, describe_ca, issued_by
from node.peers.pki.identity import CA_CERTIFICATE, CA_KEY, CA_NEXT_KEY, Identity, IdentityError
from node.peers.pki.tokens import TOKENS_FILE, TokenStore, TokenStoreDamagedError
from protocol.fleet import RESERVED_KIND
from storage import presence

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import RotationState


def begin(directory: Path, *, now: float) -> Identity:
    """Start a CA rotation: create and trust a second CA. Idempotent. Raises IdentityError, OSError."""
    identity = _issuer(directory, now)
    if len(identity.authorities) > 1:
        return identity
    key, certificate = create_ca(identity.cluster, now=now)
    replace_file(identity.folder / CA_NEXT_KEY, key)
    replace_file(identity.folder / CA_CERTIFICATE, identity.ca_pem + certificate)
    return _issuer(directory, now)


def switch(directory: Path, *, now: float) -> Identity:
    """Sign with the second CA from now on, and revoke all tokens. Idempotent.

    A token's pin of the old CA protects only the joiner. Its secret would still work, and a thief of the old key may
    have published tokens of its own.
    """
    identity = _issuer(directory, now)
    following = identity.folder / CA_NEXT_KEY
    if presence.exists(following):
        key = following.read_bytes()
        if not authority_of(key, identity.authorities):
            raise IdentityError("mismatch", f"{following} matches no CA in {CA_CERTIFICATE}: run `spore rotate begin`")
        with suppress(TokenStoreDamagedError):  # such a store grants no join
            TokenStore(identity.folder / TOKENS_FILE).revoke_all()
        following.rename(identity.folder / CA_KEY)
        fsync_folder(identity.folder)
    elif len(identity.authorities) == 1:
        raise IdentityError("missing", "there is no second authority to switch to: run `spore rotate begin` first")
    return _reissue(_issuer(directory, now), now)


def end(directory: Path, *, now: float) -> Identity:
    """Finish a CA rotation: stop trusting the old CA."""
    identity = _issuer(directory, now)
    if presence.exists(identity.folder / CA_NEXT_KEY):
        raise IdentityError("exists", "the second authority does not sign yet: run `spore rotate switch` first")
    identity = _reissue(identity, now)
    if len(identity.authorities) > 1:
        replace_file(identity.folder / CA_CERTIFICATE, identity.authority_pem)
    return _issuer(directory, now)


PIN_CHARACTERS = 16  # a pin prefix that is long enough to distinguish CAs
STEPS = {"begin": begin, "switch": switch, "end": end}


def state(identity: Identity) -> RotationState:
    """Return the state of the rotation, as `spore rotate --json` prints it."""
    return {
        "signing": identity.ca_pin,
        "certificate": _signer_pin(identity),
        "authorities": [{"pin": ca_pin(ca), "not_after": describe_ca(ca).not_after} for ca in identity.authorities],
        "next": presence.exists(identity.folder / CA_NEXT_KEY),
    }


def _signer_pin(identity: Identity) -> str:
    """Return the pin of the CA that has signed this node's certificate."""
    return next(ca_pin(ca) for ca in identity.authorities if issued_by(identity.certificate_pem, ca))


def renewed_name(node: str) -> str:
    """Return the name of the record in which a node publishes its CAs."""
    return f"{RESERVED_KIND}/renewed/{node}"


def known_authorities(identity: Identity) -> str:
    """Return the key hash prefixes of the CAs that this node trusts, starting with its own certificate's signer."""
    signer = _signer_pin(identity)
    return " ".join(pin[:PIN_CHARACTERS] for pin in sorted(identity.pins, key=lambda pin: (pin != signer, pin)))


def behind(identity: Identity, said: dict[str, str]) -> list[str]:
    """Return the nodes that have not renewed since the last CA rotation step. `said` has each node's reported CAs."""
    if len(identity.authorities) == 1:
        return []
    pins = {pin[:PIN_CHARACTERS] for pin in identity.pins}
    signs = identity.ca_pin[:PIN_CHARACTERS]
    return sorted(node for node, known in said.items() if set(known.split()) != pins or not known.startswith(signs))


def _issuer(directory: Path, now: float) -> Identity:
    identity = Identity.load(directory, now=now)
    identity.require_issuer()
    return identity


def _reissue(identity: Identity, now: float) -> Identity:
    """Reissue this issuer's own certificate with the signing CA, if necessary."""
    if issued_by(identity.certificate_pem, identity.authority_pem):
        return identity
    replace_file(identity.certificate_path, identity.reissue_own(now))
    return _issuer(identity.folder.parent, now)
