"""Calls a vendor's SDK, and turns its failures into spore's errors.

The SDKs make one attempt per call. Their own retries end after a count instead of a time, cannot be interrupted, and do
not continue a download. Every call can be repeated, because each write has a condition or a part number.

A failure is a fault of the credentials only if the store rejects them, or if it occurs within `credential_lookup`. Any
other failure without a response is the SDK's own. It is not repeated, because the same call would fail again.
"""

import hashlib
import logging
import random
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from enum import Enum, auto
from functools import partial
from typing import Any, Protocol

from node.base.host.daemon_calls import start_call
from node.base.render.text import printable
from node.objectstore.locations import KEY_BYTES_MAX
from node.objectstore.timeouts import ATTEMPTS_MIN
from node.objectstore.values import (
    BucketCredentialsError,
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    BucketUnusableError,
    InMemory,
    ObjectArchivedError,
    ObjectConflictError,
    ObjectMissingError,
    RequestControl,
    Source,
    UnsupportedRequestError,
)
from protocol.backoff import backoff
from protocol.errors import NO_REASON, Code, Reason

PIECE_BYTES = 1 << 20  # read, hashed and sent at once, so that it stays in the CPU cache
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.05, 10.0
DAMAGES_MAX = 3  # this many checksum errors are not transient
ISSUER_SECONDS = 20  # per request to a token server
LOOKUP_SECONDS = 90.0  # for credentials: the SDKs wait forever for a program, and Azure's retries for up to 75 s
RELOAD_SECONDS = 30.0  # a denial reloads credentials of this age, since the user may have replaced them

PERMANENT_STATUSES = {501, 505, 506, 507, 508, 510, 511}  # a missing feature, a wrong setup or a full store
TRANSIENT_STATUSES = {307, 408, 429, *range(500, 600)} - PERMANENT_STATUSES  # gateways have their own, such as 524
THROTTLING_STATUSES = {429, 503}  # GCS and R2 use the first, and S3 and Azure the second
DAMAGE_CODES = {"BadDigest", "Md5Mismatch", "IncompleteBody", "InvalidDigest", "XAmzContentChecksumMismatch"}
# A completion or a copy sends the status 200 before its work, so only the code shows that its failure is transient.
TRANSIENT_CODES = re.compile(
    "SlowDown.*|Internal(Server)?Error|ServiceUnavailable|(Server)?Busy|TooManyRequests|(Request|Gateway)Timeout"
    "|OperationTimedOut|BadGateway|ConditionalRequestConflict|OperationAborted"
)
# Garage has no code for a bad key, only a message.
BAD_KEY = re.compile(
    "ExpiredToken|TokenRefreshRequired|InvalidToken|InvalidAccessKeyId|SignatureDoesNotMatch|InvalidSecurity"
    "|AuthenticationFailed|AccessDenied: Forbidden: (No such key|Invalid signature)"
)

for _library in ("azure", "botocore", "google", "msal", "urllib3"):  # spore reports their failures itself
    logging.getLogger(_library).setLevel(logging.CRITICAL)


class Checksum(Enum):
    """How the store verifies a body."""

    MD5 = auto()  # in a header
    CRC = auto()  # after the content; see `checksums`
    WRONG_CRC = auto()  # to test whether the store verifies it


@dataclass(slots=True)
class Body:
    source: Source
    first: int
    size: int
    paced: bool = True  # object content is rate limited and counted; labels are not
    checksum: Checksum = Checksum.MD5

    @classmethod
    def of(cls, content: bytes | Body, paced: bool = True) -> Body:
        return content if isinstance(content, Body) else cls(InMemory(content), 0, len(content), paced)

    def pieces(self) -> Iterator[memoryview]:
        """Yield the body in pieces. Each is valid until the next is requested."""
        buffer = memoryview(bytearray(min(PIECE_BYTES, self.size)))
        for at in range(0, self.size, PIECE_BYTES):
            piece = buffer[: self.size - at]
            if self.source.read_into(piece, self.first + at) < len(piece):
                self.source.check()
                raise BucketError("the upload failed because its source was truncated")
            yield piece

    def md5(self) -> bytes:
        """Hash the body and check that the source is unchanged. The store rejects any other bytes that are sent."""
        hasher = hashlib.md5(usedforsecurity=False)
        for piece in self.pieces():
            hasher.update(piece)
        self.source.check()
        return hasher.digest()


