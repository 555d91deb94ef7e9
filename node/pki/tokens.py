"""Join tokens, which admit a limited number of machines to the cluster for a limited time.

A token encodes the issuer's addresses, an id, a secret, and the CA's pin, with which the joiner authenticates the
issuer before it sends the secret. `TokenStore` is the issuer's JSON file of salted hashes, which the CLI and the agent
may use concurrently. A use is recorded durably before the certificate is returned, and never for a rejected join. If
the response is lost, the same joiner (token, node and key) can retry without consuming another use.
"""

from __future__ import annotations

import base64
import binascii
import fcntl
import hashlib
import hmac
import json
import os
import secrets
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from node.host.atomic_files import FILE_MODE, replace_file
from protocol.errors import Code, SporeError
from protocol.names import check_node

TOKEN_PREFIX = "spore1-"  # noqa: S105 - a format version, not a secret
QUOTES = "\"'`\u201c\u201d\u2018\u2019"  # that shells, config files and chat programs put around a token
TOKEN_CHARACTERS_MAX = 4096  # eight addresses of 262 characters and the rest in base64
TOKEN_ID_BYTES = 8
SECRET_BYTES = 32
PIN_BYTES = 32
CHECKSUM_BYTES = 4  # detects copying mistakes; not a security measure
ADDRESSES_MAX = 8  # a machine has only a few: public, private, tailnet
ADDRESS_CHARACTERS_MAX = 262  # a host name of 253, brackets and a port
TTL_SECONDS_MAX = 30 * 24 * 3600  # a token that outlives its planned joins is a security risk
USES_MAX = 10_000  # no cluster is larger, and the store keeps one entry per use
TOKENS_MAX = 1000  # every use reads the whole store; expired tokens are dropped first
REMEMBERED_SECONDS = 7 * 24 * 3600  # for this long, an expired token is reported as "expired" and not "unknown"
TOKENS_FILE = "tokens.json"
_EPHEMERAL_FLAG = 1


class TokenError(SporeError, ValueError):
    """A token cannot be parsed or created."""

    code = Code.TOKEN_INVALID


class TokenRejectedError(SporeError):
    """The issuer rejects a token. `reason` is one of unknown, wrong_secret, expired, used_up, unlisted."""

    code = Code.TOKEN_INVALID

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class TokenStoreDamagedError(SporeError):
    """The token store is unreadable. No join is granted until an operator repairs it."""

    code = Code.DATA_DAMAGED


@dataclass(frozen=True, slots=True)
class Token:
    """The content of a token. `issuer` is the only node that can redeem it."""

    addresses: tuple[str, ...]
    ca_pin: str
    token_id: str
    secret: bytes = field(repr=False)
    cluster: str
    issuer: str
    expires_at: int
    ephemeral: bool

    def encode(self) -> str:
        """Return the token as one word that is safe in shells, URLs and chat."""
        body = struct.pack(
            f">B{TOKEN_ID_BYTES}s{SECRET_BYTES}s{PIN_BYTES}sQ",
            _EPHEMERAL_FLAG if self.ephemeral else 0,
            bytes.fromhex(self.token_id),
            self.secret,
            bytes.fromhex(self.ca_pin),
            self.expires_at,
        )
        for text in (self.cluster, self.issuer, *self.addresses):
            encoded = text.encode()
            body += struct.pack(">H", len(encoded)) + encoded
        word = base64.urlsafe_b64encode(body + _checksum(body)).rstrip(b"=")
        return TOKEN_PREFIX + word.decode("ascii")


def parse_token(text: str) -> Token:
    """Parse a token, ignoring whitespace and surrounding quotes. Raises TokenError."""
    word = "".join(text.split()).strip(QUOTES)
    if not word.startswith(TOKEN_PREFIX):
        raise TokenError(f"this is not a token: a token begins with {TOKEN_PREFIX!r}; make one with `spore token`")
    if len(word) > TOKEN_CHARACTERS_MAX:
        raise TokenError(f"this is not a token: it has {len(word)} characters, above {TOKEN_CHARACTERS_MAX}")
    try:
        body = _unwrap(word.removeprefix(TOKEN_PREFIX))
        token = _unpack(body)
        for address in token.addresses:
            check_address(address)
        check_node(token.issuer)
    except (binascii.Error, struct.error, UnicodeError, ValueError) as error:
        raise TokenError("the token is cut or damaged: copy the whole word again, or make a new one") from error
    return token


