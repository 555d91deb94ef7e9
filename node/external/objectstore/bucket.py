"""The interface of every object store: stat, list, read, conditional write and multipart upload."""

from __future__ import annotations

import base64
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from typing import Self
from urllib.parse import quote, unquote, urlsplit
from xml.etree.ElementTree import Element, ParseError, fromstring

from node.external.objectstore.credentials.renewal import Credentials
from node.external.objectstore.locations import KEY_BYTES_MAX, Location
from node.external.objectstore.responses import Response
from node.external.objectstore.session import (
    EXPIRY_CODES,
    PIECE_BYTES,
    Body,
    Reply,
    Request,
    Session,
    seconds_of,
    unretried,
)
from node.external.objectstore.values import (
    ANYTHING,
    BucketDeniedError,
    BucketError,
    Info,
    InMemory,
    ObjectConflictError,
    ObjectMissingError,
    Replaces,
    RequestControl,
    Source,
    UnsupportedRequestError,
)

MD5 = "sporemd5"  # a metadata key, for stores and encryption modes whose ETag is not an MD5
LABEL_BYTES = 12  # the label identifies the content of a multipart upload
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


@dataclass(frozen=True, slots=True, order=True)
class Unfinished:
    begun: str  # ISO 8601
    upload: str
    key: str


class TooManyPartsError(BucketError):
    """The store allows fewer parts than the plan has."""


class _RecodedError(BucketError):
    """A server in front of the store sends an object with another encoding than the stored one."""


