"""Google Cloud Storage through botocore and the XML API, which equals S3's except for credentials and header names.

Multipart uploads support no preconditions and produce objects without an MD5
(https://cloud.google.com/storage/docs/multipart-uploads). The headers are in …/docs/xml-api/reference-headers.
"""

import hashlib
import hmac
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from botocore.auth import UNSIGNED_PAYLOAD, S3SigV4Auth
from botocore.handlers import set_list_objects_encoding_type_url

from node.objectstore import boto
from node.objectstore.bucket import Part, hex_of
from node.objectstore.locations import read_endpoint
from node.objectstore.s3 import S3
from node.objectstore.session import Request, credential_lookup, renewed
from node.objectstore.transport import Transport
from node.objectstore.values import (
    ANYTHING,
    BucketCredentialsError,
    BucketUnusableError,
    Info,
    Replaces,
)

ENDPOINT = "https://storage.googleapis.com"
SCOPES = ["https://www.googleapis.com/auth/cloud-platform"]  # a token exchange requires this scope
METADATA_ADDRESS = "169.254.169.254"
PROBE_SECONDS = 3  # per probe of the metadata service, as in google-auth
PROBE_PAUSE_SECONDS = 1.0  # before the second probe; twice as long before the third
NONE = (
    "there are no credentials for GCS: set GOOGLE_APPLICATION_CREDENTIALS, or `gcloud auth application-default login`"
)


class Gcs(S3):
    META = "x-goog-meta-"
    ACCEPTS_GZIP = True
    verifies_crc = False  # it takes its CRC32C only in a header

    def connect(self) -> Any:
        env = self._transport.env
        emulator = "" if self.location.endpoint else env.get("STORAGE_EMULATOR_HOST", "")
        endpoint = self.location.endpoint or ENDPOINT
        if emulator:
            endpoint = read_endpoint(emulator if "://" in emulator else f"http://{emulator}")
        session = boto.new_session(**boto.NO_FILES, region="auto")
        client = boto.new_client(session, self._transport, endpoint, "path", unsigned=True)
        events = client.meta.events
        for listing in ("ListObjectsV2", "ListObjectVersions"):  # plain keys avoid ambiguity about the encoding
            events.unregister(f"before-parameter-build.s3.{listing}", set_list_objects_encoding_type_url)
        events.register("before-sign", partial(_translate, self._payer()))
        if not (emulator or self._anonymous):  # like Google's own libraries, send no credentials to an emulator
            events.register("before-sign", self._authorization())
        return client

    def _payer(self) -> str:
        if not self.location.requester_pays:
            return ""
        env = self._transport.env
        if payer := env.get("GOOGLE_CLOUD_QUOTA_PROJECT") or env.get("GOOGLE_CLOUD_PROJECT"):
            return payer
        raise BucketUnusableError("requester pays needs the paying project in GOOGLE_CLOUD_PROJECT")

    def _authorization(self) -> Callable[..., None]:
        """Return a hook for HMAC keys, an access token, the application default credentials, or `gcloud`."""
        env = self._transport.env
        if env.get("GS_ACCESS_KEY_ID") and env.get("GS_SECRET_ACCESS_KEY"):
            return partial(_sign, env["GS_ACCESS_KEY_ID"].strip(), env["GS_SECRET_ACCESS_KEY"].strip())
        token = env.get("GOOGLE_OAUTH_ACCESS_TOKEN")
        current = token.strip if token else _default_token(self._transport)
        current()
        return lambda request, **_: request.headers.add_header("authorization", f"Bearer {current()}")

    def is_outage(self, error: BaseException) -> bool:
        from google.auth.exceptions import TransportError

        cause = error.__cause__ or error
        is_unreachable = isinstance(cause, TransportError) and len(cause.args) == 1  # a second one is a final response
        return is_unreachable or bool(getattr(error, "retryable", False))

    def create(self) -> None:
        project = self._transport.env.get("GOOGLE_CLOUD_PROJECT")
        self._call(Request("PUT", headers={"x-goog-project-id": project} if project else {}), "create_bucket")

    def _md5(self, headers: Mapping[str, str]) -> str:
        found = re.search(r"md5=([^,\s]+)", headers.get("x-goog-hash", ""))
        return hex_of(found[1]) if found else ""

    def _storage_options(self) -> dict[str, str]:
        return {
            "x-goog-storage-class": self.location.storage_class.upper(),
            "x-goog-encryption-kms-key-name": self.location.kms_key,
        }

    def _condition(self, replaces: Replaces) -> dict[str, str]:
        if replaces == ANYTHING or not self.takes_conditions:
            return {}
        generation = replaces.generation or self.current(replaces).generation if isinstance(replaces, Info) else "0"
        return {"x-goog-if-generation-match": generation}

    def copy(self, info: Info, key: str, replaces: Replaces) -> None:
        condition = self._condition(replaces)
        request = Request("PUT", key, self._storing() | condition, work_bytes=info.size, is_unguarded=not condition)
        self._call(request, "copy_object", **self._source(info))

    def complete(
        self, key: str, upload: str, parts: list[Part], replaces: Replaces, metadata: Mapping[str, str]
    ) -> str:
        """Complete a multipart upload without a precondition, which GCS lacks. The caller has just checked it."""
        return super().complete(key, upload, parts, ANYTHING, metadata)


