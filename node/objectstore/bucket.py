"""The interface of every object store: stat, list, read, conditional write and multipart upload."""

import base64
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import quote, unquote

from node.base.host.unix_time import unix_seconds
from node.objectstore.locations import Location
from node.objectstore.session import PIECE_BYTES, Body, Request, Session, seconds_of, unretried
from node.objectstore.values import (
    ANYTHING,
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    Info,
    Noncurrent,
    ObjectConflictError,
    ObjectMissingError,
    Replaces,
    RequestControl,
    Source,
)
from protocol.retention.unfinished_uploads import UploadState

if TYPE_CHECKING:
    from node.objectstore.transport import Transport

MD5 = "sporemd5"  # a metadata key, for stores and encryption modes whose ETag is not an MD5
LABEL_BYTES = 12  # the label identifies the content of a multipart upload
COMMON_PARTS_MAX = 1_000  # every store allows as many: https://www.scaleway.com/en/docs/s3-multipart-upload
CONTENT_TYPE = {"content-type": "application/octet-stream"}
SMALL_BYTES_MAX = 256 << 20  # the largest object that `get` reads into memory
_NAME = re.compile(r"[a-z][a-z0-9]*")  # metadata keys: Azure rejects dashes, and proxies drop headers with underscores


@dataclass(frozen=True, slots=True)
class Part:
    size: int
    tag: str  # the store's ID for the part


@dataclass(frozen=True, slots=True)
class Plan:
    """How an object is cut into parts."""

    label: bytes  # a hash of everything that determines the object
    ranges: Sequence[tuple[int, int]]  # the offset and size of each part
    source: Source | None = None  # None for a server-side copy
    is_named_by_content: bool = False  # every upload to the key has this content, so the parts' sizes identify it


@dataclass(frozen=True, slots=True, order=True)
class Unfinished:
    begun: str  # ISO 8601
    upload: str
    key: str

    @property
    def begun_seconds(self) -> float:
        return seconds_in(self.begun)


@dataclass(frozen=True, slots=True)
class Interrupted:
    """A multipart upload that this process has stopped sending."""

    key: str
    version: str
    at: float  # monotonic time


class TooManyPartsError(BucketError):
    """The store allows fewer parts than the plan has."""


class _RecodedError(BucketError):
    """A server in front of the store sends an object with another encoding than the stored one."""


