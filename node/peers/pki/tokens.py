"""Join tokens, which admit a limited number of machines to the cluster for a limited time.

A token encodes the issuers' addresses, an id, a secret, and the CA's pin, with which the joiner authenticates an issuer
before it sends the secret. `TokenStore` is an issuer's JSON file of salted hashes, which the CLI and the agent may use
concurrently. A use is recorded durably before the certificate is returned, and never for a rejected join. If the
response is lost, the same joiner (token, node and key) can retry without consuming another use.
"""

import base64
import hashlib
import json
import secrets
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.config.tunnel_routes import TunnelEnd
from node.peers.pki.token_entries import (
    TTL_SECONDS_MAX,
    Join,
    TokenEntry,
    TokenRejectedError,
    download_check,
    entry_of,
    secret_check,
    with_facts,
)
from protocol.errors import SAME_TOKEN, Code, SporeError
from protocol.names import check_node
from storage.portable.file_locks import locked

TOKEN_PREFIX = "spore1-"  # noqa: S105 - a format version, not a secret
QUOTES = "\"'`\u201c\u201d\u2018\u2019"  # that shells, config files and chat programs put around a token
TOKEN_CHARACTERS_MAX = 4096  # eight addresses of 262 characters and the rest in base64
TOKEN_ID_BYTES = 8
SECRET_BYTES = 32
PIN_BYTES = 32
CHECKSUM_BYTES = 4  # detects copying mistakes; not a security measure
ADDRESSES_MAX = 8  # of issuers; a fleet has two or three
ADDRESS_CHARACTERS_MAX = 262  # a host name of 253, brackets and a port
USES_MAX = 10_000  # no cluster is larger, and the store keeps one entry per use
TOKENS_MAX = 1000  # every use reads the whole store; expired tokens are dropped first
REMEMBERED_SECONDS = 7 * 24 * 3600  # for this long, an expired token is reported as "expired" and not "unknown"
TOKENS_FILE = "tokens.json"
_EPHEMERAL_FLAG = 1
_TUNNEL_FLAG = 2
_HEAD = struct.Struct(f">B{TOKEN_ID_BYTES}s{SECRET_BYTES}s{PIN_BYTES}sQ")  # flags, id, secret, pin, expiry


class TokenError(SporeError, ValueError):
    """A token cannot be parsed or created."""

    code = Code.TOKEN_INVALID


class TokenStoreDamagedError(SporeError):
    """The token store is unreadable. No join is granted until an operator repairs it."""

    code = Code.DATA_DAMAGED


@dataclass(frozen=True, slots=True)
class Token:
    """The content of a token. `issuer` created it. `issuers` names the node at each address, unless all are its.

    In the encoding, `role` follows the cluster's name after a tab, and `issuers` follow in further lines.
    """

    addresses: tuple[str, ...]
    ca_pin: str
    token_id: str
    secret: bytes = field(repr=False)
    cluster: str
    issuer: str
    expires_at: int
    ephemeral: bool
    issuers: tuple[str, ...] = ()
    role: str = ""
    is_tunneled: bool = False  # the first address is the end of an SSH tunnel

    @property
    def tunnel(self) -> TunnelEnd | None:
        return TunnelEnd(self.issuer, int(self.addresses[0].rpartition(":")[2])) if self.is_tunneled else None

    def endpoints(self) -> list[tuple[str, str]]:
        """Return the name and the address of each issuer to try."""
        return list(zip(self.issuers or [self.issuer] * len(self.addresses), self.addresses, strict=True))

    def encode(self) -> str:
        """Return the token as one word that is safe in shells, URLs and chat."""
        body = _HEAD.pack(
            (_EPHEMERAL_FLAG if self.ephemeral else 0) | (_TUNNEL_FLAG if self.is_tunneled else 0),
            bytes.fromhex(self.token_id),
            self.secret,
            bytes.fromhex(self.ca_pin),
            self.expires_at,
        )
        heading = f"{self.cluster}\t{self.role}" if self.role else self.cluster
        for text in ("\n".join((heading, *self.issuers)), self.issuer, *self.addresses):
            encoded = text.encode()
            body += struct.pack(">H", len(encoded)) + encoded
        word = base64.urlsafe_b64encode(body + _checksum(body)).rstrip(b"=")
        return TOKEN_PREFIX + word.decode("ascii")


