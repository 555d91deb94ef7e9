"""Documents that an issuer signs with the CA key, and that every node can verify with the CA certificate.

A document is `PAYLOAD.SIGNATURE`: compressed JSON and an ECDSA signature, both in base64. The signature also covers the
document's purpose, so a document of one type is never valid as another, or as a certificate.
"""

import base64
import json
import zlib

from node.peers.pki.certificates import is_signed_by, sign
from node.peers.pki.identity import CA_KEY, Identity

PAYLOAD_BYTES_MAX = 8 << 20  # the largest hosts file, with every character escaped


def pack(content: bytes) -> str:
    """Compress bytes to ASCII text."""
    return base64.b64encode(zlib.compress(content, 9)).decode()


def unpack(text: str) -> bytes:
    """Reverse `pack`. Raises ValueError if the text is damaged or expands to more than `PAYLOAD_BYTES_MAX`."""
    inflater = zlib.decompressobj()
    try:
        content = inflater.decompress(base64.b64decode(text, validate=True), PAYLOAD_BYTES_MAX)
    except zlib.error as error:
        raise ValueError(str(error)) from error
    if not inflater.eof:
        raise ValueError("it is truncated or too large")
    return content


def seal(identity: Identity, purpose: str, payload: object) -> str:
    """Return a signed document. Raises OSError if this node lacks the CA key, and CertificateError."""
    packed = pack(json.dumps(payload, sort_keys=True).encode())
    signature = sign((identity.folder / CA_KEY).read_bytes(), _signed_bytes(purpose, packed))
    return f"{packed}.{base64.b64encode(signature).decode()}"


def unseal(identity: Identity, purpose: str, document: str) -> object:
    """Return a document's payload, or None unless a CA that this node trusts signed it for this purpose."""
    packed, _, signature = document.partition(".")
    try:
        content, raw = _signed_bytes(purpose, packed), base64.b64decode(signature, validate=True)
        if any(is_signed_by(authority, content, raw) for authority in identity.authorities):
            return json.loads(unpack(packed))
    except ValueError:
        pass
    return None


def _signed_bytes(purpose: str, packed: str) -> bytes:
    return f"spore document\n{purpose}\n{packed}".encode()
