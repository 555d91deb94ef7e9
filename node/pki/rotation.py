"""Replacing the cluster's authority while the cluster runs: on an issuer, in three steps.

    begin    a second authority is made; both are trusted, the first one still signs
    switch   the second one signs, this node's own certificate first; both are trusted
    end      only the second one is trusted

Between two steps every node renews its certificate (`spore renew`), which brings it the authorities that its issuer
trusts, and, after `switch`, a certificate of the new one. A node that missed a step finds no authority in common with
the others and joins anew; so each says in a record which authorities it has, and `spore rotate` names who is behind:

    spore/renewed/NODE   meta authorities=<beginnings of their pins, first that of its certificate>

Each step is one rename, or several of which each leaves an identity that is whole.
"""

from __future__ import annotations

from pathlib import Path

from node.host.atomic_files import fsync_folder, replace_file
from node.pki.certificates import ca_pin, create_ca, describe_ca, issued_by, key_matches
from node.pki.identity import CA_CERTIFICATE, CA_KEY, CA_NEXT_KEY, Identity, IdentityError
from protocol.fleet import RESERVED_KIND


def begin(directory: Path, *, now: float) -> Identity:
    """Make the second authority. Repeated, it changes nothing. Raises IdentityError, OSError."""
    identity = _issuer(directory, now)
    if len(identity.authorities) > 1:
        return identity
    key, certificate = create_ca(identity.cluster, now=now)
    replace_file(identity.folder / CA_NEXT_KEY, key)
    replace_file(identity.folder / CA_CERTIFICATE, identity.ca_pem + certificate)
    return _issuer(directory, now)


def switch(directory: Path, *, now: float) -> Identity:
    """Sign with the second authority from now on. Repeated, it changes nothing."""
    identity = _issuer(directory, now)
    following = identity.folder / CA_NEXT_KEY
    if following.exists():
        key = following.read_bytes()
        if not any(key_matches(key, authority) for authority in identity.authorities):
            raise IdentityError("mismatch", f"{following} is of no authority in {CA_CERTIFICATE}: begin again")
        following.rename(identity.folder / CA_KEY)
        fsync_folder(identity.folder)
    elif len(identity.authorities) == 1:
        raise IdentityError("missing", "there is no second authority to switch to: run `spore rotate begin` first")
    return _reissue(_issuer(directory, now), now)


def end(directory: Path, *, now: float) -> Identity:
    """Trust only the authority that signs."""
    identity = _issuer(directory, now)
    if (identity.folder / CA_NEXT_KEY).exists():
        raise IdentityError("exists", "the second authority does not sign yet: run `spore rotate switch` first")
    identity = _reissue(identity, now)
    if len(identity.authorities) > 1:
        replace_file(identity.folder / CA_CERTIFICATE, identity.authority_pem)
    return _issuer(directory, now)


PIN_CHARACTERS = 16  # of a pin: enough to tell authorities apart
STEPS = {"begin": begin, "switch": switch, "end": end}


def state(identity: Identity) -> dict[str, object]:
    """Where a roll-over is, as `spore rotate --json` prints it."""
    return {
        "signing": identity.ca_pin,
        "certificate": next(ca_pin(ca) for ca in identity.authorities if issued_by(identity.certificate_pem, ca)),
        "authorities": [{"pin": ca_pin(ca), "not_after": describe_ca(ca).not_after} for ca in identity.authorities],
        "next": (identity.folder / CA_NEXT_KEY).exists(),
    }


def renewed_name(node: str) -> str:
    """The name of the record in which a node says what its last renewal brought it."""
    return f"{RESERVED_KIND}/renewed/{node}"


def known_authorities(identity: Identity) -> str:
    """What that record says."""
    pins = [ca_pin(ca) for ca in identity.authorities]
    signer = next(ca_pin(ca) for ca in identity.authorities if issued_by(identity.certificate_pem, ca))
    return " ".join(pin[:PIN_CHARACTERS] for pin in sorted(pins, key=lambda pin: (pin != signer, pin)))


def behind(identity: Identity, said: dict[str, str]) -> list[str]:
    """Which nodes have not renewed since the last step of this issuer, by what each says."""
    if len(identity.authorities) == 1:
        return []
    pins = {ca_pin(ca)[:PIN_CHARACTERS] for ca in identity.authorities}
    signs = identity.ca_pin[:PIN_CHARACTERS]
    return sorted(node for node, known in said.items() if set(known.split()) != pins or not known.startswith(signs))


def _issuer(directory: Path, now: float) -> Identity:
    identity = Identity.load(directory, now=now)
    if not identity.issuer:
        raise IdentityError("missing", f"{identity.node!r} holds no authority key: run this on an issuer")
    return identity


def _reissue(identity: Identity, now: float) -> Identity:
    """This issuer's own certificate, by the authority that signs."""
    if issued_by(identity.certificate_pem, identity.authority_pem):
        return identity
    facts = identity.facts
    csr = identity.renewal_csr()
    renewed = identity.issue(csr, facts.node, ephemeral=facts.ephemeral, now=now, joined_at=facts.joined_at)
    replace_file(identity.certificate_path, renewed)
    return _issuer(identity.folder.parent, now)