@dataclass(frozen=True, slots=True)
class Reply:
    status: int = 0  # 0 if there is none
    headers: Mapping[str, str] = field(default_factory=dict)  # lower-case names
    content: bytes = b""

    def element(self, name: str) -> str:
        """Return the first line of a field of an error, which has the same form on every store."""
        found = re.search(rf"(?s)<Error\b.*?<{name}>([^<\n]{{1,300}})", self.content.decode(errors="replace"))
        return found[1].strip().rstrip(".") if found else ""


@dataclass(slots=True)
class Request:
    """What spore adds to one call of an SDK, and the store's last response to it."""

    method: str
    key: str = ""  # "" addresses the bucket itself
    headers: Mapping[str, str] = field(default_factory=dict)  # they are added before the SDK signs
    body: Body | None = None  # the transport sends it, so that no SDK buffers or hashes it
    receive: Callable[[Any], None] | None = None  # reads urllib3's response, if it is a success
    accepts_gzip: bool = False  # proxies modify that header, so it is not signed
    work_bytes: int = 0  # the store joins or copies them before it answers
    is_unguarded: bool = False  # it replaces or deletes an object without a condition that the store enforces
    is_probe: bool = False  # it tests a feature, so a rejection or a silence is an answer, and is not repeated
    silences: int = 0  # the attempts that have timed out
    reply: Reply = Reply()
    redirected: bool = False  # the response comes from the target of a redirect
    proxy: str = ""  # the host that forwarded the last attempt over plain HTTP
    skew_seconds: float = 0.0  # the store's clock minus the local one, if a rejection has shown a difference


CURRENT: ContextVar[Request] = ContextVar("request")  # for the transport, and for the hooks in the SDKs


class _CallerError(Exception):
    """Carries an error of the caller's code past the handlers for network errors."""


class _SkewError(Exception):
    """Carries the rejection of a request that was signed with another time than the store's."""


class _CredentialLookupError(Exception):
    """Carries an error that an SDK raised while it loaded or renewed credentials."""


class SilentSourceError(_CredentialLookupError):
    """A lookup of credentials has not ended within LOOKUP_SECONDS."""

    def __init__(self) -> None:
        super().__init__(TimeoutError("their source does not answer"))


class Provider(Protocol):
    """The part of a `Bucket` that its session needs."""

    def named(self, key: str) -> str: ...

    def connect(self) -> Any: ...

    def is_outage(self, error: BaseException) -> bool: ...


