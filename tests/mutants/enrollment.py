"""Mutants of the shared configuration, of join tokens, and of the recovery of issuers."""

from __future__ import annotations

from mutant import GOSSIP, LOSING, Mutant

ENROLLMENT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        GOSSIP,
        "accepts a configuration that the CA did not sign",
        "node/pki/signed.py",
        "        if any(is_signed_by(authority, content, raw) for authority in identity.authorities):",
        "        if raw:",
        "tests/e2e/test_configuration.py -k signature",
    ),
    Mutant(
        GOSSIP,
        "resolves concurrent configurations by their order of arrival",
        "protocol/gossip/config_history.py",
        "        return self.number, self.at, self.id",
        '        return self.number, 0, ""',
        "tests/protocol/test_config_history.py -k concurrent",
    ),
    Mutant(
        GOSSIP,
        "lets a revoked node rejoin under another name with its old token",
        "node/pki/token_entries.py",
        "        if self.exposed_by(exposures):",
        "        if False:",
        "tests/node/pki/test_identity_tokens.py -k revoking",
    ),
    Mutant(
        GOSSIP,
        "renews an issuer that was away for longer than tombstones last",
        "node/pki/issuer_revival.py",
        "    if now - active > AWAY_SECONDS_MAX:",
        "    if False:",
        "tests/e2e/test_recovery_advice.py -k months",
    ),
    Mutant(
        GOSSIP,
        "lets a removal restore a token that a revocation ended",
        "protocol/gossip/removed_nodes.py",
        "        final = exposed_until(earlier) if earlier else 0",
        "        final = 0",
        "tests/e2e/test_recovery_advice.py -k shared_token",
    ),
    Mutant(
        GOSSIP,
        "accepts a token's secret after the CA was replaced",
        "node/pki/rotation.py",
        "            TokenStore(identity.folder / TOKENS_FILE).revoke_all()",
        "            pass",
        "tests/e2e/test_recovery_advice.py -k rotation",
    ),
    Mutant(
        GOSSIP,
        "installs an old configuration over a newer file from Ansible",
        "node/enrollment/configuration.py",
        "        if not replaced_since(directory, version) or read_hosts_file(directory) in published:",
        "        if True:",
        "tests/compat/test_shared_configuration.py",
    ),
    Mutant(
        LOSING,
        "replaces the root that only a node's own hosts file sets",
        "node/enrollment/configuration.py",
        "            self._check_root(fleet, before, version)",
        "            pass",
        "tests/e2e/test_recovery_advice.py -k local_root",
    ),
)