def check_address(address: str) -> str:
    """Return `address` if it is `host:port` or `[v6]:port`. Raises TokenError."""
    host, colon, port = address.rpartition(":")
    plain = host.removeprefix("[").removesuffix("]")
    usable = bool(colon and plain) and address.isascii() and address.isprintable() and not set(address) & set(" /@")
    usable = usable and len(address) <= ADDRESS_CHARACTERS_MAX and port.isdecimal() and 1 <= int(port) <= 65535
    if not usable or (":" in plain) != host.startswith("["):
        raise TokenError(f"address {address[:80]!r} is not usable: write host:port, or [address]:port for IPv6")
    return address


def _unwrap(word: str) -> bytes:
    padded = word + "=" * (-len(word) % 4)
    whole = base64.b64decode(padded, altchars=b"-_", validate=True)
    body, checksum = whole[:-CHECKSUM_BYTES], whole[-CHECKSUM_BYTES:]
    if checksum != _checksum(body):
        raise ValueError("checksum")
    return body


def _unpack(body: bytes) -> Token:
    head = f">B{TOKEN_ID_BYTES}s{SECRET_BYTES}s{PIN_BYTES}sQ"
    flags, token_id, secret, pin, expires_at = struct.unpack_from(head, body)
    texts, position = [], struct.calcsize(head)
    while position < len(body):
        (length,) = struct.unpack_from(">H", body, position)
        position += 2 + length
        if position > len(body):
            raise ValueError("length")
        texts.append(body[position - length : position].decode())
    cluster, issuer, *addresses = texts
    if not 1 <= len(addresses) <= ADDRESSES_MAX:
        raise ValueError("addresses")
    ephemeral = bool(flags & _EPHEMERAL_FLAG)
    return Token(tuple(addresses), pin.hex(), token_id.hex(), secret, cluster, issuer, expires_at, ephemeral)


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:CHECKSUM_BYTES]


@dataclass(frozen=True, slots=True)
class TokenGrant:
    """A granted join. `repeated` means that the same joiner retried, which consumed no use."""

    ephemeral: bool
    repeated: bool


@dataclass(frozen=True, slots=True)
class _Entry:
    """A stored token. `joins` lists each admitted node with the SHA-256 of its key."""

    salt: str
    check: str
    uses_left: int
    expires_at: int
    ephemeral: bool
    joins: tuple[tuple[str, str], ...] = ()


