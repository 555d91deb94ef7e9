"""The stored state of one join token, and the rules that decide whether it admits a node.

Joins and the revocation only accumulate, so issuers merge their entries in any order and reach the same result.

`exposures` maps each revoked node to the Unix time up to which the tokens that it has seen are ended.
"""

import hashlib
import hmac
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

from protocol.errors import SAME_TOKEN, Code, SporeError

TTL_SECONDS_MAX = 30 * 24 * 3600  # a token that outlives its planned joins is a security risk
_NEW_TOKEN = f"make {SAME_TOKEN}"
_TYPES = {"salt": str, "check": str, "uses": int, "expires_at": int, "ephemeral": bool}
_TYPES |= {"created_at": int, "issuer": str, "scope": str, "revoked": bool}


class TokenRejectedError(SporeError):
    """The issuer rejects a token. `reason` is one of unknown, wrong_secret, expired, used_up, revoked."""

    code = Code.TOKEN_INVALID

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class Join(NamedTuple):
    """One use of a token. `at` is the join time in the node's certificate."""

    node: str
    key_sha256: str
    at: int


@dataclass(frozen=True, slots=True)
class TokenEntry:
    """A stored token. `check` is a salted hash of its secret. `scope` is an encoded `GuestScope`, or "" for members."""

    salt: str
    check: str
    uses: int
    expires_at: int
    ephemeral: bool
    created_at: int = 0
    issuer: str = ""
    scope: str = ""
    revoked: bool = False
    joins: tuple[Join, ...] = ()
    download: str = ""  # `download_check` of the token's digest
    role: str = ""  # of the unlisted nodes that join with it

    @property
    def uses_left(self) -> int:
        return max(0, self.uses - len(self.joins))

    @property
    def earliest(self) -> int:
        """The time of its creation, or the earliest possible one: release 0.2.0 stores no such times."""
        return self.created_at or self.expires_at - TTL_SECONDS_MAX

    def exposed_by(self, exposures: Mapping[str, int]) -> str:
        """Return a node that joined with this token and was revoked afterwards, or "". It still knows the secret."""
        return next((j.node for j in self.joins if exposures.get(j.node, -1) >= (j.at or self.earliest)), "")

    def state(self, now: float, exposures: Mapping[str, int]) -> str:
        """Return valid, revoked, expired or used_up."""
        if self.revoked or self.exposed_by(exposures):
            return "revoked"
        return "expired" if now > self.expires_at else "valid" if self.uses_left else "used_up"

    def admit(self, secret: bytes, node: str, key_sha256: str, now: float, exposures: Mapping[str, int]) -> bool:
        """Return whether this is a retry of an earlier join. Raises TokenRejectedError unless the node may join.

        Only the right secret reveals anything about the token.
        """
        if not hmac.compare_digest(self.check.encode(), secret_check(bytes.fromhex(self.salt), secret).encode()):
            raise TokenRejectedError("wrong_secret", "the token's secret is wrong: copy the whole token again")
        if now > self.expires_at:
            raise TokenRejectedError("expired", f"the token has expired: {_NEW_TOKEN}")
        if self.revoked:
            raise TokenRejectedError("revoked", f"the token was revoked: {_NEW_TOKEN}")
        if self.exposed_by(exposures):
            raise TokenRejectedError(
                "revoked", f"a node that joined with the token was revoked or removed: {_NEW_TOKEN}"
            )
        if exposures.get(node, -1) >= self.earliest:
            raise TokenRejectedError("revoked", f"{node} was revoked after the token was made: {_NEW_TOKEN}")
        repeated = any(join[:2] == (node, key_sha256) for join in self.joins)
        if not (repeated or self.uses_left):
            raise TokenRejectedError("used_up", f"the token has no uses left: {_NEW_TOKEN}")
        return repeated

    def facts(self, known: TokenEntry | None = None) -> Iterator[tuple[str, TokenEntry]]:
        """Split the entry into its creation, its revocation and each join, without those that `known` has.

        Each part has a name and never changes.
        """
        bare = replace(self, revoked=False, joins=())
        if known is None:
            yield "created", bare
            known = bare
        if self.revoked and not known.revoked:
            yield "revoked", replace(bare, revoked=True)
        for join in sorted(set(self.joins).difference(known.joins)):
            yield f"{join.node}-{join.key_sha256[:16]}", replace(bare, joins=(join,))

    def fields(self) -> dict[str, Any]:
        return asdict(replace(self, joins=())) | {"joins": self.joins}  # `asdict` would copy each join


def merged(entries: list[TokenEntry]) -> TokenEntry:
    """Combine what several issuers know about one token."""
    if all(entry == entries[0] for entry in entries):
        return entries[0]
    joins = {join[:2]: join for join in sorted(join for entry in entries for join in entry.joins)}
    terms = max(entries, key=lambda entry: entry.created_at)  # an entry that an older release stored lacks some fields
    is_revoked = any(entry.revoked for entry in entries)
    download = max(entry.download for entry in entries)
    role = max(entry.role for entry in entries)
    return replace(terms, revoked=is_revoked, joins=tuple(joins.values()), download=download, role=role)


def with_facts(entries: Mapping[str, TokenEntry], facts: Iterable[tuple[str, TokenEntry]]) -> dict[str, TokenEntry]:
    """Merge facts into the entries of their tokens."""
    parts = {token_id: [entry] for token_id, entry in entries.items()}
    for token_id, entry in facts:
        parts.setdefault(token_id, []).append(entry)
    return {token_id: merged(known) for token_id, known in parts.items()}


def entry_of(fields: Mapping[str, Any]) -> TokenEntry:
    """Parse a stored entry of this or an older release. Raises ValueError, TypeError or KeyError if it is malformed."""
    if "uses" not in fields:
        joins = [(node, key, 0) for node, key in fields["joins"]]
        later = {"created_at": 0, "issuer": "", "scope": "", "revoked": False}
        fields = {**fields, **later, "uses": fields["uses_left"] + len(joins), "joins": joins}
    if any(type(fields[name]) is not kind for name, kind in _TYPES.items()):
        raise TypeError("a field has the wrong type")
    bytes.fromhex(fields["salt"])
    parsed = tuple(Join(str(node), str(key), int(at)) for node, key, at in fields["joins"])
    download = str(fields.get("download", ""))
    role = str(fields.get("role", ""))
    return TokenEntry(**{name: fields[name] for name in _TYPES}, joins=parsed, download=download, role=role)


def download_check(key: str) -> str:
    """Return the stored form of the key with which a token's holder downloads the bundle."""
    return hashlib.sha256(key.encode(errors="replace")).hexdigest()


def secret_check(salt: bytes, secret: bytes) -> str:
    # The secret has 256 random bits, so a slow password hash would add nothing.
    return hmac.new(salt, secret, hashlib.sha256).hexdigest()
