"""Builds botocore's S3 clients from the AWS settings, and connects them to spore's transport."""

import os
import re
import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

from botocore import UNSIGNED, auth, exceptions
from botocore.awsrequest import AWSResponse
from botocore.config import Config
from botocore.configprovider import ConfiguredEndpointProvider
from botocore.credentials import Credentials, ProcessProvider, RefreshableCredentials
from botocore.httpsession import URLLib3Session
from botocore.loaders import Loader
from botocore.session import Session

from node.objectstore.locations import Location, read_endpoint
from node.objectstore.plain_requests import PlainRequests
from node.objectstore.session import CURRENT, ISSUER_SECONDS, SilentSourceError, credential_lookup, renewed
from node.objectstore.transport import Transport
from node.objectstore.values import BucketCredentialsError, BucketUnusableError, RequestControl
from protocol import shell

REGION = "us-east-1"  # the default
METADATA_SECONDS = 2.0  # short, because a metadata service is either local or absent
SPARE_SECONDS = 600  # credentials that last this long stay in use while their source does not answer
# CoreWeave and Tigris: https://docs.coreweave.com/docs/products/storage/object-storage/buckets/configure-endpoints
VIRTUAL_HOSTS = ("cwobject.com", "cwlota.com", "t3.storage.dev", "fly.storage.tigris.dev")
NONE = "there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
REQUIRED = {  # the fields of the rows of listings
    "Contents": {"Key", "Size"},
    "Parts": {"PartNumber", "Size"},
    "Uploads": {"Key", "UploadId"},
    "Versions": {"Key", "VersionId"},
    "DeleteMarkers": {"Key", "VersionId"},
}
# The root element of each response that spore relies on, by the start of the operation's name.
ROOTS = {"List": "List", "CreateMultipart": "Initiate", "Complete": "Complete", "UploadPartCopy": "Copy"}
NO_FILES = {"profile": None, "config_file": os.devnull, "credentials_file": os.devnull}
_TRUE = re.compile(rb"(<Is(?:Truncated|Latest)>)(?i:true)")
_NAMED_REGION = re.compile(rb"(?:<Region>|is wrong; expecting (?:'|&#39;|&apos;))([A-Za-z0-9-]+)")
_MODELS = Loader()  # shared, because it takes longer to load than all the rest of a client


class Settings:
    """A botocore session for a location. Unlike in boto3, empty variables are unset, and AWS_REGION counts."""

    def __init__(self, location: Location, env: Mapping[str, str]) -> None:
        self._location = location
        self._env = env = {name: value.strip() for name, value in env.items() if value.strip()}
        profile = env.get("AWS_PROFILE") or env.get("AWS_DEFAULT_PROFILE")
        self.session = new_session(
            profile=None if profile == "default" else profile,
            config_file=env.get("AWS_CONFIG_FILE", f"{env.get('HOME', '~')}/.aws/config"),
            credentials_file=env.get("AWS_SHARED_CREDENTIALS_FILE", f"{env.get('HOME', '~')}/.aws/credentials"),
        )
        if location.profile:  # it takes precedence over keys in the environment
            self.session.set_config_variable("profile", location.profile)
        region = location.region or env.get("AWS_REGION") or env.get("AWS_DEFAULT_REGION")
        try:
            self.profile = self.session.get_scoped_config()
        except exceptions.BotoCoreError as error:
            endpoint = location.endpoint or env.get("AWS_ENDPOINT_URL_S3") or env.get("AWS_ENDPOINT_URL")
            if location.profile or not (region and endpoint and env.get("AWS_ACCESS_KEY_ID")):
                missing = f"there is no profile {self.session.profile} in ~/.aws/config or ~/.aws/credentials"
                is_missing = isinstance(error, exceptions.ProfileNotFound)
                raise BucketUnusableError(missing if is_missing else f"{location} cannot be used: {error}") from None
            self.session, self.profile = new_session(**NO_FILES), {}  # a container may inherit AWS_PROFILE
        self._s3 = self.profile.get("s3") or {}
        self.session.set_config_variable("region", region or self.profile.get("region") or REGION)

    @property
    def endpoint(self) -> str | None:
        configured = ConfiguredEndpointProvider(self.session.full_config, self.profile, "s3", self._env).provide()
        named = self._location.endpoint or configured or self._s3.get("endpoint_url")
        return named and read_endpoint(named)

    @property
    def addressing(self) -> str:
        """A wildcard certificate covers no bucket with a dot in its name."""
        is_usual = urlsplit(self.endpoint or "").hostname in VIRTUAL_HOSTS and "." not in self._location.bucket
        return self._location.addressing or self._s3.get("addressing_style") or ("virtual" if is_usual else "auto")

    def load_credentials(self, control: RequestControl) -> None:
        limits = Config(connect_timeout=ISSUER_SECONDS, read_timeout=ISSUER_SECONDS, retries={"total_max_attempts": 2})
        self.session.set_default_client_config(limits)
        chain = self.session.get_component("credential_provider")
        with suppress(exceptions.UnknownCredentialError):
            chain.get_provider("env").environ = self._env
        metadata_seconds = max(METADATA_SECONDS, self.session.get_config_variable("metadata_service_timeout"))
        fetcher = chain.get_provider("iam-role")._role_fetcher  # botocore has no option to ignore HTTP_PROXY here
        fetcher._session = URLLib3Session(timeout=metadata_seconds)
        if "login_session" in self.profile and shutil.which("aws"):  # botocore needs a compiled extension for it
            command = shell.command(
                "aws", "configure", "export-credentials", "--profile", self.session.profile or "default"
            )
            profiles = {"profiles": {"cli": {"credential_process": command}}}
            chain.insert_after("shared-credentials-file", ProcessProvider("cli", lambda: profiles))
        with credential_lookup():
            found = chain.load_credentials()
            if found is None:
                raise BucketCredentialsError(f"{NONE}, or give this machine a role")
            credentials = _Expiring(found, control) if isinstance(found, RefreshableCredentials) else found
        self.session.register_component("credential_provider", SimpleNamespace(load_credentials=lambda: credentials))