class Bucket(ABC):
    """One bucket. Keys are absolute, regardless of the prefix of `location`. All methods raise BucketError."""

    META: str  # the prefix of metadata headers
    ACCEPTS_GZIP = False  # whether reads ask for gzip at first; the other form is tried if an object arrives recoded
    HAS_MULTIPART = True  # otherwise `put` takes any size
    # These are learned from the store's responses.
    takes_conditions = True  # it accepts conditional writes
    enforces_conditions = True  # it also obeys them; otherwise `put` checks the condition just before it writes
    quotes_etags = True  # Ceph 16 rejects every write whose If-Match has quotes

    def __init__(
        self, location: Location, base: str, credentials: Credentials, control: RequestControl, env: Mapping[str, str]
    ) -> None:
        self.location = location
        self.control = control
        self._base = urlsplit(base)  # the URL of the bucket
        self._credentials = credentials
        self._session = Session(self, control, env)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._session.connections.close()

    def named(self, key: str) -> str:
        return self.location.url(key).removesuffix("" if key else "/")

    def stat(self, key: str) -> Info | None:
        """Return an object's attributes, or None if it does not exist. S3 also gives None for a missing bucket."""
        try:
            headers = self._ask("HEAD", key, headers=_accepting(self.ACCEPTS_GZIP)).headers
            if not _has_size(headers):
                headers = self._ask("HEAD", key, headers=_accepting(not self.ACCEPTS_GZIP)).headers
        except ObjectMissingError:
            return None
        if _has_size(headers):
            return self._described(key, headers)
        listed = next((info for info in self._page(key, "")[0] if info.key == key), None)
        if listed is None or listed.etag != _etag(headers).removeprefix('W/"'):
            raise BucketError(f"{self.named(key)} cannot be read: the store does not report its size")
        return self._described(key, {**headers, "content-length": str(listed.size), "etag": listed.etag})

    def objects(self, prefix: str) -> Iterator[Info]:
        """Yield the objects under a prefix in the store's order, one page at a time. Any page may be empty."""
        marker = ""
        while True:
            page, following = self._page(prefix, marker)
            yield from page
            if not following:
                return
            if following == marker:
                raise BucketError(f"{self.named(prefix)} cannot be listed: the store keeps returning the same page")
            marker = following

    def read(self, info: Info, write: Callable[[memoryview], object], first: int = 0, end: int | None = None) -> None:
        """Stream a byte range to `write`, repeating no byte on retry. Raises ObjectConflictError if it changed."""
        at, last = first, (info.size if end is None else min(end, info.size)) - 1
        buffer = memoryview(bytearray(max(0, min(PIECE_BYTES, last + 1 - first))))

        gzip = self.ACCEPTS_GZIP

        def headers() -> dict[str, str]:
            return {"range": f"bytes={at}-{last}", "if-match": f'"{info.etag}"', **_accepting(gzip)}

        def receive(response: Response) -> None:
            nonlocal at
            self._check_range(info, at, last, response, request)
            allowed = 0  # bytes that the rate limit has granted; a read may return fewer
            while at <= last:
                allowed = allowed or self.control.download_pace(min(PIECE_BYTES, last + 1 - at))
                if not (count := response.read_into(buffer[:allowed])):
                    raise HTTPException("its response is truncated")
                unretried(write, buffer[:count])
                self.control.count(received_bytes=count)
                at += count
                allowed -= count
                request.headers = headers()
            if response.read(0):
                raise BucketError(f"{self.named(info.key)} cannot be read: the store sent more than the object's size")

        request = Request("GET", info.key, headers=headers(), receive=receive)
        if at > last:
            return
        try:
            self._session.ask(request)
        except _RecodedError:
            gzip = not gzip
            request.headers = headers()
            self._session.ask(request)

    def _check_range(self, info: Info, first: int, last: int, response: Response, request: Request) -> None:
        """Raise unless a response has these bytes of this object. The target of a redirect has ETags of its own."""
        headers, failed = response.headers, f"{self.named(info.key)} cannot be read: the store sent"
        etag = info.etag if request.redirected else _etag(headers) or info.etag
        if etag.removeprefix('W/"') != info.etag:
            raise ObjectConflictError(f"{self.named(info.key)} was changed by another writer")
        if response.status == 200 and "content-range" not in headers:  # rclone sends ranges with status 200
            length = headers.get("content-length", str(info.size) if "accept-encoding" in request.headers else "")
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
        body = content if isinstance(content, Body) else Body(InMemory(content), 0, len(content))
        md5 = body.md5()
        metadata = {**(metadata or {}), MD5: md5.hex()}
        headers = {**self._writing(), **self._metadata(metadata), **md5_header(md5)}
        try:
            answer = self._write(Request("PUT", key, {}, headers, body), replaces)
        except (ObjectConflictError, ObjectMissingError) as error:
            there = self.stat(key)
            if there is not None and there.metadata == metadata:  # this request succeeded, but its response was lost
                return there
            if isinstance(error, ObjectMissingError) and isinstance(replaces, Info):
                raise ObjectConflictError(f"{self.named(key)} was deleted by another writer") from None
            raise
        etag, generation = answer.headers.get("etag", "").strip('"'), answer.headers.get("x-goog-generation", "")
        return Info(key, body.size, etag, int(time.time()), md5.hex(), generation, metadata)

    def require(self, key: str, replaces: Replaces) -> None:
        """Check a write condition with a request of its own. Raises ObjectConflictError."""
        if replaces == ANYTHING:
            return
        try:
            there = self.stat(key)
        except BucketDeniedError:  # without the list permission, S3 returns 403 for a missing object
            there = None
        if (there and there.etag) != (replaces.etag if isinstance(replaces, Info) else None):
            raise ObjectConflictError(f"{self.named(key)} was changed by another writer")

    def _write(self, request: Request, replaces: Replaces) -> Reply:
        """Send a write with its condition in a form that the store accepts, or else check the condition first."""

        def send(condition: Mapping[str, str]) -> Reply:
            return self._ask(request.method, request.key, request.query, {**request.headers, **condition}, request.body)

        if not self.enforces_conditions:
            self.require(request.key, replaces)
        condition = self._condition(replaces) if self.takes_conditions else {}
        try:
            return send(condition)
        except UnsupportedRequestError as error:
            if not condition or error.status == 405:
                raise
            if request.method == "PUT":  # some stores lack conditions only for completing a multipart upload
                self.takes_conditions = self.enforces_conditions = False
            self.require(request.key, replaces)
            answer = send({})
        except ObjectConflictError:
            if self.location.scheme != "s3" or not condition.get("if-match", "").startswith('"'):
                raise
            self.require(request.key, replaces)
            try:
                answer = send({"if-match": condition["if-match"].strip('"')})
            except ObjectConflictError:
                self.require(request.key, replaces)
                why = "the store rejects the write's condition although the object is unchanged"
                raise BucketError(f"{self.named(request.key)} cannot be replaced: {why}") from None
            self.quotes_etags = False
        return answer

    def create(self) -> None:
        """Create the bucket itself."""
        raise BucketError(f"{self.named('')} does not exist; create it")

    def delete(self, key: str) -> None:
        with suppress(ObjectMissingError):
            self._ask("DELETE", key)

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
        """Return the ID of a new upload. Its last part must be sent after all others, because it replaces the label.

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

    @abstractmethod
    def drop_uploads(self, key: str) -> None:
        """Abort spore's unfinished uploads to this key, because their parts cost money."""

    # --- provider-specific details ---

    @abstractmethod
    def _page(self, prefix: str, marker: str) -> tuple[list[Info], str]:
        """Return one page of objects and the marker of the next page, which is "" after the last."""

    @abstractmethod
    def _sign(self, request: Request, path: str, headers: dict[str, str], now: float) -> str:
        """Add authentication to the headers, and return the query string to send."""

    @abstractmethod
    def _md5(self, headers: Mapping[str, str]) -> str: ...

    def _condition(self, replaces: Replaces) -> dict[str, str]:
        if isinstance(replaces, Info):
            return {"if-match": f'"{replaces.etag}"' if self.quotes_etags else replaces.etag}
        return {} if replaces == ANYTHING else {"if-none-match": "*"}

    def _writing(self) -> dict[str, str]:
        return {"content-type": "application/octet-stream", **self._storing()}

    @abstractmethod
    def _storing(self) -> dict[str, str]:
        """Return the headers for the storage class and the encryption of a new object."""

    def signed(self, request: Request, now: float) -> tuple[str, str, dict[str, str]]:
        base = self._base
        path = f"{base.path}/{quote(request.key)}" if request.key else base.path or "/"
        headers = {"host": base.netloc, "user-agent": "spore", **request.headers}
        if request.method in ("PUT", "POST"):
            headers["content-length"] = str(request.body.size if request.body else 0)
        query = self._sign(request, path, headers, now)
        return f"{base.scheme}://{base.netloc}", f"{path}?{query}" if query else path, headers

    def recover(self, answer: Reply) -> bool:
        """Renew the credentials after any rejection that may mean expiry, since a HEAD response has no error code."""
        ambiguous = answer.status in (401, 403) or (answer.status, answer.code) == (400, "")
        return (ambiguous or answer.code in EXPIRY_CODES) and self._credentials.renew()

    def _ask(
        self,
        method: str,
        key: str,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: Body | None = None,
    ) -> Reply:
        if not key.isascii() or len(key) > KEY_BYTES_MAX:
            check_key(key)
        return self._session.ask(Request(method, key, query or {}, headers or {}, body))

    def _metadata(self, metadata: Mapping[str, str]) -> dict[str, str]:
        assert all(map(_NAME.fullmatch, metadata)), "names of metadata are lower-case letters and digits"
        return {self.META + name: quote(value, safe="/:,=@") for name, value in metadata.items()}

    def _described(self, key: str, headers: Mapping[str, str]) -> Info:
        ours = (name for name in headers if name.startswith(self.META))
        metadata = {name.removeprefix(self.META): unquote(headers[name]) for name in ours}
        return Info(
            key,
            self._count(headers.get("x-goog-stored-content-length") or headers.get("content-length")),
            _etag(headers),
            seconds_of(headers.get("last-modified", "")),
            self._md5(headers) or metadata.get(MD5, ""),
            headers.get("x-goog-generation", ""),
            metadata,
        )

    def _document(self, answer: Reply, root: str) -> Element:
        """Parse an XML response and strip the namespaces from its tags."""
        try:
            if b"<!DOCTYPE" in answer.content:  # no store defines entities, and their expansion is unbounded
                raise ParseError
            document = fromstring(answer.content.lstrip())  # noqa: S314
            for element in document.iter():
                element.tag = element.tag.rpartition("}")[2]
            if document.tag.startswith(root):
                return document
        except (ParseError, LookupError, ValueError):
            pass
        raise self._malformed()

    def _count(self, text: str | None) -> int:
        if not re.fullmatch(r"[0-9]{1,18}", text or ""):
            raise self._malformed()
        return int(text or "")

    def _malformed(self) -> BucketError:
        return BucketError(f"{self.named('')}: {self._base.netloc} does not respond like an object store")


