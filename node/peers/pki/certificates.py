"""Creates and parses certificates. Only this module imports `cryptography`. Keys are PEM bytes, times are Unix time.

The cluster's CA is an ECDSA P-256 key whose certificate names the cluster. The issuer sets all names in a node's
certificate and ignores those in the request:

- CN is the node id, and OU is `persistent` or `ephemeral`.
- The URI `spore://<cluster>/<node>` is what peers verify.
- The URI `spore-joined:<time>` is when the node joined. Renewal preserves it, so a revoked node stays revoked even if
  it renews at an issuer that has not learned of the revocation.
- The node id is also a DNS name if it is valid as one, for tools such as curl.

A guest's certificate has `spore-guest://<cluster>/<node>` instead, and its scope in the URI `spore-scope:<scope>`.
It is not valid for a server.
"""

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from urllib.parse import quote, unquote

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from protocol.errors import Code, SporeError
from protocol.names import check_node
from protocol.scope import GuestScope, parse_scope

DAY_SECONDS = 24 * 3600
AUTHORITY_SECONDS = 3650 * DAY_SECONDS  # long, because replacing the CA involves every node
PERSISTENT_SECONDS = 90 * DAY_SECONDS  # below the tombstones' 120 days, so a node that is down longer must rejoin
EPHEMERAL_SECONDS = 7 * DAY_SECONDS  # a rented machine's certificate expires within a week
BACKDATED_SECONDS = 15 * 60  # tolerates clock skew, such as a ten-minute step backwards
CLUSTER_CHARACTERS_MAX = 64  # X.509 bounds a common name to 64
REQUEST_BYTES_MAX = 16 << 10  # a P-256 request has 0.5 kB; this limits the parser's input
CERTIFICATE_BYTES_MAX = 16 << 10  # a node's certificate is 1 kB
KNOWN_MAX = 1_024  # cached parses and signature checks; every request needs both

AUTHORITIES_MAX = 2  # the current CA, and its successor or predecessor

_PEM_BLOCK = re.compile(rb"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
_NODE_SCHEME = "spore://"
_GUEST_SCHEME = "spore-guest://"
_JOINED_SCHEME = "spore-joined:"
_SCOPE_SCHEME = "spore-scope:"
_EPHEMERAL, _PERSISTENT = "ephemeral", "persistent"
_DNS_LABEL = re.compile(r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?")


class CertificateError(SporeError, ValueError):
    """A key, signing request or certificate is invalid."""

    code = Code.CERTIFICATE_INVALID


@dataclass(frozen=True, slots=True)
class CertificateFacts:
    """The fields of a node's certificate. Only a guest has a `scope`."""

    node: str
    cluster: str
    serial: int
    not_before: int
    not_after: int
    joined_at: int
    ephemeral: bool
    scope: GuestScope | None = None

    def __str__(self) -> str:
        return (
            f"certificate {self.serial:x} of node {self.node!r} of cluster {self.cluster!r}, "
            f"valid {_date(self.not_before)} to {_date(self.not_after)}"
        )


@dataclass(frozen=True, slots=True)
class AuthorityFacts:
    """The fields of a CA certificate. `pin` is the hexadecimal SHA-256 of its public key."""

    cluster: str
    pin: str
    not_after: int


def create_ca(cluster: str, *, now: float) -> tuple[bytes, bytes]:
    """Return the key and certificate of a new CA. Raises CertificateError for an invalid cluster name."""
    if not 1 <= len(cluster) <= CLUSTER_CHARACTERS_MAX or not cluster.isprintable():
        raise CertificateError(
            f"cluster name {cluster[:80]!r} is not usable: use 1 to {CLUSTER_CHARACTERS_MAX} printable characters"
        )
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, cluster)])
    builder = _builder(name, name, key.public_key(), int(now), int(now) + AUTHORITY_SECONDS)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(authority=True), critical=True)
    return _key_pem(key), _pem(builder.sign(key, hashes.SHA256()))


def create_csr(node: str, key_pem: bytes | None = None) -> tuple[bytes, bytes]:
    """Return a key, new unless one is given, and a signing request for `node`."""
    key = ec.generate_private_key(ec.SECP256R1()) if key_pem is None else _load_key(key_pem)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, check_node(node))])
    request = x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, hashes.SHA256())
    return _key_pem(key), request.public_bytes(serialization.Encoding.PEM)