class _Expiring(Credentials):  # type: ignore[misc]
    """Credentials that botocore renews. It would do so in the request's thread, where an abort cannot end the wait."""

    def __init__(self, source: Any, control: RequestControl) -> None:
        self._source = source
        self._control = control
        self._latest = source.get_frozen_credentials()
        super().__init__(self._latest.access_key, self._latest.secret_key, self._latest.token, source.method)

    def get_frozen_credentials(self) -> Any:
        current = self._source.get_frozen_credentials
        try:
            self._latest = renewed(self._control, current) if self._source.refresh_needed() else current()
        except SilentSourceError:
            if self._source.refresh_needed(SPARE_SECONDS):
                raise
        return self._latest


def s3_client(location: Location, transport: Transport, anonymous: bool) -> Any:
    settings = Settings(location, transport.env)
    transport.ca_bundle = transport.env.get("AWS_CA_BUNDLE") or settings.profile.get("ca_bundle", "")
    settings.session.set_config_variable("ca_bundle", transport.issuer_authorities)
    if not anonymous:
        settings.load_credentials(transport.control)
    client = new_client(settings.session, transport, settings.endpoint, settings.addressing, anonymous)
    client.meta.events.register("before-call", partial(_add_options, location))
    client.meta.events.register("before-sign.s3.UploadPart", _sign_for_trailer)
    client.meta.events.register("choose-signer.s3", _choose_signer)
    client.meta.events.register("response-received", _note_region)
    return client


def new_session(**fixed: str | None) -> Any:
    """Return a session that reads no variable for the given settings, and leaves times as text, which is faster."""
    variables = {name: (None, None, value, None) for name, value in {"ca_bundle": None, **fixed}.items()}
    session = Session(variables)
    session.register_component("data_loader", _MODELS)
    session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=str)
    return session


def new_client(session: Any, transport: Transport, endpoint: str | None, addressing: str, unsigned: bool) -> Any:
    """Return a client that adds no hash and no checksum. spore chooses one that the store verifies."""
    config = Config(
        signature_version=UNSIGNED if unsigned else None,
        s3={"addressing_style": addressing, "payload_signing_enabled": False, "use_accelerate_endpoint": False},
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        retries={"mode": "standard", "total_max_attempts": 1},
        ignore_configured_endpoint_urls=True,
    )
    # botocore rejects a host with an underscore, such as a container's name, so a hook sets the real endpoint.
    client = session.create_client("s3", endpoint_url=endpoint and endpoint.replace("_", "-"), config=config)
    events = client.meta.events
    events.register("before-endpoint-resolution", lambda builtins, **_: builtins.update({"SDK::Endpoint": endpoint}))
    events.register("before-call", lambda params, **_: params["headers"].update(CURRENT.get().headers))
    events.register("before-send", partial(_send, transport))
    events.register("before-parse", _lower_booleans)
    events.register("after-call", _check_response)
    client.plain_requests = PlainRequests(client, transport)
    return client