def _accepting(gzip: bool) -> dict[str, str]:
    """Without gzip, GCS and Cloudflare decompress an object that is stored so. With it, a CDN may compress others."""
    return {"accept-encoding": "gzip"} if gzip else {}


def _has_size(headers: Mapping[str, str]) -> bool:
    """Whether a response to HEAD describes the stored bytes. A weak ETag marks a recoded object (RFC 9110, 8.8.1)."""
    return "x-goog-stored-content-length" in headers or (
        "content-length" in headers and not _etag(headers).startswith("W/")
    )


def _etag(headers: Mapping[str, str]) -> str:
    return headers.get("etag", "").strip('"')


def check_key(key: str) -> None:
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise BucketError(f"{key!a} cannot be the name of an object: it is not UTF-8") from None
    if size > KEY_BYTES_MAX:
        raise BucketError(f"{key[:60]!r}… cannot be the name of an object: it has more than {KEY_BYTES_MAX} bytes")


def md5_header(md5: bytes) -> dict[str, str]:
    return {"content-md5": base64.b64encode(md5).decode()}


def document_of(text: str) -> Body:
    return Body(InMemory(text.encode()), 0, len(text.encode()), paced=False)


def hex_of(encoded: str | None) -> str:
    """Convert a base64 MD5 to hex. Return "" for any other input."""
    return base64.b64decode(encoded or "").hex() if re.fullmatch(r"[A-Za-z0-9+/]{22}==", encoded or "") else ""
