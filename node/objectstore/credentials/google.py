"""Finds Google Cloud credentials: HMAC keys, an access token, then the application default credentials.

The last follow `google/auth/_default.py`, with grants as in `google/oauth2/_client.py` and the machine's service
account as in `google/auth/compute_engine/_metadata.py`.
"""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from node.objectstore.credentials import issuers
from node.objectstore.credentials.issuers import LINK_LOCAL, METADATA_SECONDS, Env, bearer, fields_of, text_of, word
from node.objectstore.credentials.renewal import Credential
from node.objectstore.values import BucketError, BucketUnusableError

TOKEN_URL = "https://oauth2.googleapis.com/token"  # noqa: S105
SCOPE = "https://www.googleapis.com/auth/devstorage.read_write"
ASSERTION_SECONDS = 3600  # the longest lifetime that Google accepts
PRINTED_SECONDS = 600  # assumed, because gcloud does not print its token's lifetime
NONE = (
    "there are no credentials for GCS: set GOOGLE_APPLICATION_CREDENTIALS, or `gcloud auth application-default login`"
)


def credential(env: Env) -> Credential:
    if env.get("GS_ACCESS_KEY_ID") and env.get("GS_SECRET_ACCESS_KEY"):
        return Credential(word(env["GS_ACCESS_KEY_ID"]), env["GS_SECRET_ACCESS_KEY"].strip())
    if token := env.get("GOOGLE_OAUTH_ACCESS_TOKEN"):
        return Credential(token=word(token))
    folder = Path(env.get("CLOUDSDK_CONFIG") or issuers.home(env) / ".config/gcloud")
    usual = folder / "application_default_credentials.json"
    if path := env.get("GOOGLE_APPLICATION_CREDENTIALS") or (str(usual) if usual.exists() else ""):
        return _of_file(env, path)
    try:
        return _of_machine(env)
    except BucketError:
        if not issuers.installed(env, "gcloud"):
            raise BucketUnusableError(NONE) from None
    return _of_gcloud(env)


def _of_file(env: Env, path: str) -> Credential:
    text = text_of(path)
    values = fields_of(text, path, "type")
    url = str(values.get("token_uri") or TOKEN_URL)
    if values["type"] == "service_account":
        assertion = _assertion(fields_of(text, path, "client_email", "private_key"), url, path)
        return bearer(env, url, {"grant_type": "urn:ietf:params:oauth:grant-type:jwt-bearer", "assertion": assertion})
    if values["type"] == "authorized_user":
        names = ("client_id", "client_secret", "refresh_token")
        fields_of(text, path, *names)
        return bearer(env, url, {"grant_type": "refresh_token", **{name: values[name] for name in names}})
    return _of_gcloud(env, "application-default")  # federated and impersonated accounts


def _assertion(account: Mapping[str, Any], url: str, path: str) -> str:
    from node.pki.certificates import sign_rs256

    now = int(time.time())
    claims = {"iss": account["client_email"], "scope": SCOPE, "aud": url, "iat": now, "exp": now + ASSERTION_SECONDS}
    text = ".".join(_encoded(json.dumps(part).encode()) for part in ({"alg": "RS256", "typ": "JWT"}, claims))
    try:
        return f"{text}.{_encoded(sign_rs256(account['private_key'].encode(), text.encode()))}"
    except ValueError:
        raise BucketUnusableError(f"{path} has no credentials: its private_key is not an RSA key") from None


def _encoded(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


def _of_machine(env: Env) -> Credential:
    if env.get("NO_GCE_CHECK", "").lower() == "true":
        raise BucketUnusableError(NONE)
    base = f"http://{host}" if (host := env.get("GCE_METADATA_HOST")) else LINK_LOCAL
    url = f"{base}/computeMetadata/v1/instance/service-accounts/default/token"
    text = issuers.ask(env, "GET", url, {"metadata-flavor": "Google"}, seconds=METADATA_SECONDS)
    return issuers.token_of(text, "this machine's service account")


def _of_gcloud(env: Env, *group: str) -> Credential:
    token = issuers.output_of(env, ["gcloud", "auth", *group, "print-access-token"])
    return Credential(token=word(token), expires=time.time() + PRINTED_SECONDS)
