"""Decides what a node gets that presents a token together with the certificate that it has.

| its certificate | it gets |
|---|---|
| a guest's, valid | the token's rights besides its own, so that its runs and uploads go on |
| a member's, valid | its own rights |
| expired or revoked | only the token's rights; nothing if those would demote a member |
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from node.peers.pki.certificates import (
    CertificateError,
    CertificateFacts,
    ca_pin,
    csr_key_sha256,
    describe,
    signer_of,
)
from node.peers.pki.identity import Identity
from protocol.scope import GuestScope, widened


@dataclass(frozen=True, slots=True)
class Rights:
    """The terms of a certificate."""

    ephemeral: bool
    joined_at: int
    scope: GuestScope | None

    @classmethod
    def of(cls, facts: CertificateFacts) -> Rights:
        return cls(facts.ephemeral, facts.joined_at, facts.scope)


@dataclass(frozen=True, slots=True)
class FormerCertificate:
    """A certificate of this cluster whose key the joiner has."""

    rights: Rights
    is_revoked: bool
    has_lapsed: bool  # revoked or expired, so its name may be another node's by now

    def rights_with(self, granted: Rights, is_repeated: bool) -> Rights | None:
        """Apply the table above to a token's rights. `is_repeated` means that the node has used the token before."""
        own = self.rights
        if own.scope is None:
            if not self.has_lapsed:
                return own
            is_demotion = granted.scope is not None or granted.ephemeral > own.ephemeral
            return None if is_demotion else granted
        if self.has_lapsed or granted.scope is None:
            return granted
        return replace(own, scope=widened(own.scope, granted.scope, is_repeated))


def verify_former(
    issuer: Identity, node: str, certificate_pem: bytes, csr_pem: bytes, now: float, revocations: Mapping[str, int]
) -> FormerCertificate:
    """Check a certificate, and a signing request that proves possession of its key. Raises CertificateError."""
    facts = describe(certificate_pem)
    is_ours = signer_of(certificate_pem, issuer.authorities) is not None
    has_key = ca_pin(certificate_pem) == csr_key_sha256(csr_pem)  # a pin is the hash of a public key
    if not is_ours or not has_key or facts.node != node:
        raise CertificateError(f"the certificate is not that of {node} in this cluster: repeat the join with --anew")
    is_revoked = facts.joined_at <= revocations.get(node, -1)
    return FormerCertificate(Rights.of(facts), is_revoked, is_revoked or now > facts.not_after)
