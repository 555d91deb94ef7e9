"""Creates, loads and renews a node's identity, which is stored in `DIR/identity/` (mode 0700, files 0600).

    ca.pem       the trusted CA certificate; two during a rotation
    ca.key       the signing CA's key, on issuers only
    ca.next.key  the next CA's key, on issuers during a rotation
    node.pem     this node's certificate
    node.key     this node's key

The directory is built under a temporary name and renamed, so a crash leaves a complete identity or none. Renewal keeps
the key and replaces only `node.pem`, so the two always match. A stolen key requires `spore revoke` and a new join.
"""

import contextlib
import shutil
from dataclasses import dataclass
from pathlib import Path

from node.base.host.atomic_files import (
    FILE_MODE,
    fsync_folder,
    make_node_folder,
    make_private_folder,
    open_to_others,
    replace_file,
)
from node.peers.pki.certificates import (
    AUTHORITIES_MAX,
    CertificateError,
    CertificateFacts,
    authority_of,
    ca_pin,
    create_ca,
    create_csr,
    describe,
    describe_ca,
    issue,
    key_matches,
    signer_of,
    split_pem,
)
from node.peers.pki.rejoin_advice import rejoin_advice
from protocol import shell
from protocol.errors import SAME_TOKEN, Code, SporeError
from protocol.names import check_node
from protocol.scope import GuestScope
from storage import presence

IDENTITY_FOLDER = "identity"
CA_CERTIFICATE, CA_KEY, CA_NEXT_KEY = "ca.pem", "ca.key", "ca.next.key"
NODE_CERTIFICATE, NODE_KEY = "node.pem", "node.key"
_NEW_FOLDER = "identity.new"  # used during `spore init`
_JOINING_FOLDER = "identity.joining"  # used during `spore join`; its key survives a crash, so the join can be retried
_OLD_FOLDER = "identity.old"  # the replaced identity, until the new one is in place
_CODES = {"exists": Code.CONFLICT, "permissions": Code.PERMISSION_DENIED}


class IdentityError(SporeError):
    """An identity is unusable. `reason` is one of missing, exists, permissions, damaged, mismatch, expired."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.code = _CODES.get(reason, Code.CERTIFICATE_INVALID)


@dataclass(frozen=True, slots=True)
class Identity:
    """A validated identity. Private keys stay in their files."""

    folder: Path
    cluster: str
    node: str
    ca_pem: bytes  # all trusted CAs
    authority_pem: bytes  # on an issuer the signing CA, otherwise the CA that signed this node's certificate
    certificate_pem: bytes
    facts: CertificateFacts
    issuer: bool

    @property
    def certificate_path(self) -> Path:
        return self.folder / NODE_CERTIFICATE

    @property
    def key_path(self) -> Path:
        return self.folder / NODE_KEY

    @property
    def ca_pin(self) -> str:
        """The SHA-256 of the signing CA's public key, which join tokens use to authenticate the issuer."""
        return ca_pin(self.authority_pem)

    @property
    def authorities(self) -> tuple[bytes, ...]:
        return split_pem(self.ca_pem, AUTHORITIES_MAX)

    @property
    def pins(self) -> set[str]:
        """The pins of all trusted CAs."""
        return {ca_pin(authority) for authority in self.authorities}

    @classmethod
    def load(cls, directory: Path, *, now: float, cluster: str | None = None, node: str | None = None) -> Identity:
        """Load and validate an identity, against `cluster` and `node` if they are given. Raises IdentityError."""
        folder = directory / IDENTITY_FOLDER
        _check_folder(folder, directory)
        identity = _read(folder)
        if now > identity.facts.not_after:
            rejoin = rejoin_advice(directory, identity.facts)
            restart = shell.command("spore", "restart", "--dir", directory)
            renew = f"run `{restart}`, because an issuer renews its own when it starts"
            raise IdentityError("expired", f"our {identity.facts} has expired: {renew if identity.issuer else rejoin}")
        if cluster is not None and identity.cluster != cluster:
            raise IdentityError(
                "mismatch",
                f"{folder} belongs to cluster {identity.cluster!r} and the hosts file to {cluster!r}: "
                "use the hosts file of this cluster, or another folder",
            )
        if node is not None and identity.node != node:
            raise IdentityError(
                "mismatch", f"{folder} belongs to node {identity.node!r}, not to {node!r}: use that node's own folder"
            )
        return identity

    def require_issuer(self, advice: str = "run this on an issuer") -> None:
        if not self.issuer:
            raise IdentityError("missing", f"{self.node!r} holds no authority key: {advice}")

    def renewal_csr(self) -> bytes:
        """Return a signing request for the existing key."""
        return create_csr(self.node, _read_file(self.key_path))[1]

    def reissue_own(self, now: float) -> bytes:
        """Sign a new certificate for this issuer. It keeps its join time, so a revoked issuer stays revoked."""
        facts = self.facts
        return self.issue(self.renewal_csr(), facts.node, ephemeral=facts.ephemeral, now=now, joined_at=facts.joined_at)

    def issue(
        self,
        csr_pem: bytes,
        node: str,
        *,
        ephemeral: bool,
        now: float,
        joined_at: int | None = None,
        scope: GuestScope | None = None,
    ) -> bytes:
        """Sign a certificate for `node` with the cluster's CA key. Raises IdentityError if this node lacks the key."""
        self.require_issuer("ask a host marked `issuer: true` in the hosts file")
        ca_key = _read_file(self.folder / CA_KEY)
        return issue(
            ca_key, self.authority_pem, csr_pem, node, ephemeral=ephemeral, now=now, joined_at=joined_at, scope=scope
        )


