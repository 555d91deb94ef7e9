"""Azure Blob Storage, using block blobs, through Azure's SDK.

Uploaded blocks stay uncommitted until a block list commits some and discards the rest. All block IDs of a blob must
have the same length (https://learn.microsoft.com/rest/api/storageservices/put-block and …/put-block-list). There is no
call to begin an upload, so a block ID consists of a hash that identifies the upload, the part number and the MD5.
"""

import base64
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from email.utils import formatdate
from functools import partial
from types import SimpleNamespace
from typing import Any
from xml.etree.ElementTree import fromstring

from azure.core.pipeline.transport import RequestsTransport
from azure.storage.blob import ContainerClient
from requests import Response, Session
from requests.adapters import HTTPAdapter

from node.objectstore.bucket import LABEL_BYTES, MD5, Bucket, Part, Plan, body_headers, etag_of, hex_of
from node.objectstore.comparison import summed
from node.objectstore.locations import Location, read_endpoint
from node.objectstore.session import CURRENT, ISSUER_SECONDS, Body, Request, credential_lookup, renewed
from node.objectstore.transport import Transport
from node.objectstore.values import (
    BucketCredentialsError,
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    Info,
    Noncurrent,
    ObjectMissingError,
    Replaces,
)

VERSION = "2021-08-06"  # the first that lists names with control characters; private clouds lack the SDK's newest
NUMBER_BYTES = 2
COPY_POLL_SECONDS = 1.0
NONE = "there are no credentials for Azure: set AZURE_STORAGE_KEY or AZURE_STORAGE_CONNECTION_STRING, or `az login`"
VARIABLES = {  # those of the `az` CLI, by their names in a connection string
    "accountname": ("AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"),
    "accountkey": ("AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"),
    "sharedaccesssignature": ("AZURE_STORAGE_SAS_TOKEN",),
    "blobendpoint": ("AZURE_STORAGE_SERVICE_ENDPOINT",),
}