class TokenStore:
    """The tokens that an issuer has created. Calls block on a file lock and fsync, so keep them off the event loop."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def create(
        self,
        *,
        ttl_seconds: float,
        uses: int,
        ephemeral: bool,
        addresses: Sequence[str],
        ca_pin: str,
        cluster: str,
        issuer: str,
        now: float,
    ) -> str:
        """Create a token and store it durably. Raises TokenError, TokenStoreDamagedError, OSError."""
        _check_terms(ttl_seconds, uses, addresses)
        check_node(issuer)
        secret, salt = secrets.token_bytes(SECRET_BYTES), secrets.token_bytes(16)
        expires_at = int(now + ttl_seconds)
        token_id = secrets.token_hex(TOKEN_ID_BYTES)
        entry = _Entry(salt.hex(), _secret_check(salt, secret), uses, expires_at, ephemeral)
        with self._locked():
            entries = {
                known: other for known, other in self._read().items() if now <= other.expires_at + REMEMBERED_SECONDS
            }
            if len(entries) >= TOKENS_MAX:
                raise TokenError(f"there are {TOKENS_MAX} tokens already: wait until some have expired")
            self._write(entries | {token_id: entry})
        token = Token(tuple(addresses), ca_pin, token_id, secret, cluster, issuer, expires_at, ephemeral)
        return token.encode()

    @contextmanager
    def redeem(
        self, token_id: str, secret: bytes, node: str, key_sha256: str, *, listed: bool, now: float
    ) -> Iterator[TokenGrant]:
        """Validate a join token, and durably consume one use if the block succeeds. Send the certificate only
        afterwards.

        `key_sha256` identifies the joiner's key, so a retry is free. `listed` is whether the hosts file has the node.
        Raises TokenRejectedError, TokenStoreDamagedError or OSError, in which case no use was consumed.
        """
        with self._locked():
            entries = self._read()
            entry = _checked_entry(entries.get(token_id), secret, now)
            if not listed and not entry.ephemeral:
                raise TokenRejectedError(
                    "unlisted",
                    f"node {node!r} is not in the hosts file: add it, or make a token with `spore token --ephemeral`",
                )
            if (node, key_sha256) in entry.joins:
                yield TokenGrant(entry.ephemeral, repeated=True)
                return
            if entry.uses_left < 1:
                raise TokenRejectedError("used_up", "the token has no uses left: make a new one with `spore token`")
            yield TokenGrant(entry.ephemeral, repeated=False)
            joins = (*entry.joins, (node, key_sha256))
            self._write(entries | {token_id: replace(entry, uses_left=entry.uses_left - 1, joins=joins)})

    @contextmanager
    def _locked(self) -> Iterator[None]:
        lock_path = self._path.with_suffix(".lock")
        descriptor = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)  # closing releases the lock

    def _read(self) -> dict[str, _Entry]:
        try:
            written = json.loads(self._path.read_bytes())
            return {token_id: _entry(fields) for token_id, fields in written["tokens"].items()}
        except FileNotFoundError:
            return {}
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise TokenStoreDamagedError(
                f"{self._path} is damaged: remove it and make new tokens with `spore token`"
            ) from error

    def _write(self, entries: dict[str, _Entry]) -> None:
        tokens = {token_id: asdict(entry) for token_id, entry in entries.items()}
        replace_file(self._path, json.dumps({"version": 1, "tokens": tokens}, indent=1).encode())


def _check_terms(ttl_seconds: float, uses: int, addresses: Sequence[str]) -> None:
    if not 1 <= ttl_seconds <= TTL_SECONDS_MAX:
        raise TokenError(f"a token lasts 1 second to {TTL_SECONDS_MAX // 86400} days, not {ttl_seconds:g} seconds")
    if not 1 <= uses <= USES_MAX:
        raise TokenError(f"a token may have 1 to {USES_MAX} uses, not {uses}")
    if not 1 <= len(addresses) <= ADDRESSES_MAX:
        raise TokenError(f"a token needs 1 to {ADDRESSES_MAX} addresses of this node and got {len(addresses)}")
    for address in addresses:
        check_address(address)


def _checked_entry(entry: _Entry | None, secret: bytes, now: float) -> _Entry:
    """Return the entry if the secret matches and it is unexpired. Expiry is revealed only with the right secret."""
    if entry is None:
        raise TokenRejectedError(
            "unknown", "this issuer does not know the token: make a new one with `spore token` here"
        )
    if not hmac.compare_digest(entry.check.encode(), _secret_check(bytes.fromhex(entry.salt), secret).encode()):
        raise TokenRejectedError("wrong_secret", "the token's secret is wrong: copy the whole token again")
    if now > entry.expires_at:
        raise TokenRejectedError("expired", "the token has expired: make a new one with `spore token`")
    return entry


def _secret_check(salt: bytes, secret: bytes) -> str:
    # The secret has 256 random bits, so a slow password hash would add nothing.
    return hmac.new(salt, secret, hashlib.sha256).hexdigest()


def _entry(fields: dict[str, Any]) -> _Entry:
    """Parse a stored token. Raises ValueError, TypeError or KeyError if it is malformed."""
    bytes.fromhex(fields["salt"])
    for name, kind in (("check", str), ("uses_left", int), ("expires_at", int), ("ephemeral", bool)):
        if not isinstance(fields[name], kind):
            raise TypeError(name)
    return _Entry(**{**fields, "joins": tuple((str(node), str(key)) for node, key in fields["joins"])})
