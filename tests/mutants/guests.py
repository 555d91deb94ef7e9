"""Mutants of guest scopes and of signed revocations."""

from __future__ import annotations

from mutant import FILLING, GOSSIP, Mutant

ROUTES, CORE = "tests/e2e/test_guest_routes.py", "tests/protocol/core/test_guests.py"
GATEWAY = "protocol/guests/gateway.py"

GUEST_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        GOSSIP,
        "accepts a guest's record for content that it has not uploaded",
        GATEWAY,
        "        return access.may_read_content(sharer for sharer in sharers if sharer.size == record.size)",
        "        return bool(sharers)",
        ROUTES,
    ),
    Mutant(
        GOSSIP,
        "completes a guest's upload from stored chunks",
        "node/bulk/receiver.py",
        "(self._possession is None or self._possession.is_proven(self._peer, opened.record))",
        "True",
        ROUTES,
    ),
    Mutant(
        GOSSIP,
        "lets a guest write as another node",
        GATEWAY,
        "        if record.origin != access.node:",
        "        if False:",
        ROUTES,
    ),
    Mutant(
        GOSSIP,
        "sends a guest the holdings of content outside its scope",
        GATEWAY,
        "if digest in named or self._may_read(access, digest)}",
        "}",
        ROUTES,
    ),
    Mutant(
        GOSSIP,
        "accepts a revocation that an ephemeral node has signed",
        "node/pki/administration.py",
        "    return not facts.ephemeral and is_signed_by(",
        "    return is_signed_by(",
        ROUTES,
    ),
    Mutant(
        FILLING,
        "does not count a guest's open uploads against its quota",
        "protocol/guests/quotas.py",
        "        used_bytes = usage.stored_bytes + usage.offered_bytes",
        "        used_bytes = usage.stored_bytes",
        CORE,
    ),
)