class Azure(Bucket):
    META = "x-ms-meta-"

    def __init__(self, location: Location, transport: Transport, anonymous: bool) -> None:
        """If the environment names an account, its keys and tokens are used only for that account."""
        super().__init__(location, transport, anonymous)
        env = transport.env
        pairs = (pair.partition("=") for pair in env.get("AZURE_STORAGE_CONNECTION_STRING", "").split(";"))
        settings = {name.strip().lower(): value.strip() for name, _, value in pairs}
        for name, variables in VARIABLES.items():
            settings.setdefault(name, next((env[each].strip() for each in variables if env.get(each)), ""))
        self._account = location.account or settings["accountname"]
        self._settings = settings if settings["accountname"] in ("", self._account) else {}
        named = location.endpoint or self._settings.get("blobendpoint")
        if not self._account.isalnum() and (not named or self._settings.get("accountkey")):
            raise ValueError("no storage account: write az://ACCOUNT@CONTAINER or set AZURE_STORAGE_ACCOUNT")
        suffix = self._settings.get("endpointsuffix", "core.windows.net")
        self._endpoint = read_endpoint(named or f"{self._account}.blob.{suffix}")

    def connect(self) -> Any:
        session = Session()
        session.trust_env = False
        session.headers.clear()
        for scheme in ("http://", "https://"):
            session.mount(scheme, _Adapter(self._transport))
        return ContainerClient(
            self._endpoint,
            self.location.bucket,
            None if self._anonymous else self._credential(),
            api_version=VERSION,
            transport=RequestsTransport(session=session),
            raw_request_hook=_add_headers,
            retry_total=0,
            permit_redirects=False,
        )

    def _credential(self) -> Any:
        if key := self._settings.get("accountkey"):
            _check_account_key(key)
            return {"account_name": self._account, "account_key": key}
        return self._settings.get("sharedaccesssignature") or _identity(self._transport)

    def is_outage(self, error: BaseException) -> bool:
        """The chain of credentials keeps only the text of the errors of its members."""
        return any(text in str(error) for text in ("HTTPSConnection", "Connection aborted", "temporarily_unavailable"))

    def _call(self, request: Request, operation: str, *arguments: object) -> Any:
        def call(client: Any) -> Any:
            return getattr(client.get_blob_client(request.key), operation)(*arguments)

        return self._session.ask(request, call)

    def _call_object(self, client: Any, request: Request, version: str) -> None:
        blob = client.get_blob_client(request.key, version_id=version or None)
        upload = partial(blob.upload_blob, b"", overwrite=True)
        operations = {"HEAD": blob.get_blob_properties, "GET": blob.download_blob, "DELETE": blob.delete_blob}
        operations.get(request.method, upload)()

    def create(self) -> None:
        self._session.ask(Request("PUT"), lambda client: client.create_container())

    def _md5(self, headers: Mapping[str, str]) -> str:
        return hex_of(headers.get("content-md5"))

    def _is_archived(self, headers: Mapping[str, str]) -> bool:
        return headers.get("x-ms-access-tier") == "Archive"

    def _storage_options(self) -> dict[str, str]:
        return {"x-ms-access-tier": self.location.storage_class.capitalize()}

    def objects(self, prefix: str) -> Iterator[Info]:
        for blob in self._blobs(prefix, None):
            md5 = (blob.content_settings.content_md5 or b"").hex()
            modified = int(blob.last_modified.timestamp())
            yield Info(blob.name, blob.size, blob.etag.strip('"'), modified, md5, archived=blob.blob_tier == "Archive")

    def noncurrent(self, prefix: str) -> list[Noncurrent]:
        try:
            old = [
                blob for blob in self._blobs(prefix, ["versions"]) if blob.version_id and not blob.is_current_version
            ]
        except BucketError as error:
            if not error.store_code.startswith("FeatureNot"):  # a hierarchical namespace has no versions
                raise
            return []
        return [Noncurrent(blob.name, blob.version_id, blob.size) for blob in old]

    def _blobs(self, prefix: str, include: list[str] | None) -> Iterator[Any]:
        """Yield a listing without the directories of a hierarchical namespace, which the SDK takes for empty blobs."""

        def list_page(marker: str | None, client: Any) -> tuple[list[Any], str | None]:
            # The SDK's default is Apache Arrow, which VERSION does not have.
            pages = client.list_blobs(prefix or None, include, response_format="xml").by_page(marker)
            blobs = list(next(pages))
            listing = fromstring(CURRENT.get().reply.content)  # noqa: S314
            if listing.tag != "EnumerationResults":
                raise ValueError  # the SDK takes a login page for an empty listing
            rows = listing.iterfind("Blobs/Blob")
            kinds = (row.findtext("Properties/ResourceType") for row in rows)
            return [
                blob for blob, kind in zip(blobs, kinds, strict=True) if kind != "directory"
            ], pages.continuation_token

        marker = None
        while True:
            blobs, following = self._session.ask(Request("GET"), partial(list_page, marker))
            yield from blobs
            if not following:
                return
            if following == marker:
                raise BucketError(f"{self.named(prefix)} cannot be listed: the store keeps returning the same page")
            marker = following

    def copy(self, info: Info, key: str, replaces: Replaces) -> None:
        """Copy an object, polling until the asynchronous copy has finished."""

        def start(client: Any) -> Any:
            return client.get_blob_client(key).start_copy_from_url(client.get_blob_client(info.key).url)["copy_status"]

        headers = {"x-ms-source-if-match": f'"{info.etag}"'} | self._storing() | self._condition(replaces)
        status = self._session.ask(Request("PUT", key, headers, is_unguarded=True), start)
        while status == "pending":
            self.control.stopped.wait(COPY_POLL_SECONDS)
            status = self._head(key).get("x-ms-copy-status")
        if status != "success":
            raise BucketError(f"{self.named(info.key)} was not copied: the store aborted the copy")

    def find_upload(self, key: str, plans: Sequence[Plan]) -> tuple[str, Plan] | None:
        return plans[0].label.hex(), plans[0]

    def begin_upload(self, key: str, plan: Plan, metadata: Mapping[str, str]) -> str:
        return plan.label.hex()

    def parts(self, key: str, upload: str) -> dict[int, Part]:
        try:
            _, blocks = self._call(Request("GET", key), "get_block_list", "uncommitted")
        except ObjectMissingError, BucketDeniedError:
            return {}
        found = {}
        for block in blocks:  # the SDK leaves a binary ID in base64
            with suppress(ValueError):
                if (binary := base64.b64decode(block.id)).startswith(bytes.fromhex(upload)):
                    found[int.from_bytes(binary[LABEL_BYTES : LABEL_BYTES + NUMBER_BYTES])] = Part(block.size, block.id)
        return found

    def put_part(self, key: str, upload: str, number: int, body: Body) -> Part:
        md5 = body.md5()
        tag = base64.b64encode(bytes.fromhex(upload) + number.to_bytes(NUMBER_BYTES) + md5).decode()
        self._call(Request("PUT", key, body_headers(body, md5), body), "stage_block", _BlockId(tag), b"")
        return Part(body.size, tag)

    def complete(
        self, key: str, upload: str, parts: list[Part], replaces: Replaces, metadata: Mapping[str, str]
    ) -> str:
        md5 = summed([base64.b64decode(part.tag)[LABEL_BYTES + NUMBER_BYTES :] for part in parts])
        request = Request("PUT", key, self._new_object({**metadata, MD5: md5}) | self._condition(replaces))
        request.work_bytes = sum(part.size for part in parts)
        self._call(request, "commit_block_list", [_BlockId(part.tag) for part in parts])
        return etag_of(request.reply.headers)