class Session:
    def __init__(self, bucket: Provider, control: RequestControl) -> None:
        self._bucket = bucket
        self._control = control
        self._lock = threading.Lock()
        self._client: Future[Any] | None = None  # None makes the next call load the credentials again
        self._connected_at = 0.0
        self._skew_seconds = 0.0

    def ask(self, request: Request, call: Callable[[Any], Any]) -> Any:
        """Return the result of `call(client)`. Raises BucketError, and the errors of the body and of `receive`."""
        _check_key(request.key)
        control = self._control
        failing_since, failures, damages = 0.0, 0, 0
        is_reloaded = is_clock_corrected = False
        while True:
            control.check()
            headers, silences = request.headers, request.silences
            request.reply = Reply()
            client = None
            try:
                client = self._connected()
                result = self._attempt(request, call, client)
                control.trouble = NO_REASON
                return result
            except _SkewError as skew:
                if is_clock_corrected:
                    raise skew.args[0] from None
                is_clock_corrected = True
            except BucketCredentialsError:
                if is_reloaded or client is None:
                    raise
                is_reloaded = True
            except BucketUnavailableError as error:
                control.check()
                if request.is_probe:
                    raise
                if request.reply.status in THROTTLING_STATUSES:
                    control.pool.throttled()
                if not failures or request.headers is not headers:  # progress of a download resets the backoff
                    failing_since, failures = time.monotonic(), 0
                failures += 1
                left_seconds = failing_since + control.patience_seconds - time.monotonic()
                if silences < request.silences < ATTEMPTS_MIN:  # the store may only be slow
                    left_seconds = PAUSE_SECONDS_MIN
                self._pause(request, error, failures, left_seconds)
            except BucketError as error:
                damages += 1
                if error.store_code not in DAMAGE_CODES or damages == DAMAGES_MAX or request.is_probe:
                    raise
            control.count(retries=1)

    def _pause(self, request: Request, error: BucketError, failures: int, left_seconds: float) -> None:
        """Wait before the next attempt, or raise the error if no time is left."""
        why = printable(f"{self._bucket.named('')} is not available: {error}{_proxy_hint(request)}")
        self._control.trouble = Reason(Code.BUCKET_UNAVAILABLE, why)
        if left_seconds <= 0:
            failure = BucketUnavailableError(f"{why} (tried {failures} times)")
            failure.store_code = error.store_code
            raise failure from None
        asked = request.reply.headers.get("retry-after", "")
        pause_seconds = backoff(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX, failures) * random.uniform(0.5, 1)
        self._control.stopped.wait(min(left_seconds, max(int(asked) if asked.isdecimal() else 0, pause_seconds)))

    def _attempt(self, request: Request, call: Callable[[Any], Any], client: Future[Any]) -> Any:
        request.skew_seconds = used_skew_seconds = self._skew_seconds
        current = CURRENT.set(request)
        try:
            return call(client.result())
        except _CallerError as fault:
            raise fault.args[0] from None
        except Exception as error:  # the SDKs also raise built-in errors for malformed files and responses
            failure = self._failure(error, request)
        finally:
            CURRENT.reset(current)
        if request.skew_seconds != used_skew_seconds:
            self._skew_seconds = request.skew_seconds
            raise _SkewError(failure)
        is_stale = failure.status == 403 and time.monotonic() - self._connected_at > RELOAD_SECONDS
        if is_stale or isinstance(failure, BucketCredentialsError):
            self._discard(client)
        raise failure

    def _connected(self) -> Future[Any]:
        """Wait for a client. All threads share one lookup of credentials, and can abandon it."""
        with self._lock:
            if self._client is None:
                self._client, self._connected_at = start_call("credentials", self._bucket.connect), time.monotonic()
            client, began = self._client, self._connected_at
        _await_lookup(self._control, client, began)
        error = client.exception() if client.done() else SilentSourceError()
        if error is None:
            return client
        self._discard(client)
        if isinstance(error, BucketError):
            raise error
        if isinstance(error, _CredentialLookupError):
            raise self._lookup_failure(error.args[0])
        raise BucketUnusableError(f"{self._bucket.named('')} cannot be used: {_sdk_failure(error)}")

    def _discard(self, client: Future[Any]) -> None:
        with self._lock:
            if self._client is client:
                self._client = None

    def _failure(self, error: BaseException, request: Request) -> BucketError:
        if isinstance(error, BucketError):
            return error
        if isinstance(error, _CredentialLookupError):
            return self._lookup_failure(error.args[0])
        if request.reply.status:
            return self._rejection(request)
        kind = BucketError if request.key else BucketUnusableError  # the SDK may accept other keys
        return kind(f"{self._bucket.named(request.key)} cannot be {_verb(request)}: {_sdk_failure(error)}")

    def _lookup_failure(self, error: BaseException) -> BucketError:
        why = _one_line(error) or type(error).__name__
        kind = BucketUnavailableError if self._bucket.is_outage(error) else BucketCredentialsError
        return kind(f"the credentials for {self._bucket.named('')} cannot be obtained: {why}")

    def _rejection(self, request: Request) -> BucketError:
        reply, bucket, name = request.reply, self._bucket.named(""), self._bucket.named(request.key)
        code = reply.headers.get("x-ms-error-code") or reply.element("Code")
        answer = f"{reply.status} {code}".strip() + f": {reply.element('Message')}".rstrip(": ")
        kind, text = BucketError, f"{name} cannot be {_verb(request)}: {answer}{_proxy_hint(request)}"
        if reply.status in TRANSIENT_STATUSES or TRANSIENT_CODES.fullmatch(code):
            kind, text = BucketUnavailableError, answer
        elif reply.status == 401 or BAD_KEY.match(answer.partition(" ")[2]):
            kind, text = BucketCredentialsError, f"the credentials for {bucket} are wrong or have expired: {answer}"
        elif code in ("NoSuchBucket", "ContainerNotFound", "PermanentRedirect"):
            kind, text = BucketUnusableError, f"{bucket} cannot be used: {answer}"
        elif code in ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"):
            kind, text = ObjectArchivedError, f"{name} is archived; restore it with the provider's tools ({code})"
        elif reply.status == 404:
            kind, text = ObjectMissingError, f"{name} does not exist: {answer}"
        elif reply.status == 412 or code in ("BlobAlreadyExists", "PreconditionFailed"):
            kind, text = ObjectConflictError, f"{name} was changed by another writer"
        elif reply.status in (405, 501) or code == "NotImplemented":
            kind = UnsupportedRequestError
        elif reply.status == 403:
            kind = BucketDeniedError
        elif reply.status < 300 and not code:
            text = f"{bucket}: its endpoint does not respond like an object store"
        error = kind(printable(text))
        error.status, error.store_code = reply.status, code
        return error