def parse_token(text: str) -> Token:
    """Parse a token, ignoring whitespace and surrounding quotes. Raises TokenError."""
    word = "".join(text.split()).strip(QUOTES)
    if not word.startswith(TOKEN_PREFIX):
        raise TokenError(f"this is not a token: a token begins with {TOKEN_PREFIX!r}; copy the whole token again")
    if len(word) > TOKEN_CHARACTERS_MAX:
        raise TokenError(f"this is not a token: it has {len(word)} characters, above {TOKEN_CHARACTERS_MAX}")
    try:
        body = _unwrap(word.removeprefix(TOKEN_PREFIX))
        token = _unpack(body)
        for address in token.addresses:
            check_address(address)
        for name in (token.issuer, *token.issuers):
            check_node(name)
    except (struct.error, ValueError) as error:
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
    standard = padded.replace("-", "+").replace("_", "/")  # with `altchars`, Python 3.15 warns of a "+" or "/"
    whole = base64.b64decode(standard, validate=True)
    body, checksum = whole[:-CHECKSUM_BYTES], whole[-CHECKSUM_BYTES:]
    if checksum != _checksum(body):
        raise ValueError("checksum")
    return body


def _unpack(body: bytes) -> Token:
    flags, token_id, secret, pin, expires_at = _HEAD.unpack_from(body)
    texts, position = [], _HEAD.size
    while position < len(body):
        (length,) = struct.unpack_from(">H", body, position)
        position += 2 + length
        if position > len(body):
            raise ValueError("length")
        texts.append(body[position - length : position].decode())
    names, issuer, *addresses = texts
    heading, *issuers = names.split("\n")
    cluster, _, role = heading.partition("\t")
    if not 1 <= len(addresses) <= ADDRESSES_MAX or len(issuers) not in (0, len(addresses)):
        raise ValueError("addresses")
    ephemeral = bool(flags & _EPHEMERAL_FLAG)
    return Token(
        tuple(addresses),
        pin.hex(),
        token_id.hex(),
        secret,
        cluster,
        issuer,
        expires_at,
        ephemeral,
        tuple(issuers),
        role,
        bool(flags & _TUNNEL_FLAG),
    )


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:CHECKSUM_BYTES]


@dataclass(frozen=True, slots=True)
class TokenGrant:
    """A granted join. `repeated` means that the same joiner retried, which consumed no use.

    `joined_at` follows any revocation of the node's name, which would otherwise apply forever.
    """

    ephemeral: bool
    repeated: bool
    joined_at: int
    scope: str
    role: str


