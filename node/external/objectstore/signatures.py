"""Signs requests with AWS Signature Version 4, which GCS accepts under its own names, or Azure's Shared Key.

The first follows `SigV4Auth` in `botocore/auth.py`, the second
https://learn.microsoft.com/rest/api/storageservices/authorize-with-shared-key. Tests compare with botocore and Azurite.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import time
from collections.abc import Mapping
from functools import lru_cache

from node.external.objectstore.credentials.renewal import Credential

UNSIGNED = "UNSIGNED-PAYLOAD"  # the signed Content-MD5 header protects the body
_AZURE_HEADERS = (
    *("content-encoding", "content-language", "content-length", "content-md5", "content-type", "date"),
    *("if-modified-since", "if-match", "if-none-match", "if-unmodified-since", "range"),
)


def sign_v4(
    method: str,
    path: str,
    query: str,
    headers: dict[str, str],
    identity: Credential,
    scope: tuple[str, str],
    now: float,
    dialect: str = "amz",
) -> None:
    """Add the signature to the headers. Pass the path and sorted query as sent. `scope` is (region, service)."""
    moment = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now))
    version = "AWS4" if dialect == "amz" else "GOOG4"
    headers[f"x-{dialect}-date"], headers[f"x-{dialect}-content-sha256"] = moment, UNSIGNED
    if identity.token:
        headers["x-amz-security-token"] = identity.token
    names = sorted(headers.keys() - {"user-agent", "accept-encoding"})  # proxies modify these
    listed = ";".join(names)
    lines = "".join(f"{name}:{headers[name]}\n" for name in names)
    request = hashlib.sha256(f"{method}\n{path}\n{query}\n{lines}\n{listed}\n{UNSIGNED}".encode()).hexdigest()
    valid, scheme = f"{moment[:8]}/{scope[0]}/{scope[1]}/{version.lower()}_request", f"{version}-HMAC-SHA256"
    text = f"{scheme}\n{moment}\n{valid}\n{request}"
    signer = _signer(version + identity.secret, valid).copy()
    signer.update(text.encode())
    proof = signer.hexdigest()
    headers["authorization"] = f"{scheme} Credential={identity.key}/{valid}, SignedHeaders={listed}, Signature={proof}"


@lru_cache(maxsize=16)
def _signer(secret: str, valid: str) -> hmac.HMAC:
    key = secret.encode()
    for word in valid.split("/"):
        key = hmac.digest(key, word.encode(), "sha256")
    return hmac.new(key, digestmod="sha256")


def sign_shared_key(
    method: str, path: str, query: Mapping[str, str], headers: dict[str, str], identity: Credential
) -> None:
    """Add the signature to the headers. The credential's `key` is the account name."""
    usual = ["" if (value := headers.get(name, "")) == "0" else value for name in _AZURE_HEADERS]
    own = [f"{name}:{headers[name]}" for name in sorted(headers) if name.startswith("x-ms-")]
    asked = [f"{name}:{value}" for name, value in sorted(query.items())]
    text = "\n".join([method, *usual, *own, f"/{identity.key}{path}", *asked])
    proof = hmac.digest(base64.b64decode(identity.secret), text.encode(), "sha256")
    headers["authorization"] = f"SharedKey {identity.key}:{base64.b64encode(proof).decode()}"