def init_identity(directory: Path, cluster: str, node: str, *, now: float) -> Identity:
    """Create a CA and the first node's identity. Raises IdentityError, InvalidNameError, CertificateError, OSError."""
    check_node(node)
    _refuse_existing(directory)
    ca_key, ca_pem = create_ca(cluster, now=now)
    key, csr = create_csr(node)
    certificate = issue(ca_key, ca_pem, csr, node, ephemeral=False, now=now)
    make_node_folder(directory)
    staged = directory / _NEW_FOLDER
    make_private_folder(staged)  # an interrupted init may have left it; every file is rewritten
    for name, content in {CA_CERTIFICATE: ca_pem, CA_KEY: ca_key, NODE_KEY: key, NODE_CERTIFICATE: certificate}.items():
        replace_file(staged / name, content)
    _move_into_place(staged, directory)
    return Identity.load(directory, now=now)


def begin_join(directory: Path, node: str, *, anew: bool = False, pin: str = "") -> bytes:
    """Return the signing request for a join. A retry reuses the key, so that it consumes no second use of the token.

    `anew` allows replacing an existing identity that has expired or was revoked. An issuer's is replaced only if it
    trusts the CA with the token's `pin`.
    """
    check_node(node)
    _refuse_existing(directory, anew=anew, pin=pin)
    make_node_folder(directory)
    staged = directory / _JOINING_FOLDER
    make_private_folder(staged)
    key_path = staged / NODE_KEY
    with contextlib.suppress(FileNotFoundError, CertificateError):
        return create_csr(node, key_path.read_bytes())[1]
    key, csr = create_csr(node)
    replace_file(key_path, key)  # durable before the request is sent, so that a crash cannot waste the token
    return csr


def abandon_join(directory: Path) -> None:
    """Delete the key of `begin_join`. It could be stolen with the node's own, which a later join must replace."""
    shutil.rmtree(directory / _JOINING_FOLDER, ignore_errors=True)


def install_identity(
    directory: Path,
    ca_pem: bytes,
    certificate_pem: bytes,
    *,
    node: str,
    pin: str,
    now: float,
    anew: bool = False,
) -> Identity:
    """Complete a join: check the issued certificate against the token's CA hash, our key and id, and install it."""
    _refuse_existing(directory, anew=anew, pin=pin)
    staged = directory / _JOINING_FOLDER
    _check_returned(_split_returned(ca_pem), certificate_pem, node, pin, now)
    if not key_matches(_read_file(staged / NODE_KEY), certificate_pem):
        raise IdentityError("mismatch", "the issuer returned a certificate for another key: run `spore join` again")
    replace_file(staged / CA_CERTIFICATE, ca_pem)
    replace_file(staged / NODE_CERTIFICATE, certificate_pem)
    _keep_authority(directory / IDENTITY_FOLDER, staged, ca_pem, describe(certificate_pem))
    _move_into_place(staged, directory)
    return Identity.load(directory, now=now, node=node)


def _keep_authority(folder: Path, staged: Path, ca_pem: bytes, facts: CertificateFacts) -> None:
    """Copy the CA key of an issuer that rejoins under its name. A clone with a new name does not become an issuer."""
    with contextlib.suppress(FileNotFoundError, CertificateError):
        key, before = (folder / CA_KEY).read_bytes(), describe((folder / NODE_CERTIFICATE).read_bytes())
        is_valid = authority_of(key, split_pem(ca_pem, AUTHORITIES_MAX)) is not None
        if is_valid and before.node == facts.node and not facts.ephemeral:
            replace_file(staged / CA_KEY, key)