def is_outage(error: BaseException) -> bool:
    if isinstance(error, exceptions.ClientError):
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        return bool(status >= 500 or status == 429 or "Throttl" in error.response.get("Error", {}).get("Code", ""))
    if isinstance(error, exceptions.CredentialRetrievalError):
        return bool(error.kwargs.get("provider") == "container-role")
    return isinstance(error, exceptions.ConnectionError | exceptions.HTTPClientError)


def _send(transport: Transport, request: Any, **_: object) -> Any:
    headers = {name: value.decode() if isinstance(value, bytes) else value for name, value in request.headers.items()}
    response = transport.send(request.url, headers, request.body)
    return AWSResponse(request.url, response.status, response.headers, response)


def _lower_booleans(operation_model: Any, response_dict: Any, **_: object) -> None:
    """botocore reads `True` as false, which would end a listing early, or make a current version an old one."""
    if operation_model.name.startswith("List"):
        response_dict["body"] = _TRUE.sub(rb"\1true", response_dict["body"])


def _check_response(model: Any, http_response: Any, parsed: Any, **_: object) -> None:
    """Raise if a response lacks what spore reads. botocore takes an empty body or a login page for a success."""
    roots = (root for start, root in ROOTS.items() if model.name.startswith(start))
    is_foreign = any(not re.search(rf"<(\w+:)?{root}".encode(), http_response.content) for root in roots)
    is_incomplete = any(fields - row.keys() for name, fields in REQUIRED.items() for row in parsed.get(name, ()))
    if is_foreign or is_incomplete or (model.name == "CreateMultipartUpload" and not parsed.get("UploadId")):
        raise ValueError
    for row in parsed.get("Contents", ()):
        row["LastModified"] = int(datetime.fromisoformat(row["LastModified"]).timestamp())


def _add_options(location: Location, model: Any, params: Any, **_: object) -> None:
    headers = params["headers"]
    if location.requester_pays:
        headers["x-amz-request-payer"] = "requester"
    if model.name == "ListObjectsV2" and ".amazonaws.com" in params["url"]:  # other stores may reject this header
        headers["x-amz-optional-object-attributes"] = "RestoreStatus"


def _sign_for_trailer(request: Any, **_: object) -> None:
    """Have botocore sign a body that the transport frames, as if botocore added the trailer itself."""
    if "x-amz-trailer" in request.headers:
        request.context["checksum"] = {"request_algorithm": {"in": "trailer"}}


def _choose_signer(signature_version: object, **_: object) -> str | None:
    return "store-clock" if CURRENT.get().skew_seconds and signature_version is not UNSIGNED else None


def _note_region(parsed_response: Any, context: Any, **_: object) -> None:
    """Tell botocore the region that a rejection names. Otherwise it asks HeadBucket, on some stores endlessly."""
    if parsed_response and "Error" in parsed_response:
        named = _NAMED_REGION.search(CURRENT.get().reply.content)
        headers = parsed_response["ResponseMetadata"]["HTTPHeaders"]
        region = headers.setdefault("x-amz-bucket-region", named and named[1].decode())
        if region and CURRENT.get().reply.status == 400 and region != context["client_region"]:
            parsed_response["Error"]["Code"] = "PermanentRedirect"  # stores differ in their codes


class _StoreClockSigner(auth.S3SigV4Auth):  # type: ignore[misc]
    """Signs with the store's time. botocore does not correct a wrong clock."""

    def canonical_request(self, request: Any) -> Any:
        request.context["timestamp"] = timestamp()
        request.headers.replace_header("X-Amz-Date", request.context["timestamp"])
        return super().canonical_request(request)


def timestamp() -> str:
    return time.strftime(auth.SIGV4_TIMESTAMP, time.gmtime(time.time() + CURRENT.get().skew_seconds))


auth.AUTH_TYPE_MAPS["store-clock"] = _StoreClockSigner