@contextmanager
def credential_lookup() -> Iterator[None]:
    """Attribute the block's errors to the credentials. The SDKs raise built-in errors for malformed files."""
    try:
        yield
    except BucketError, ImportError, MemoryError:
        raise
    except Exception as error:
        raise _CredentialLookupError(error) from None


def renewed(control: RequestControl, renew: Callable[..., Any], *arguments: object, **options: object) -> Any:
    """Call an SDK's renewal of credentials. It is part of a request, so an abort or a timeout must end the wait."""
    control.check()
    lookup = start_call("credentials", partial(renew, *arguments, **options))
    _await_lookup(control, lookup, time.monotonic())
    if not lookup.done():
        raise SilentSourceError
    with credential_lookup():
        return lookup.result()


def _await_lookup(control: RequestControl, lookup: Future[Any], began: float) -> None:
    while not wait([lookup], PAUSE_SECONDS_MIN).done and time.monotonic() < began + LOOKUP_SECONDS:
        control.check()


def unretried(work: Callable[..., Any], *arguments: object) -> Any:
    """Run the caller's code during a request. Its error, such as a full disk, reaches the caller unchanged."""
    try:
        return work(*arguments)
    except Exception as error:
        raise _CallerError(error) from None


def seconds_of(date: str) -> int:
    """Convert an HTTP date to Unix time. Return 0 if it is invalid."""
    try:
        return int(parsedate_to_datetime(date).timestamp())
    except ValueError, OverflowError:
        return 0


def _check_key(key: str) -> None:
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise BucketError(f"{key!a} cannot be the name of an object: it is not UTF-8") from None
    if size > KEY_BYTES_MAX:
        raise BucketError(f"{key[:60]!r}… cannot be the name of an object: it has more than {KEY_BYTES_MAX} bytes")


def _verb(request: Request) -> str:
    verbs = {"GET": "read" if request.key else "listed", "HEAD": "read", "DELETE": "deleted"}
    return verbs.get(request.method, "written")


def _one_line(error: BaseException) -> str:
    return printable(" ".join(str(error).split())[:300])


def _sdk_failure(error: BaseException) -> str:
    """Describe an error that an SDK raised before it sent a request."""
    cause = f"{type(error).__name__}: {_one_line(error)}".removesuffix(": ")
    advice = "check the bucket's name and options, and reinstall spore if they are right"
    return f"the provider's SDK failed before it sent a request ({cause}); {advice}"


def _proxy_hint(request: Request) -> str:
    """Name the proxy if it may have caused a failure. HTTP_PROXY is often set for other programs."""
    hint = f" (through the proxy {request.proxy}; list the store in NO_PROXY to connect directly)"
    return hint if request.proxy and not request.reply.element("Code") else ""