def replace_certificate(identity: Identity, answer_pem: bytes, *, now: float) -> Identity:
    """Install a renewed certificate and the issuer's CAs, which follow it in `answer_pem`.

    It must match this node's id and key, come from a CA that both sides trust, and expire no earlier than the current
    one unless the CA changed. CAs are added before the certificate changes and removed afterwards, so `ca.pem` covers
    it after any crash. The key of a removed CA is deleted too.
    """
    certificate_pem, authorities = _split_answer(identity, answer_pem)
    signer = _check_returned(authorities, certificate_pem, identity.node, None, now)
    if not key_matches(_read_file(identity.key_path), certificate_pem):
        raise IdentityError("mismatch", "the issuer returned a certificate for another key: ask again")
    shorter = describe(certificate_pem).not_after < max(now, identity.facts.not_after)
    shorter = shorter and identity.facts.not_before <= now  # otherwise ours was issued by a clock that was far ahead
    if shorter and signer == identity.authority_pem and authorities == identity.authorities:
        raise IdentityError("mismatch", "the issuer returned a certificate that expires before ours: ask again")
    before, path = identity.authorities, identity.folder / CA_CERTIFICATE
    trusted = tuple(dict.fromkeys((*before, *authorities)))[:AUTHORITIES_MAX]
    if trusted != before:
        replace_file(path, b"".join(trusted))
    replace_file(identity.certificate_path, certificate_pem)
    if trusted != authorities:
        _remove_keys(identity.folder, authorities)
        replace_file(path, b"".join(authorities))
    return Identity.load(identity.folder.parent, now=now, cluster=identity.cluster, node=identity.node)


def _remove_keys(folder: Path, authorities: tuple[bytes, ...]) -> None:
    """Delete the CA private keys in `folder` that match none of the certificates in `authorities`."""
    for path in (folder / CA_KEY, folder / CA_NEXT_KEY):
        if presence.exists(path) and not authority_of(path.read_bytes(), authorities):
            path.unlink()
            fsync_folder(folder)


def _split_returned(pem: bytes, count_max: int = AUTHORITIES_MAX) -> tuple[bytes, ...]:
    try:
        return split_pem(pem, count_max)
    except CertificateError as error:
        raise IdentityError("damaged", f"the issuer returned something unusable: {error}") from error


def _split_answer(identity: Identity, answer_pem: bytes) -> tuple[bytes, tuple[bytes, ...]]:
    """Split a renewal response into the certificate and the CAs. An issuer that renews its own passes no CAs."""
    first, *others = _split_returned(answer_pem, 1 + AUTHORITIES_MAX)
    authorities = tuple(others) or identity.authorities
    if identity.pins.isdisjoint(map(ca_pin, authorities)):
        raise IdentityError("mismatch", "the issuer trusts none of our authorities: rejoin the cluster")
    return first, authorities


def _check_returned(
    authorities: tuple[bytes, ...], certificate_pem: bytes, node: str, pin: str | None, now: float
) -> bytes:
    """Validate an issuer's response and return the CA that signed it, which must match `pin` if that is given."""
    try:
        facts = describe(certificate_pem)
        signer = signer_of(certificate_pem, authorities)
        pins = {describe_ca(ca).pin for ca in authorities}
    except CertificateError as error:
        raise IdentityError("damaged", f"the issuer returned something unusable: {error}") from error
    if pin is not None and pin not in pins:
        raise IdentityError("mismatch", "the issuer's authority is not the one pinned: ask for a new token")
    if signer is None or facts.cluster != describe_ca(signer).cluster or (pin is not None and ca_pin(signer) != pin):
        raise IdentityError("mismatch", "the issuer returned a certificate its authority did not sign: ask again")
    if facts.node != node:
        raise IdentityError("mismatch", f"the issuer returned a certificate for {facts.node!r}, not for {node!r}")
    if now > facts.not_after:
        raise IdentityError("expired", f"the issuer returned an expired {facts}: compare the clocks of both hosts")
    return signer


def _refuse_existing(directory: Path, *, anew: bool = False, pin: str = "") -> None:
    folder = directory / IDENTITY_FOLDER
    if not _has_files(folder):
        return
    if presence.exists(folder / CA_KEY) and not (anew and _may_rejoin(folder, pin)):
        retired = f", or move {folder / CA_KEY} away if the cluster's CA was replaced" if anew else ""
        raise IdentityError(
            "exists", f"{folder} holds a cluster's authority key and is never replaced: use another folder{retired}"
        )
    if not anew:
        join = shell.command("spore", "join", "TOKEN", directory, "--anew")
        rejoin = f"or rejoin with `{join}`"
        raise IdentityError("exists", f"{directory} already has an identity: use another folder, {rejoin}")


def _has_files(folder: Path) -> bool:
    return presence.exists(folder) and any(folder.iterdir())