class _BlockId(str):
    """A binary block ID in base64. The SDK takes only text, and sends the base64 of `str(text).encode()`."""

    def __str__(self) -> str:
        return self

    def encode(self, encoding: str = "", errors: str = "") -> bytes:
        return base64.b64decode(super().encode())


class _Adapter(HTTPAdapter):
    def __init__(self, transport: Transport) -> None:
        super().__init__()
        self._transport = transport

    def send(self, request: Any, *_: Any, **__: Any) -> Response:
        return self.build_response(request, self._transport.send(request.url, request.headers, request.body))


def _check_account_key(key: str) -> None:
    try:
        base64.b64decode(key)
    except ValueError:
        raise BucketCredentialsError("the key of the Azure account is not base64; copy the whole key again") from None


def _add_headers(exchange: Any) -> None:
    request, headers = CURRENT.get(), exchange.http_request.headers
    headers.update(request.headers)
    headers["x-ms-date"] = formatdate(time.time() + request.skew_seconds, usegmt=True)
    if "range" in headers:
        headers["x-ms-range"] = headers.pop("range")


def _identity(transport: Transport) -> Any:
    """Return azure-identity's chain, with a first token. A retry option would override its short probe of IMDS."""
    from azure.core.exceptions import ClientAuthenticationError
    from azure.identity import DefaultAzureCredential

    metadata_status = 0  # of the last response; the chain's error does not have it

    def note_status(exchange: Any) -> None:
        nonlocal metadata_status
        if "/metadata/identity/" in exchange.http_request.url:
            metadata_status = exchange.http_response.status_code

    with credential_lookup():
        chain = DefaultAzureCredential(  # it reads the configured certificate
            exclude_shared_token_cache_credential=True,
            exclude_visual_studio_code_credential=True,
            exclude_powershell_credential=True,
            disable_instance_discovery=bool(transport.env.get("AZURE_AUTHORITY_HOST")),  # for a private cloud
            connection_verify=transport.issuer_authorities or True,
            proxies={"http": ""},  # only the metadata service is asked without TLS
            process_timeout=ISSUER_SECONDS,
            raw_response_hook=note_status,
        )
        try:
            chain.get_token("https://storage.azure.com/.default")
        except ClientAuthenticationError:
            if metadata_status in (410, 429) or metadata_status >= 500:
                raise BucketUnavailableError(f"the metadata service answers {metadata_status}") from None
            if transport.env.get("AZURE_TENANT_ID"):  # the message says why the configured identity failed
                raise
            raise BucketCredentialsError(NONE) from None
    return SimpleNamespace(get_token=partial(renewed, transport.control, chain.get_token))