def _translate(payer: str, request: Any, operation_name: str, **_: object) -> None:
    """Use Google's names. GCS rejects a request that has headers of both kinds."""
    for name in [name for name in request.headers if name.startswith("x-amz-")]:
        request.headers[name.replace("x-amz-", "x-goog-")] = request.headers[name]
        del request.headers[name]
    request.url = request.url.replace("?versionId=", "?generation=")
    if operation_name == "ListObjectVersions":
        request.headers["x-goog-interop-list-objects-format"] = "enabled"
    if payer:
        request.headers["x-goog-user-project"] = payer


def _sign(key: str, secret: str, request: Any, **_: object) -> None:
    """Sign with an HMAC key. No SDK does that with Google's names, without which GCS takes no precondition."""
    moment, signer = boto.timestamp(), S3SigV4Auth(None, "storage", "auto")
    request.headers["x-goog-date"] = moment
    request.headers["x-goog-content-sha256"] = UNSIGNED_PAYLOAD
    scope = f"{moment[:8]}/auto/storage/goog4_request"
    digest = hashlib.sha256(signer.canonical_request(request).encode()).hexdigest()
    proof = f"GOOG4{secret}".encode()
    for text in (*scope.split("/"), f"GOOG4-HMAC-SHA256\n{moment}\n{scope}\n{digest}"):
        proof = hmac.digest(proof, text.encode(), "sha256")
    names = signer.signed_headers(signer.headers_to_sign(request))
    request.headers["authorization"] = (
        f"GOOG4-HMAC-SHA256 Credential={key}/{scope}, SignedHeaders={names}, Signature={proof.hex()}"
    )


def _default_token(transport: Transport) -> Callable[[], str]:
    """Return a function that gives a valid token of google-auth, or else the one of the user's `gcloud` login."""
    import google.auth
    from google.auth import compute_engine
    from google.auth.transport.requests import Request as Issuer
    from requests import Session

    env, authorities = transport.env, transport.issuer_authorities
    session: Any = Session()
    session.request = partial(session.request, proxies={"http": ""}, verify=authorities)  # for the metadata service
    issuer = Issuer(session)
    account: Any
    if env.get("GOOGLE_APPLICATION_CREDENTIALS") or os.path.exists(_default_login_path()):
        with credential_lookup():
            account, _ = google.auth.default(SCOPES, issuer)
    elif _has_metadata_service(transport, issuer):
        account = compute_engine.Credentials()  # type: ignore[no-untyped-call]
    else:
        with credential_lookup():
            return _gcloud_output().strip

    def current() -> str:
        if not account.valid:
            renewed(transport.control, account.refresh, issuer)
        return str(account.token)

    return current


def _default_login_path() -> str:
    """Return the file of `gcloud auth application-default login`. google-auth reads the process's environment."""
    folder = os.environ.get("CLOUDSDK_CONFIG", os.path.expanduser("~/.config/gcloud"))
    return os.path.join(folder, "application_default_credentials.json")


def _has_metadata_service(transport: Transport, issuer: Callable[..., Any]) -> bool:
    """Decide like google-auth, but probe only once beside `gcloud`, where each command would wait for 12 seconds."""
    from google.auth import compute_engine
    from google.auth.exceptions import TransportError

    env = transport.env
    if env.get("NO_GCE_CHECK", "").lower() == "true":
        return False
    if env.get("GCE_METADATA_HOST") or compute_engine.detect_gce_residency_linux():  # type: ignore[no-untyped-call]
        return True
    url = f"http://{env.get('GCE_METADATA_IP') or METADATA_ADDRESS}"
    stated_seconds = env.get("GCE_METADATA_TIMEOUT", "")
    seconds = int(stated_seconds) if stated_seconds.isdecimal() else PROBE_SECONDS
    probes = 1 if shutil.which("gcloud") else 3
    for failures in range(probes):
        transport.control.stopped.wait(failures * PROBE_PAUSE_SECONDS)
        transport.control.check()
        with suppress(TransportError):
            response = issuer(url, headers={"metadata-flavor": "Google"}, timeout=seconds)
            return bool(response.status == 200 and response.headers.get("metadata-flavor") == "Google")
    return False


def _gcloud_output() -> str:
    if not shutil.which("gcloud"):
        raise BucketCredentialsError(NONE)
    command = ["gcloud", "auth", "print-access-token"]
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if ended.returncode:
        raise ValueError(ended.stderr)
    return ended.stdout