def _may_rejoin(folder: Path, pin: str) -> bool:
    """Whether an issuer trusts the CA with this pin and is not replacing it. Another issuer then has the same key."""
    with contextlib.suppress(OSError, CertificateError):
        trusted = split_pem((folder / CA_CERTIFICATE).read_bytes(), AUTHORITIES_MAX)
        return pin in map(ca_pin, trusted) and not presence.exists(folder / CA_NEXT_KEY)
    return False


def _move_into_place(staged: Path, directory: Path) -> None:
    """Rename a staged directory to `identity`, keeping the old one until the new one is in place."""
    place, aside = directory / IDENTITY_FOLDER, directory / _OLD_FOLDER
    if _has_files(place):
        if presence.exists(aside):
            shutil.rmtree(aside)
        place.rename(aside)
    # A crash here leaves no `identity`, but `identity.joining` still has the key, so the join can be retried.
    staged.rename(place)
    fsync_folder(directory)
    if presence.exists(aside):
        shutil.rmtree(aside)


def restore_modes(directory: Path) -> bool:
    """Make an identity private again if a copy has lost its directory's mode. Return whether a key was readable.

    Some tools, such as Python's `tarfile`, keep the modes of files and lose those of directories.
    """
    folder = directory / IDENTITY_FOLDER
    if not (presence.exists(folder / NODE_KEY) and open_to_others(folder)):
        return False
    was_exposed = False
    make_private_folder(folder)
    for path in folder.glob("*.key"):
        was_exposed |= open_to_others(path)
        path.chmod(FILE_MODE)
    return was_exposed


def _check_folder(folder: Path, directory: Path) -> None:
    try:
        _require_private(folder, "700")
        for name in (NODE_KEY, CA_KEY, CA_NEXT_KEY):
            if presence.exists(folder / name):
                _require_private(folder / name, "600")
    except FileNotFoundError:
        init = shell.command("spore", "init", directory)
        join = shell.command("spore", "join", "TOKEN", directory)
        raise IdentityError(
            "missing",
            f"{directory} has no identity: run `{init}` to create a cluster, or `{join}` to join one",
        ) from None
    except OSError as error:
        raise _unreadable(folder, error) from error


def _require_private(path: Path, mode: str) -> None:
    if open_to_others(path):
        chmod = shell.command("chmod", mode, path)
        raise IdentityError("permissions", f"{path} is open to other users: run `{chmod}`")


def _read(folder: Path) -> Identity:
    ca_pem = _read_file(folder / CA_CERTIFICATE)
    certificate_pem, key_pem = _read_file(folder / NODE_CERTIFICATE), _read_file(folder / NODE_KEY)
    issuer = presence.exists(folder / CA_KEY)
    try:
        authorities, facts = split_pem(ca_pem, AUTHORITIES_MAX), describe(certificate_pem)
        clusters = {describe_ca(ca).cluster for ca in authorities}
        whole = key_matches(key_pem, certificate_pem)
        ours = signer_of(certificate_pem, authorities)
        signing = authority_of(_read_file(folder / CA_KEY), authorities) if issuer else ours
    except CertificateError as error:
        raise IdentityError("damaged", f"{folder} is damaged, {error}: restore it, or run {_repair(folder)}") from error
    if not whole:
        raise IdentityError(
            "mismatch", f"{folder / NODE_KEY} is not the key of {NODE_CERTIFICATE}: restore the right one"
        )
    if issuer and signing is None:
        raise IdentityError("mismatch", f"{folder / CA_KEY} is not the key of {CA_CERTIFICATE}: restore the right one")
    if ours is None or signing is None or clusters != {facts.cluster}:
        raise IdentityError(
            "mismatch",
            f"{NODE_CERTIFICATE} in {folder} was not signed by a CA in {CA_CERTIFICATE}: restore the right one",
        )
    return Identity(folder, facts.cluster, facts.node, ca_pem, signing, certificate_pem, facts, issuer)


def _read_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise IdentityError("damaged", f"{path} is missing: restore it, or run {_repair(path.parent)}") from None
    except OSError as error:
        raise _unreadable(path, error) from error


def _repair(folder: Path) -> str:
    """Return the command that replaces a damaged identity. The only issuer could not join anywhere."""
    if presence.exists(folder / CA_KEY):
        return f"`{shell.command('spore', 'renew', '--dir', folder.parent)}`"
    return f"`{shell.command('spore', 'join', 'TOKEN', folder.parent, '--anew')}` with {SAME_TOKEN}"


def _unreadable(path: Path, problem: OSError) -> IdentityError:
    return IdentityError(
        "permissions", f"{path} cannot be read ({problem.strerror}): run spore as the user who owns it"
    )