def issue(
    ca_key_pem: bytes,
    ca_pem: bytes,
    csr_pem: bytes,
    node: str,
    *,
    ephemeral: bool,
    now: float,
    joined_at: int | None = None,
    scope: GuestScope | None = None,
) -> bytes:
    """Issue a certificate for `node` with the key in a signed request. Raises CertificateError, InvalidNameError.

    `joined_at` is the join time to embed: the original one for a renewal, or one after the revocation for a rejoin.
    With a `scope`, the node is a guest, and ephemeral.
    """
    ca_key, ca = _load_key(ca_key_pem), _load_certificate(ca_pem)
    if ca_key.public_key() != ca.public_key():
        raise CertificateError("the authority's key and certificate do not belong together: restore the right ca.key")
    public_key = _load_request(csr_pem)
    issued, ca_end = int(now), _expiry_of(ca)
    if issued >= ca_end:
        raise CertificateError(f"the cluster authority expired on {_date(ca_end)}: create a new cluster")
    kind, life = (_EPHEMERAL, EPHEMERAL_SECONDS) if ephemeral or scope else (_PERSISTENT, PERSISTENT_SECONDS)
    common_name = x509.NameAttribute(NameOID.COMMON_NAME, check_node(node))
    subject = x509.Name([common_name, x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, kind)])
    builder = _builder(subject, ca.subject, public_key, issued, min(issued + life, ca_end))
    for extension, critical in _leaf_extensions(ca, node, issued if joined_at is None else joined_at, scope):
        builder = builder.add_extension(extension, critical=critical)
    return _pem(builder.sign(ca_key, hashes.SHA256()))


@lru_cache(KNOWN_MAX)
def describe(certificate: bytes) -> CertificateFacts:
    """Parse a node's PEM or DER certificate, without checking signatures or dates. Raises CertificateError."""
    parsed = _load_certificate(certificate)
    try:
        node, cluster, joined_at, scope = _names(parsed)
        units = parsed.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
        not_before = int(parsed.not_valid_before_utc.timestamp())
        return CertificateFacts(
            node=node,
            cluster=cluster,
            serial=parsed.serial_number,
            not_before=not_before,
            not_after=_expiry_of(parsed),
            joined_at=not_before + BACKDATED_SECONDS if joined_at is None else joined_at,
            ephemeral=any(unit.value == _EPHEMERAL for unit in units),
            scope=scope,
        )
    except CertificateError:
        raise
    except (ValueError, x509.ExtensionNotFound) as error:
        raise CertificateError(f"the certificate is not a node certificate: {error}") from error


def describe_ca(certificate: bytes) -> AuthorityFacts:
    """Parse a CA's PEM or DER certificate. Raises CertificateError."""
    parsed = _load_certificate(certificate)
    try:
        authority = parsed.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        name = _common_name(parsed)
    except ValueError, x509.ExtensionNotFound:
        authority = False
    if not authority:
        raise CertificateError("the certificate is not a CA certificate")
    return AuthorityFacts(name, ca_pin(certificate), _expiry_of(parsed))


def split_pem(content: bytes, count_max: int) -> tuple[bytes, ...]:
    """Split concatenated PEM certificates. Raises CertificateError if there are none or too many."""
    found = tuple(match[0] + b"\n" for match in _PEM_BLOCK.finditer(content[: count_max * CERTIFICATE_BYTES_MAX]))
    if not 1 <= len(found) <= count_max:
        raise CertificateError(f"it holds {len(found)} certificates, and 1 to {count_max} are expected")
    return found


def ca_pin(certificate: bytes) -> str:
    """Return the hexadecimal SHA-256 of a certificate's DER SubjectPublicKeyInfo, which tokens pin."""
    return _public_key_sha256(_load_certificate(certificate).public_key())


def csr_key_sha256(csr_pem: bytes) -> str:
    """Return the hexadecimal SHA-256 of a request's key, which identifies a retried join. Raises CertificateError."""
    return _public_key_sha256(_load_request(csr_pem))


def key_matches(key_pem: bytes, certificate: bytes) -> bool:
    """Return whether a private key belongs to a certificate. Raises CertificateError if either is unreadable."""
    return _load_key(key_pem).public_key() == _load_certificate(certificate).public_key()


@lru_cache(KNOWN_MAX)
def issued_by(certificate: bytes, ca_certificate: bytes) -> bool:
    """Return whether the CA signed the certificate, ignoring dates."""
    try:
        _load_certificate(certificate).verify_directly_issued_by(_load_certificate(ca_certificate))
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def signer_of(certificate: bytes, authorities: Iterable[bytes]) -> bytes | None:
    """Return the CA that signed a certificate, or None if it is not among these."""
    return next((authority for authority in authorities if issued_by(certificate, authority)), None)


def authority_of(key_pem: bytes, authorities: Iterable[bytes]) -> bytes | None:
    """Return the CA with this private key, or None if it is not among these. Raises CertificateError."""
    return next((authority for authority in authorities if key_matches(key_pem, authority)), None)


