"""Creates and describes join tokens, for the agent and for commands that run while it is stopped. All calls block."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, cast

from node.agent.enrollment.token_role import check_role
from node.config.tunnel_routes import TunnelEnd, tunnel_routes
from node.peers.pki.identity import Identity
from node.peers.pki.token_entries import TokenEntry
from node.peers.pki.tokens import ADDRESSES_MAX, TOKENS_FILE, TokenStore, parse_token
from protocol import shell
from protocol.fleet import Fleet
from protocol.placement.roles import role_patterns
from protocol.scope import QUOTA_BYTES_MAX, guest_scope, parse_scope

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import GuestScope, NewToken, TokenRow


@dataclass(frozen=True, slots=True)
class Terms:
    """The rights of a new token. `read`, `write` and `quota_bytes` are the scope of a `guest`."""

    ttl_seconds: float
    uses: int = 1
    ephemeral: bool = False
    guest: bool = False
    read: Sequence[str] = ()
    write: Sequence[str] = ()
    quota_bytes: int | None = None
    role: str | None = None
    tunnel_port: int = 0  # this issuer's port on the machines that it has an SSH tunnel to


def create_token(
    identity: Identity, fleet: Fleet, terms: Terms, *, address: str, now: float, revocations: Mapping[str, int]
) -> NewToken:
    """Create a token that names this issuer, at `address`, and the other issuers.

    Raises ScopeError, TokenError, TokenStoreDamagedError, OSError.
    """
    if terms.role is not None:
        check_role(fleet, terms.role)
        terms = _with_rights_of(terms.role, terms, fleet)
    kinds = [kind.name for kind in fleet.kinds]
    scope = guest_scope(terms.read, terms.write, terms.quota_bytes, kinds) if terms.guest else None
    ephemeral = terms.ephemeral or terms.guest
    others = {name: host.dial_address for name, host in sorted(fleet.hosts.items()) if host.issuer}
    issuers = [(identity.node, address), *((n, there) for n, there in others.items() if there and n != identity.node)]
    names, addresses = zip(*issuers[:ADDRESSES_MAX], strict=True)
    routes = tunnel_routes(fleet, TunnelEnd(identity.node, terms.tunnel_port)) if terms.tunnel_port else {}
    word = TokenStore(identity.folder / TOKENS_FILE).create(
        ttl_seconds=terms.ttl_seconds,
        uses=terms.uses,
        ephemeral=ephemeral,
        addresses=list(map(routes.get, names, addresses, strict=True)),
        is_tunneled=bool(routes),
        ca_pin=identity.ca_pin,
        cluster=fleet.cluster,
        issuer=identity.node,
        now=now,
        issuers=names,
        scope=scope.encode() if scope else "",
        role=terms.role or "",
        revocations=revocations,
    )
    return {
        "token": word,
        "id": parse_token(word).token_id,
        "expires_at": now + terms.ttl_seconds,
        "uses": terms.uses,
        "ephemeral": ephemeral,
        "role": terms.role,
        "issuers": list(names),
        "guest": cast("GuestScope", scope.facts()) if scope else None,
    }


def _with_rights_of(role: str, terms: Terms, fleet: Fleet) -> Terms:
    """Add a role's patterns. There is no default quota, because such a token writes the games of a whole fleet."""
    reads, writes = role_patterns(fleet, role)
    quota_bytes = QUOTA_BYTES_MAX if terms.quota_bytes is None else terms.quota_bytes
    return replace(terms, read=(*reads, *terms.read), write=(*writes, *terms.write), quota_bytes=quota_bytes)


def join_command(token: str, node: str = "", limit: str = "") -> str:
    """Return the shell command that adds a machine with this token."""
    options = [*(["--node", node] if node else []), *(["--limit", limit] if limit else [])]
    return shell.command("spore", "join", token, *options, "--start")


def token_row(token_id: str, entry: TokenEntry, now: float, exposures: Mapping[str, int]) -> TokenRow:
    """Describe a token for `spore token list`."""
    return {
        "id": token_id,
        "state": entry.state(now, exposures),
        "issuer": entry.issuer,
        "created_at": entry.created_at,
        "expires_at": entry.expires_at,
        "uses": entry.uses,
        "uses_left": entry.uses_left,
        "ephemeral": entry.ephemeral,
        "role": entry.role or None,
        "guest": cast("GuestScope", parse_scope(entry.scope).facts()) if entry.scope else None,
        "nodes": sorted({join.node for join in entry.joins}),
    }


def with_quota(row: TokenRow, quota_bytes: int | None) -> TokenRow:
    """Return a token's row with the quota that `spore token update` has set, if it has set one."""
    if not quota_bytes or not row["guest"]:
        return row
    return {**row, "guest": {**row["guest"], "quota_bytes": quota_bytes}}


def token_rows(store: TokenStore, now: float, exposures: Mapping[str, int]) -> list[TokenRow]:
    """Describe all known tokens, oldest first. Raises TokenStoreDamagedError, OSError."""
    entries = sorted(store.entries().items(), key=lambda item: (item[1].created_at, item[0]))
    return [token_row(token_id, entry, now, exposures) for token_id, entry in entries]
