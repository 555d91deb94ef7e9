"""Renews the expired certificate of an issuer with its own CA key, so that a fleet that was off can start again.

Tombstones last 120 days. An issuer that was away for longer from a fleet that kept running would bring deleted
artifacts back. It cannot tell whether the others ran, so after such an absence the operator has to decide.
"""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.peers.pki.certificates import (
    AUTHORITIES_MAX,
    BACKDATED_SECONDS,
    DAY_SECONDS,
    CertificateError,
    authority_of,
    create_csr,
    issue,
    split_pem,
)
from node.peers.pki.identity import (
    CA_CERTIFICATE,
    CA_KEY,
    IDENTITY_FOLDER,
    NODE_CERTIFICATE,
    NODE_KEY,
    Identity,
    IdentityError,
    replace_certificate,
)
from protocol import shell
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
        renew = shell.command("spore", "renew", "--dir", directory)
        join = shell.command("spore", "join", "TOKEN", directory, "--anew")
        raise IdentityError(
            "expired",
            f"our {identity.facts} has expired, and this issuer was last active {(now - active) // DAY_SECONDS:.0f} "
            f"days ago: if all nodes were off, run `{renew}`; if others kept running, run "
            f"`{join}` with a token from another issuer, or deleted data may return",
        )


def renew_own(identity: Identity, now: float) -> Identity:
    return replace_certificate(identity, identity.reissue_own(now), now=now)


def recreate_own(directory: Path, node: str, now: float) -> Identity:
    """Give an issuer whose key or certificate is damaged new ones. Raises IdentityError, OSError."""
    folder = directory / IDENTITY_FOLDER
    authority = None
    with suppress(FileNotFoundError, CertificateError):
        ca_key = (folder / CA_KEY).read_bytes()
        authority = authority_of(ca_key, split_pem((folder / CA_CERTIFICATE).read_bytes(), AUTHORITIES_MAX))
    if authority is None:
        copy = f"copy {CA_CERTIFICATE} from any node, and {CA_KEY} from another issuer or a backup"
        raise IdentityError("damaged", f"the CA in {folder} is damaged: {copy}")
    if not node:
        raise IdentityError("damaged", f"this node's name is unknown: restore {folder / NODE_CERTIFICATE}")
    key, csr = create_csr(node)
    replace_file(folder / NODE_KEY, key)  # after a crash here the two do not match, and this is repeated
    replace_file(folder / NODE_CERTIFICATE, issue(ca_key, authority, csr, node, ephemeral=False, now=now))
    return Identity.load(directory, now=now)


def manifest_fact(directory: Path, key: str) -> str:
    """Read one fact from the manifest of a stopped node, or return "" if that fails."""
    from storage.manifest.lookups import connect_reader

    with suppress(sqlite3.Error), closing(connect_reader(directory / "manifest.db")) as connection:
        row = connection.execute("SELECT value FROM facts WHERE key = ?", (key,)).fetchone()
        return str(row[0]) if row else ""
    return ""