def renewal_due(facts: CertificateFacts, now: float) -> bool:
    """Return whether two thirds of the lifetime have passed. The last third allows for an issuer's downtime."""
    return now >= facts.not_before + (facts.not_after - facts.not_before) * 2 / 3


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, issued: int, end: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.fromtimestamp(issued - BACKDATED_SECONDS, UTC))
        .not_valid_after(datetime.fromtimestamp(end, UTC))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _leaf_extensions(
    ca: x509.Certificate, node: str, joined_at: int, scope: GuestScope | None
) -> list[tuple[x509.ExtensionType, bool]]:
    ca_key_id = ca.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    scheme = _GUEST_SCHEME if scope else _NODE_SCHEME
    uris = [f"{scheme}{quote(_common_name(ca), safe='')}/{node}", f"{_JOINED_SCHEME}{joined_at}"]
    if scope:
        uris.append(f"{_SCOPE_SCHEME}{quote(scope.encode(), safe='')}")
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(uri) for uri in uris]
    # A node id may contain '_' or '..', which host names cannot. Such a node has no DNS name for tools to check.
    if all(_DNS_LABEL.fullmatch(label) for label in node.split(".")):
        names.append(x509.DNSName(node))
    serving = [] if scope else [ExtendedKeyUsageOID.SERVER_AUTH]
    return [
        (x509.BasicConstraints(ca=False, path_length=None), True),
        (_key_usage(authority=False), True),
        (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, *serving]), False),
        (x509.SubjectAlternativeName(names), False),
        (x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(ca_key_id), False),
    ]


def _key_usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        key_cert_sign=authority,
        crl_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _names(certificate: x509.Certificate) -> tuple[str, str, int | None, GuestScope | None]:
    """Return the node, cluster, join time and scope. There must be exactly one node URI, matching the CN."""
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    members, guests, joins, scopes = (
        [uri.removeprefix(scheme) for uri in uris if uri.startswith(scheme)]
        for scheme in (_NODE_SCHEME, _GUEST_SCHEME, _JOINED_SCHEME, _SCOPE_SCHEME)
    )
    nodes = members + guests
    if len(nodes) != 1 or len(joins) > 1 or len(scopes) != len(guests):
        raise CertificateError("the certificate is not a node certificate: it must hold one spore:// name")
    cluster, _, node = nodes[0].partition("/")
    check_node(node)
    if _common_name(certificate) != node:
        raise CertificateError(
            "the certificate is not a node certificate: its common name and its spore:// name differ"
        )
    return node, unquote(cluster), int(joins[0]) if joins else None, parse_scope(unquote(scopes[0])) if scopes else None


def _common_name(certificate: x509.Certificate) -> str:
    values = [attribute.value for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    if len(values) != 1 or not isinstance(values[0], str):
        raise CertificateError("the certificate must have exactly one common name")
    return values[0]


def _load_certificate(content: bytes) -> x509.Certificate:
    if len(content) > CERTIFICATE_BYTES_MAX:
        raise CertificateError(f"the certificate has {len(content)} bytes, above {CERTIFICATE_BYTES_MAX}")
    try:
        if content.lstrip().startswith(b"-----BEGIN"):
            return x509.load_pem_x509_certificate(content)
        return x509.load_der_x509_certificate(content)
    except (ValueError, TypeError) as error:
        raise CertificateError("the certificate cannot be read: it is damaged or not a certificate") from error


def _load_request(csr_pem: bytes) -> ec.EllipticCurvePublicKey:
    """Return the public key of a signing request, after verifying the request's signature."""
    if len(csr_pem) > REQUEST_BYTES_MAX:
        raise CertificateError(f"the signing request has {len(csr_pem)} bytes, above {REQUEST_BYTES_MAX}")
    try:
        request = x509.load_pem_x509_csr(csr_pem)
        key, signed = request.public_key(), request.is_signature_valid
    except Exception as error:  # the parser raises several unrelated classes for hostile input
        raise CertificateError("the signing request cannot be read: it is damaged or not a request") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise CertificateError("the signing request must be for an ECDSA P-256 key")
    if not signed:
        raise CertificateError("the signing request is not signed with its own key")
    return key


def _load_key(key_pem: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(key_pem, password=None)
    except Exception as error:  # the parser raises several unrelated classes
        raise CertificateError("the private key cannot be read: it is damaged, encrypted or not a key") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise CertificateError("the private key must be an ECDSA P-256 key")
    return key


def sign(key_pem: bytes, content: bytes) -> bytes:
    """Sign with a node's or the CA's key. Raises CertificateError if the key is unreadable."""
    return _load_key(key_pem).sign(content, ec.ECDSA(hashes.SHA256()))


def is_signed_by(certificate: bytes, content: bytes, signature: bytes) -> bool:
    """Return whether `signature` was made over `content` with the key of a PEM or DER certificate."""
    try:
        key = _load_certificate(certificate).public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            return False
        key.verify(signature, content, ec.ECDSA(hashes.SHA256()))
    except ValueError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _public_key_sha256(key: CertificatePublicKeyTypes) -> str:
    spki = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(spki).hexdigest()


def _expiry_of(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_after_utc.timestamp())


def _date(unix_seconds: int) -> str:
    return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