class TokenStore:
    """The tokens that an issuer knows. Calls block on a file lock and fsync, so keep them off the event loop.

    `revocations` maps revoked nodes to Unix times. Every call may raise TokenStoreDamagedError and OSError.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._parsed: tuple[bytes, dict[str, TokenEntry]] | None = None  # the file as last read or written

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
        issuers: Sequence[str] = (),
        scope: str = "",
        role: str = "",
        is_tunneled: bool = False,
        revocations: Mapping[str, int] | None = None,
    ) -> str:
        """Create a token and store it durably. It counts as newer than all `revocations`. Raises TokenError."""
        _check_terms(ttl_seconds, uses, addresses)
        check_node(issuer)
        secret, salt = secrets.token_bytes(SECRET_BYTES), secrets.token_bytes(16)
        expires_at = int(now + ttl_seconds)
        created_at = max([int(now), *(at + 1 for at in (revocations or {}).values())])
        token_id = secrets.token_hex(TOKEN_ID_BYTES)
        named = tuple(issuers) if set(issuers) - {issuer} else ()
        token = Token(
            tuple(addresses), ca_pin, token_id, secret, cluster, issuer, expires_at, ephemeral, named, role, is_tunneled
        )
        word = token.encode()
        entry = TokenEntry(
            salt.hex(), secret_check(salt, secret), uses, expires_at, ephemeral, created_at, issuer, scope, role=role
        )
        entry = replace(entry, download=download_check(hashlib.sha256(word.encode()).hexdigest()))
        with self._locked_entries() as stored:
            entries = _remembered(stored, now)
            if len(entries) >= TOKENS_MAX:
                raise TokenError(f"there are {TOKENS_MAX} tokens already: wait until some have expired")
            self._write(entries | {token_id: entry})
        return word

    def with_download_key(self, key: str) -> TokenEntry | None:
        """Return the entry of the token whose SHA-256 is `key`."""
        check = download_check(key)
        return next((entry for entry in self.entries().values() if entry.download == check), None)

    @contextmanager
    def redeem(
        self,
        token_id: str,
        secret: bytes,
        node: str,
        key_sha256: str,
        *,
        now: float,
        revocations: Mapping[str, int],
        exposures: Mapping[str, int] | None = None,
    ) -> Iterator[TokenGrant]:
        """Validate a token, and durably consume one use if the block succeeds. Send the certificate only afterwards.

        `key_sha256` identifies the joiner's key, so a retry is free. `exposures` differ from `revocations` for the
        nodes whose removal kept their token. Raises TokenRejectedError.
        """
        with self._locked_entries() as entries:
            if (entry := entries.get(token_id)) is None:
                why = f"this issuer does not know the token: on it, make {SAME_TOKEN}"
                raise TokenRejectedError("unknown", why)
            repeated = entry.admit(secret, node, key_sha256, now, revocations if exposures is None else exposures)
            join = Join(node, key_sha256, max(int(now), revocations.get(node, 0) + 1))
            yield TokenGrant(entry.ephemeral, repeated, join.at, entry.scope, entry.role)
            if not repeated:
                self._write(entries | {token_id: replace(entry, joins=(*entry.joins, join))})

    def revoke(self, beginning: str) -> tuple[str, TokenEntry]:
        """Revoke the only token whose id has this prefix, and return its id and entry. Raises TokenError."""
        with self._locked_entries() as entries:
            meant = [token_id for token_id in entries if beginning and token_id.startswith(beginning.lower())]
            if len(meant) != 1:
                found = "several token ids begin" if meant else "no token id begins"
                raise TokenError(f"{found} with {beginning[:16]!r}; `spore token list` shows the ids")
            entry = replace(entries[meant[0]], revoked=True)
            self._write(entries | {meant[0]: entry})
        return meant[0], entry

    def revoke_all(self) -> None:
        with self._locked_entries() as entries:
            if entries:
                self._write({token_id: replace(entry, revoked=True) for token_id, entry in entries.items()})

    def merge(self, facts: Iterable[tuple[str, TokenEntry]], now: float = 0) -> dict[str, TokenEntry]:
        """Add what other issuers know, and return all entries. Their new tokens displace old ones, as in `create`."""
        with self._locked_entries() as before:
            entries = with_facts(before, facts)
            created_at = max((entry.created_at for entry in entries.values()), default=0)
            entries = _remembered(entries, min(now, created_at))
            if entries != before:
                self._write(entries)
        return entries

    @contextmanager
    def _locked_entries(self) -> Iterator[dict[str, TokenEntry]]:
        with locked(self._path.with_suffix(".lock")):
            yield self.entries()

    def entries(self) -> dict[str, TokenEntry]:
        """Return the stored tokens by id."""
        try:
            content = self._path.read_bytes()
            parsed = self._parsed
            if parsed is None or parsed[0] != content:
                written = json.loads(content)
                stored = written["entries"] if "entries" in written else written["tokens"]
                parsed = self._parsed = (content, {token_id: entry_of(fields) for token_id, fields in stored.items()})
            return dict(parsed[1])
        except FileNotFoundError:
            return {}
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise TokenStoreDamagedError(
                f"{self._path} is damaged: remove it and make new tokens with the same options"
            ) from error

    def _write(self, entries: dict[str, TokenEntry]) -> None:
        """Write `entries`. Release 0.2.0 stored them as `tokens`, and 0.9.0 still requires that key."""
        whole = {token_id: entry.fields() for token_id, entry in entries.items()}
        content = json.dumps({"version": 1, "tokens": {}, "entries": whole}).encode()
        replace_file(self._path, content)
        self._parsed = (content, dict(entries))


def _remembered(entries: Mapping[str, TokenEntry], now: float) -> dict[str, TokenEntry]:
    return {token_id: entry for token_id, entry in entries.items() if now <= entry.expires_at + REMEMBERED_SECONDS}


def _check_terms(ttl_seconds: float, uses: int, addresses: Sequence[str]) -> None:
    if not 1 <= ttl_seconds <= TTL_SECONDS_MAX:
        raise TokenError(f"a token lasts 1 second to {TTL_SECONDS_MAX // 86400} days, not {ttl_seconds:g} seconds")
    if not 1 <= uses <= USES_MAX:
        raise TokenError(f"a token may have 1 to {USES_MAX} uses, not {uses}")
    if not 1 <= len(addresses) <= ADDRESSES_MAX:
        raise TokenError(f"a token needs 1 to {ADDRESSES_MAX} addresses of issuers and got {len(addresses)}")
    for address in addresses:
        check_address(address)
