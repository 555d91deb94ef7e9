"""Parses a TLS ClientHello (RFC 8446 section 4.1.2, RFC 7301) just far enough to route the connection.

The result is untrusted: the handler that receives the connection performs its own handshake over the same bytes.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from protocol.errors import Code, SporeError

HELLO_BYTES_MAX = 16 << 10  # a hello with post-quantum key shares has 2 kB

_RECORD_HANDSHAKE = 22
_MESSAGE_CLIENT_HELLO = 1
_RECORD_HEADER_BYTES = 5
_MESSAGE_HEADER_BYTES = 4
_RECORD_BYTES_MAX = 1 << 14  # RFC 8446 section 5.1: a plaintext record
_FIXED_BYTES = 34  # legacy version and random
_EXTENSION_ALPN = b"\x00\x10"


class HelloRejectedError(SporeError, ValueError):
    """The bytes are not a TLS ClientHello, or it cannot be served. `reason` is a stable word for the log."""

    code = Code.PROTOCOL_ERROR

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class ClientHello:
    """The part of a ClientHello that the listener routes by."""

    alpn: tuple[str, ...]


def parse(peeked: bytes) -> ClientHello | None:
    """Parse the start of a connection. Return None if more bytes are needed. Raises HelloRejectedError."""
    if not peeked:
        return None
    if peeked[0] != _RECORD_HANDSHAKE:
        raise _not_tls(peeked)
    message = b""  # its records may be split anywhere
    end = 0
    for fragment in _fragments(peeked):
        message += fragment
        if message[0] != _MESSAGE_CLIENT_HELLO:
            raise HelloRejectedError("garbage", "its first TLS message is not a ClientHello")
        if len(message) < _MESSAGE_HEADER_BYTES:
            continue
        end = _MESSAGE_HEADER_BYTES + int.from_bytes(message[1:4], "big")
        if end > HELLO_BYTES_MAX:
            break
        if len(message) >= end:
            return _read_hello(_Reader(message[_MESSAGE_HEADER_BYTES:end]))
    if end > HELLO_BYTES_MAX or len(peeked) >= HELLO_BYTES_MAX:
        raise HelloRejectedError("garbage", f"its TLS hello is longer than {HELLO_BYTES_MAX} bytes")
    return None


def _not_tls(peeked: bytes) -> HelloRejectedError:
    verb = peeked[:8].split(b" ")[0]
    if verb.isalpha() and verb.isupper():
        return HelloRejectedError(
            "plaintext", "it speaks plain HTTP: this port speaks TLS 1.3 with client certificates only"
        )
    return HelloRejectedError("garbage", "it does not speak TLS: check address and port")


def _fragments(peeked: bytes) -> Iterator[bytes]:
    """Yield the non-empty payloads of the handshake records. The last one may be partial."""
    at = 0
    while len(peeked) - at >= _RECORD_HEADER_BYTES:
        length = int.from_bytes(peeked[at + 3 : at + 5], "big")
        if peeked[at] != _RECORD_HANDSHAKE or peeked[at + 1] != 3 or not 1 <= length <= _RECORD_BYTES_MAX:
            raise HelloRejectedError("garbage", "its TLS records are malformed")
        fragment = peeked[at + _RECORD_HEADER_BYTES : at + _RECORD_HEADER_BYTES + length]
        if fragment:
            yield fragment
        at += _RECORD_HEADER_BYTES + length


class _Reader:
    """A cursor over untrusted bytes. Reading past the end raises HelloRejectedError."""

    def __init__(self, content: bytes) -> None:
        self._content = content
        self._at = 0

    def take(self, count: int) -> bytes:
        end = self._at + count
        if end > len(self._content):
            raise HelloRejectedError("garbage", "its TLS hello is malformed")
        taken, self._at = self._content[self._at : end], end
        return taken

    def vector(self, width_bytes: int) -> bytes:
        """Read a field that is prefixed with its length in `width_bytes` bytes."""
        return self.take(int.from_bytes(self.take(width_bytes), "big"))

    def __bool__(self) -> bool:
        return self._at < len(self._content)


def _read_hello(hello: _Reader) -> ClientHello:
    hello.take(_FIXED_BYTES)
    hello.vector(1)  # legacy session id
    hello.vector(2)  # cipher suites
    hello.vector(1)  # legacy compression methods
    alpn: tuple[str, ...] = ()
    extensions = _Reader(hello.vector(2) if hello else b"")  # before TLS 1.2 there may be none
    while extensions:
        kind = extensions.take(2)
        content = _Reader(extensions.vector(2))
        if kind == _EXTENSION_ALPN:
            alpn = tuple(_names_in(_Reader(content.vector(2))))
    return ClientHello(alpn)


def _names_in(protocols: _Reader) -> Iterator[str]:
    while protocols:
        yield protocols.vector(1).decode("ascii", "replace")