class Bucket(ABC):
    """One bucket. Keys are absolute, regardless of the prefix of `location`. All methods raise BucketError."""

    META: str  # the prefix of metadata headers
    ACCEPTS_GZIP = False  # whether reads ask for gzip at first; the other form is tried if an object arrives recoded
    HAS_MULTIPART = True  # otherwise `put` takes any size
    has_versions = False  # a response has named a version of an object
    enforces_conditions = True  # whether the store obeys them; otherwise `put` checks one just before it writes

    def __init__(self, location: Location, transport: Transport, anonymous: bool) -> None:
        self.location = location
        self.control: RequestControl = transport.control
        self._transport = transport
        self._anonymous = anonymous
        self._session = Session(self, self.control)
        self.interrupted: dict[str, Interrupted] = {}  # by upload ID; a resumed upload is removed

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._transport.close()

    def named(self, key: str) -> str:
        return self.location.url(key).removesuffix("" if key else "/")

    def stat(self, key: str) -> Info | None:
        """Return an object's attributes, or None if it does not exist. S3 also gives None for a missing bucket."""
        try:
            headers = self._head(key, self.ACCEPTS_GZIP)
            if not _has_size(headers):
                headers = self._head(key, not self.ACCEPTS_GZIP)
        except ObjectMissingError:
            return None
        if _has_size(headers):
            return self._described(key, headers)
        listed = next((info for info in self.objects(key) if info.key == key), None)
        if listed is None or listed.etag != etag_of(headers).removeprefix('W/"'):
            raise BucketError(f"{self.named(key)} cannot be read: the store does not report its size")
        return self._described(key, {**headers, "content-length": str(listed.size), "etag": listed.etag})

    def stat_unless_denied(self, key: str) -> Info | None:
        """Without the list permission, S3 returns 403 for a missing object (see HeadObject)."""
        with suppress(BucketDeniedError):
            return self.stat(key)
        return None

    def current(self, listed: Info) -> Info:
        """Return all attributes of a listed object. Raises ObjectConflictError if it has changed."""
        there = self.stat(listed.key)
        if there is None or there.etag != listed.etag:
            raise self._changed(listed.key)
        return there

    def _head(self, key: str, accepts_gzip: bool = False) -> Mapping[str, str]:
        """Return an object's headers. A rejected HEAD has no body, so a GET asks for the reason and the region."""
        head = Request("HEAD", key, accepts_gzip=accepts_gzip)
        try:
            return self._ask(head)
        except BucketError as error:
            if error.store_code or error.status not in (301, 400, 403):
                raise
        try:
            self._ask(Request("GET", key, {"range": "bytes=0-0"}, receive=lambda _: None))
        except BucketError as refusal:
            if refusal.status != 416 and refusal.store_code != "InvalidObjectState":  # an empty or archived object
                raise
        return self._ask(head)

    @abstractmethod
    def objects(self, prefix: str) -> Iterator[Info]:
        """Yield the objects under a prefix in the store's order, with one page at a time in memory."""

    def noncurrent(self, prefix: str) -> list[Noncurrent]:
        """Return the old versions under a prefix, and then the delete markers.

        Delete them in this order, and stop at a failure: the removal of a marker revives the version below it.
        """
        return []

    def delete_noncurrent(self, old: Noncurrent) -> None:
        with suppress(ObjectMissingError):
            self._ask(Request("DELETE", old.key), old.version)

    def read(self, info: Info, write: Callable[[memoryview], object], first: int = 0, end: int | None = None) -> None:
        """Stream a byte range to `write`, repeating no byte on retry. Raises ObjectConflictError if it changed."""
        at, last = first, (info.size if end is None else min(end, info.size)) - 1

        def headers() -> dict[str, str]:
            return {"range": f"bytes={at}-{last}", "if-match": f'"{info.etag}"'}

        def receive(response: Any) -> None:
            nonlocal at
            self._check_range(info, at, last, request)
            allowed = 0
            while at <= last:
                allowed = allowed or self.control.download_pace(min(PIECE_BYTES, last + 1 - at))
                if not (piece := response.read1(allowed)):
                    raise BucketUnavailableError("its response is truncated")
                allowed -= len(piece)
                unretried(write, memoryview(piece))
                self.control.count(received_bytes=len(piece))
                at += len(piece)
                request.headers = headers()
            if response.read(1):
                raise BucketError(f"{self.named(info.key)} cannot be read: the store sent more than the object's size")

        if at > last:
            return
        request = Request("GET", info.key, headers(), receive=receive, accepts_gzip=self.ACCEPTS_GZIP)
        try:
            self._ask(request)
        except _RecodedError:
            request.accepts_gzip = not request.accepts_gzip
            self._ask(request)

    def _check_range(self, info: Info, first: int, last: int, request: Request) -> None:
        """Raise unless a response has these bytes of this object. The target of a redirect has ETags of its own."""
        headers, failed = request.reply.headers, f"{self.named(info.key)} cannot be read: the store sent"
        etag = info.etag if request.redirected else etag_of(headers) or info.etag
        if etag.removeprefix('W/"') != info.etag:
            raise self._changed(info.key)
        if request.reply.status == 200 and "content-range" not in headers:  # rclone sends ranges with status 200
            length = headers.get("content-length", str(info.size) if request.accepts_gzip else "")
            if length != str(info.size) or etag != info.etag:
                raise _RecodedError(f"{failed} it with another size or encoding than it has")
            fits = (first, last + 1) == (0, info.size)
        else:
            fits = headers.get("content-range") in [f"bytes {first}-{last}/{size}" for size in (info.size, "*")]
        if not fits:
            raise BucketError(f"{failed} a different range")

    def get(self, key: str) -> tuple[Info, bytes] | None:
        """Read a small object completely, or return None if it does not exist."""
        while (info := self.stat(key)) is not None:
            if info.size > SMALL_BYTES_MAX:
                raise BucketError(f"{self.named(key)} has {info.size} bytes, too many to read into memory")
            content = bytearray()
            with suppress(ObjectConflictError, ObjectMissingError):
                self.read(info, content.extend)
                return info, bytes(content)
            if self.stat(key) == info:
                raise BucketError(f"{self.named(key)} cannot be read: the store's data does not match its metadata")
        return None

    def put(
        self, key: str, content: bytes | Body, replaces: Replaces = None, metadata: Mapping[str, str] | None = None
    ) -> Info:
        """Write an object in one request. Raises ObjectConflictError unless the existing object is `replaces`."""
        body = Body.of(content)
        md5 = body.md5()
        metadata = {**(metadata or {}), MD5: md5.hex()}
        request = Request("PUT", key, self._new_object(metadata) | CONTENT_TYPE | body_headers(body, md5), body)
        is_blind = replaces == ANYTHING and metadata.keys() == {MD5}  # a labeled version has a key of its own
        request.is_unguarded = is_blind or (isinstance(replaces, Info) and not self.enforces_conditions)
        try:
            answer = self._write(request, replaces, self._ask)
        except (ObjectConflictError, ObjectMissingError) as error:
            there = self.stat(key)
            # An earlier attempt may have succeeded without a response. Some stores keep no metadata.
            if there is not None and (there.metadata or {MD5: there.md5}) == metadata:
                return there
            if isinstance(error, ObjectMissingError) and isinstance(replaces, Info):
                raise ObjectConflictError(f"{self.named(key)} was deleted by another writer") from None
            raise
        generation = answer.get("x-goog-generation", "")
        return Info(key, body.size, etag_of(answer), unix_seconds(), md5.hex(), generation, metadata)

    def require(self, key: str, replaces: Replaces) -> None:
        """Check a write condition with a request of its own. Raises ObjectConflictError."""
        if replaces != ANYTHING:
            self.check_condition(key, self.stat_unless_denied(key), replaces)

    def check_condition(self, key: str, there: Info | None, replaces: Replaces) -> None:
        """Raise ObjectConflictError unless a write may overwrite `there`, the present object at `key`."""
        if replaces != ANYTHING and (there and there.etag) != (replaces and replaces.etag):
            raise self._changed(key)

    def _changed(self, key: str) -> ObjectConflictError:
        return ObjectConflictError(f"{self.named(key)} was changed by another writer")

    def _write(self, request: Request, replaces: Replaces, send: Callable[[Request], Any]) -> Any:
        """Send a write with its condition."""
        if not self.enforces_conditions:
            self.require(request.key, replaces)
        return send(replace(request, headers={**request.headers, **self._condition(replaces)}))

    @abstractmethod
    def create(self) -> None:
        """Create the bucket itself."""

    def delete(self, key: str) -> None:
        with suppress(ObjectMissingError):
            self._ask(Request("DELETE", key))

    @abstractmethod
    def copy(self, info: Info, key: str, replaces: Replaces) -> None:
        """Copy an object of any size and its metadata on the server. Callers use `copies.copy`.

        `info` is from `stat`. Raises ObjectConflictError or ObjectMissingError if the source has changed.
        """

    # --- multipart uploads ---

    @abstractmethod
    def find_upload(self, key: str, plans: Sequence[Plan]) -> tuple[str, Plan] | None:
        """Return the ID and the plan of an unfinished upload that follows a plan. All nodes pick the same one."""

    @abstractmethod
    def begin_upload(self, key: str, plan: Plan, metadata: Mapping[str, str]) -> str:
        """Return the ID of a new upload. Its last part replaces the label, so it is sent last if the label is needed.

        Raises TooManyPartsError if the store does not allow as many parts.
        """

    @abstractmethod
    def parts(self, key: str, upload: str) -> dict[int, Part]:
        """Return the uploaded parts by number, from 1. Raises ObjectMissingError if the upload has ended."""

    @abstractmethod
    def put_part(self, key: str, upload: str, number: int, body: Body) -> Part:
        """Upload one part, which the store verifies."""

    @abstractmethod
    def complete(
        self, key: str, upload: str, parts: list[Part], replaces: Replaces, metadata: Mapping[str, str]
    ) -> str:
        """Commit the parts, which makes the object visible atomically. Return its ETag. Raises UploadDiscardedError."""

    def unfinished(self, prefix: str) -> list[Unfinished] | None:
        """Return unfinished uploads under a prefix, oldest first, or None if they cannot be listed."""
        return []

    def upload_state(self, upload: Unfinished) -> UploadState | None:
        """Return whose an unfinished upload is and how long it was idle, or None if its parts cannot be listed."""
        return None

    def abort_upload(self, key: str, upload: str) -> None:  # noqa: B027
        """Abort an unfinished upload, if the store and the credentials allow that."""

    def drop_uploads(self, key: str) -> None:  # noqa: B027
        """Abort spore's unfinished uploads to this key, if the store keeps them after a commit."""

    # --- provider-specific details ---

    @abstractmethod
    def connect(self) -> Any:
        """Return a new client of the SDK, which has obtained its credentials."""

    @abstractmethod
    def is_outage(self, error: BaseException) -> bool:
        """Return whether the SDK's error says that the issuer of credentials is unreachable or busy."""

    @abstractmethod
    def _call_object(self, client: Any, request: Request, version: str) -> None:
        """Call the SDK's plain HEAD, GET, PUT or DELETE of an object."""

    @abstractmethod
    def _md5(self, headers: Mapping[str, str]) -> str: ...

    @abstractmethod
    def _storage_options(self) -> dict[str, str]:
        """Return the headers for the storage class and the encryption of a new object. Unset ones are empty."""

    def _storing(self) -> dict[str, str]:
        return {name: value for name, value in self._storage_options().items() if value}

    def _condition(self, replaces: Replaces) -> dict[str, str]:
        if isinstance(replaces, Info):
            return {"if-match": f'"{replaces.etag}"'}
        return {} if replaces == ANYTHING else {"if-none-match": "*"}

    def _ask(self, request: Request, version: str = "") -> Mapping[str, str]:
        """Send a plain request for an object, and return the headers of the response."""
        self._session.ask(request, lambda client: self._call_object(client, request, version))
        self.has_versions |= request.reply.headers.get("x-amz-version-id", "null") != "null"
        return request.reply.headers

    def _new_object(self, metadata: Mapping[str, str]) -> dict[str, str]:
        assert all(map(_NAME.fullmatch, metadata)), "names of metadata are lower-case letters and digits"
        headers = {self.META + name: quote(value, safe="/:,=@") for name, value in metadata.items()}
        return headers | self._storing()

    def _described(self, key: str, headers: Mapping[str, str]) -> Info:
        ours = (name for name in headers if name.startswith(self.META))
        metadata = {name.removeprefix(self.META): unquote(headers[name]) for name in ours}
        return Info(
            key,
            int(headers.get("x-goog-stored-content-length") or headers["content-length"]),
            etag_of(headers),
            seconds_of(headers.get("last-modified", "")),
            self._md5(headers) or metadata.get(MD5, ""),
            headers.get("x-goog-generation", ""),
            metadata,
            self._is_archived(headers),
        )

    def _is_archived(self, headers: Mapping[str, str]) -> bool:
        return False


def _has_size(headers: Mapping[str, str]) -> bool:
    """Whether a response to HEAD describes the stored bytes. A weak ETag marks a recoded object (RFC 9110, 8.8.1)."""
    return "x-goog-stored-content-length" in headers or (
        headers.get("content-length", "").isdecimal() and not etag_of(headers).startswith("W/")
    )


def seconds_in(date: str) -> float:
    """Convert an ISO 8601 date to Unix time. An invalid one is later than all others."""
    try:
        return datetime.fromisoformat(date).timestamp()
    except ValueError:
        return math.inf


def etag_of(headers: Mapping[str, str]) -> str:
    return headers.get("etag", "").strip('"')


def body_headers(body: Body, md5: bytes) -> dict[str, str]:
    return {"content-length": str(body.size), "content-md5": base64.b64encode(md5).decode()}


def hex_of(encoded: str | None) -> str:
    """Convert a base64 MD5 to hex. Return "" for any other input."""
    return base64.b64decode(encoded or "").hex() if re.fullmatch(r"[A-Za-z0-9+/]{22}==", encoded or "") else ""
