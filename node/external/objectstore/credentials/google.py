"""Finds Google Cloud credentials: HMAC keys, an access token, the application default credentials, then `gcloud`.

google-auth obtains the tokens. The order is that of `google.auth.default`, which is not called because it also looks
for a project, with further requests and programs.
"""

from __future__ import annotations

import json
import time
from datetime import UTC
from functools import partial
from pathlib import Path
from typing import Any

from node.external.objectstore.credentials import sources
from node.external.objectstore.credentials.renewal import Credential
from node.external.objectstore.credentials.sources import ISSUER_SECONDS, Env, from_library, installed, text_of, word
from node.external.objectstore.values import BucketError, BucketUnavailableError, BucketUnusableError

TOKEN_URL = "https://oauth2.googleapis.com/token"  # noqa: S105
STORAGE = ["https://www.googleapis.com/auth/devstorage.read_write"]
EVERYTHING = ["https://www.googleapis.com/auth/cloud-platform"]  # a token exchange requires this scope
METADATA_HOST = "169.254.169.254"  # a container may be unable to resolve metadata.google.internal
ASSUMED_SECONDS = 600  # the lifetime of a token that comes without one, as from gcloud
NONE = (
    "there are no credentials for GCS: set GOOGLE_APPLICATION_CREDENTIALS, or `gcloud auth application-default login`"
)


def credential(env: Env) -> Credential:
    if env.get("GS_ACCESS_KEY_ID") and env.get("GS_SECRET_ACCESS_KEY"):
        return Credential(word(env["GS_ACCESS_KEY_ID"]), env["GS_SECRET_ACCESS_KEY"].strip())
    if token := env.get("GOOGLE_OAUTH_ACCESS_TOKEN"):
        return Credential(token=word(token))
    folder = Path(env.get("CLOUDSDK_CONFIG") or sources.home(env) / ".config/gcloud")
    usual = folder / "application_default_credentials.json"
    path = env.get("GOOGLE_APPLICATION_CREDENTIALS") or (str(usual) if usual.exists() else "")
    try:
        return from_library("GCS", partial(_of_file, env, path) if path else partial(_of_machine, env), _is_transient)
    except BucketError as error:
        if not installed(env, "gcloud") or (path and not isinstance(error, BucketUnusableError)):
            raise
    token = sources.output_of(env, ["gcloud", "auth", *["application-default"] * bool(path), "print-access-token"])
    return Credential(token=word(token), expires=time.time() + ASSUMED_SECONDS)


def _of_file(env: Env, path: str) -> Credential:
    from google.auth.transport.requests import Request
    from requests import Session

    try:
        account = _account(json.loads(text_of(path)))
    except (ValueError, TypeError, KeyError, AttributeError):  # the message may quote the file
        raise BucketUnusableError(f"{path} has no credentials: it is incomplete, damaged or of another type") from None
    with Session() as session:
        account.refresh(partial(Request(session), timeout=ISSUER_SECONDS, verify=sources.authorities(env) or True))
    expires = account.expiry.replace(tzinfo=UTC).timestamp() if account.expiry else time.time() + ASSUMED_SECONDS
    return Credential(token=word(account.token), expires=expires)


def _account(info: dict[str, Any]) -> Any:
    """Return google-auth's object for a file, like `_load_credentials_from_info` in `auth/_default.py`."""
    from google.auth import aws, external_account_authorized_user, identity_pool, impersonated_credentials, pluggable
    from google.oauth2 import credentials, service_account

    url, source = info.get("token_uri") or TOKEN_URL, info.get("credential_source", {})
    federated: Any = pluggable if "executable" in source else aws if "environment_id" in source else identity_pool
    loaders: dict[str, Any] = {
        "service_account": partial(service_account.Credentials.from_service_account_info, scopes=STORAGE),
        "authorized_user": credentials.Credentials.from_authorized_user_info,
        "external_account": partial(federated.Credentials.from_info, scopes=EVERYTHING),
        "external_account_authorized_user": external_account_authorized_user.Credentials.from_info,
        "impersonated_service_account": partial(
            impersonated_credentials.Credentials.from_impersonated_service_account_info, scopes=EVERYTHING
        ),
    }
    account = loaders[info["type"]]({**info, "token_uri": url})
    return account.with_token_uri(url) if info["type"] == "authorized_user" else account


def _of_machine(env: Env) -> Credential:
    """Ask the metadata service, with the retries of `get` in google-auth's `compute_engine/_metadata.py`.

    Those are five attempts in 15 seconds. They are needed on GKE, whose service does not answer a new pod at first.
    """
    if env.get("NO_GCE_CHECK", "").lower() == "true":
        raise BucketUnusableError(NONE)
    from google.auth.compute_engine import _metadata
    from google.auth.exceptions import TransportError
    from google.auth.transport.requests import Request
    from requests import Session

    host = env.get("GCE_METADATA_HOST") or env.get("GCE_METADATA_IP") or METADATA_HOST
    get: Any = _metadata.get  # it has no type hints
    with Session() as session:
        session.trust_env = False  # no proxy
        request = Request(session)
        if not _has_metadata_service(env, request):
            raise BucketUnusableError(NONE)
        try:
            found = get(request, "instance/service-accounts/default/token", f"http://{host}/computeMetadata/v1/")
        except TransportError as error:
            if len(error.args) > 1:  # it has a final response, such as the 404 of a machine without a service account
                raise BucketUnusableError(f"{NONE}, or give this machine a service account") from None
            raise BucketUnavailableError(f"the metadata service at {host} gives no credentials for GCS yet") from None
    return Credential(token=word(found["access_token"]), expires=time.time() + int(found["expires_in"]))


def _has_metadata_service(env: Env, request: Any) -> bool:
    """Decide like google-auth's `is_on_gce`: by the firmware's product name, or by three probes in 3 to 12 s."""
    from google.auth.compute_engine import _metadata

    library: Any = _metadata  # it has no type hints
    if env.get("GCE_METADATA_HOST") or library.detect_gce_residency_linux():
        return True
    if installed(env, "gcloud"):  # probably a workstation, where every command would wait for the probes
        return bool(library.ping(request, retry_count=1))
    return bool(library.ping(request))


def _is_transient(error: Exception) -> bool:
    from google.auth.exceptions import TransportError

    return isinstance(error, TransportError) or bool(getattr(error, "retryable", False))
