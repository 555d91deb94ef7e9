"""Renews the expired certificate of an issuer with its own CA key, so that a fleet that was off can start again.

Tombstones last 120 days. An issuer that was away for longer from a fleet that kept running would bring deleted
artifacts back. It cannot tell whether the others ran, so after such an absence the operator has to decide.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from node.pki.certificates import BACKDATED_SECONDS, DAY_SECONDS
from node.pki.identity import Identity, IdentityError, replace_certificate
from protocol.clock import stamp_ms

AWAY_SECONDS_MAX = 110 * DAY_SECONDS  # leaves ten days for tombstones that it had not received when it stopped


def expired_issuer(directory: Path, now: float) -> Identity | None:
    """Return the identity in a data directory if it has the CA key and has expired. Raises IdentityError."""
    identity = Identity.load(directory, now=0)
    return identity if identity.issuer and now > identity.facts.not_after else None


def check_absence(identity: Identity, now: float) -> None:
    """Raise IdentityError if an issuer has been off for too long to renew its certificate unasked."""
    directory = identity.folder.parent
    wrote = stamp_ms(int(manifest_fact(directory, "last_hlc") or 0)) / 1000
    active = max(identity.facts.not_before + BACKDATED_SECONDS, wrote if wrote <= now else 0)
    if now - active > AWAY_SECONDS_MAX:
        raise IdentityError(
            "expired",
            f"our {identity.facts} has expired, and this issuer was last active {(now - active) // DAY_SECONDS:.0f} "
            f"days ago: if all nodes were off, run `spore renew --dir {directory}`; if others kept running, run "
            f"`spore join TOKEN {directory} --anew` with a token from another issuer, or deleted data may return",
        )


def renew_own(identity: Identity, now: float) -> Identity:
    """Sign a new certificate for an issuer. It keeps its join time, so a revoked issuer stays revoked."""
    facts = identity.facts
    csr = identity.renewal_csr()
    renewed = identity.issue(csr, facts.node, ephemeral=facts.ephemeral, now=now, joined_at=facts.joined_at)
    return replace_certificate(identity, renewed, now=now)


def manifest_fact(directory: Path, key: str) -> str:
    """Read one fact from the manifest of a stopped node, or return "" if that fails."""
    from storage.manifest.lookups import connect_reader

    with suppress(sqlite3.Error), closing(connect_reader(directory / "manifest.db")) as connection:
        row = connection.execute("SELECT value FROM facts WHERE key = ?", (key,)).fetchone()
        return str(row[0]) if row else ""
    return ""
