"""Operations on a node that holds the CA key: join tokens, its own renewal, sharing the key, and rotating the CA."""

import sqlite3
import time
from contextlib import AbstractContextManager, closing, suppress
from pathlib import Path
from typing import Any

from node.agent.enrollment.invitations import Terms, create_token, token_row, token_rows, with_quota
from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError, NoAgentError
from node.commands.workflows.errors import usage_errors
from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet
from node.peers.pki.certificates import CertificateError, describe
from node.peers.pki.identity import CA_KEY, IDENTITY_FOLDER, NODE_CERTIFICATE, Identity, IdentityError
from node.peers.pki.issuer_client import IssuerRequestError
from node.peers.pki.issuer_revival import manifest_fact, recreate_own, renew_own
from node.peers.pki.rotation import STEPS, behind, state
from node.peers.pki.second_issuer import send_key
from node.peers.pki.tokens import TOKEN_PREFIX, TOKENS_FILE, TokenError, TokenStore, TokenStoreDamagedError, parse_token
from protocol import shell
from protocol.errors import Code, code_of
from protocol.scope import ScopeError, quota_name
from storage import presence
lazy from node.base.ipc.json_types.nodes import NewToken, TokenRow
lazy from protocol.guests.quotas import quota_in
lazy from storage.manifest.lookups import ManifestReader, connect_reader


class OfflineTokens:
    """Answers the token requests from a stopped issuer's files, in the agent's format. Raises CommandError.

    A file lock guards against an agent that starts meanwhile. That agent publishes the changes.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        with self._errors():
            self._fleet = load_fleet(directory / HOSTS_FILE_NAME)
            self._identity = Identity.load(directory, now=time.time(), cluster=self._fleet.cluster)
        if not self._identity.issuer:
            issuers = ", ".join(name for name, host in sorted(self._fleet.hosts.items()) if host.issuer)
            where = f"on {issuers}" if issuers else "where `spore init` was run"
            raise CommandError(f"{self._identity.node} does not hold the cluster's key; run this {where}", EXIT_USAGE)
        self._store = TokenStore(self._identity.folder / TOKENS_FILE)

    def token(self, **terms: Any) -> NewToken:
        identity = self._identity
        address = self._fleet.host(identity.node).dial_address
        if address is None:
            path = self._directory / HOSTS_FILE_NAME
            raise CommandError(f"{identity.node} has no address in {path}; add it", EXIT_USAGE)
        with self._errors():
            return create_token(identity, self._fleet, Terms(**terms), address=address, now=time.time(), revocations={})

    def tokens(self) -> list[TokenRow]:
        with self._errors():
            return [self._with_quota(row) for row in token_rows(self._store, time.time(), {})]

    def revoke_token(self, token: str) -> TokenRow:
        with self._errors():
            return self._with_quota(token_row(*self._store.revoke(token), time.time(), {}))

    def _with_quota(self, row: TokenRow) -> TokenRow:
        """Read a guest token's changed quota from the manifest, which a node lacks before its first start."""
        if not row["guest"]:
            return row
        with suppress(sqlite3.Error), closing(connect_reader(self._directory / "manifest.db")) as connection:
            versions = ManifestReader(connection).versions(quota_name(row["id"]))
            return with_quota(row, quota_in(versions[0] if versions else None))
        return row

    def _errors(self) -> AbstractContextManager[None]:
        return usage_errors(
            ConfigError, IdentityError, ScopeError, TokenError, TokenStoreDamagedError, writing=self._directory
        )


def token_id(word: str) -> str:
    """Return the id of a whole token, or `word` itself if it is no token. Raises CommandError."""
    with usage_errors(TokenError):
        return parse_token(word).token_id if TOKEN_PREFIX in word else word.strip()


def renew_stopped_issuer(directory: Path) -> dict[str, Any] | None:
    """Renew the certificate of an issuer whose agent is stopped. Returns None on any other node."""
    with usage_errors(IdentityError, CertificateError, writing=directory):
        if not presence.exists(directory / IDENTITY_FOLDER / CA_KEY):
            return None
        try:
            identity = Identity.load(directory, now=0)
        except IdentityError as error:
            if error.reason not in ("damaged", "mismatch"):
                raise
            identity = recreate_own(directory, former_name(directory), time.time())
        identity = renew_own(identity, time.time())
    return {"node": identity.node, "not_after": identity.facts.not_after} | state(identity)


def former_name(directory: Path) -> str:
    """Return the name of the node that a data directory belongs to, or "" if that is unknown."""
    with suppress(OSError, CertificateError):
        return describe((directory / IDENTITY_FOLDER / NODE_CERTIFICATE).read_bytes()).node
    return manifest_fact(directory, "node")


def add_issuer(directory: Path, node: str) -> None:
    """Send the CA key to `node`."""
    try:
        with usage_errors(ConfigError, IdentityError):
            host = load_fleet(directory / HOSTS_FILE_NAME).host(node)
            if not host.issuer or not host.dial_address:
                message = f"{node} needs `issuer: true` and an address in {directory / HOSTS_FILE_NAME}; run "
                key, value = ("address", "HOST:PORT") if host.issuer else ("issuer", "true")
                configure = shell.command("spore", "config", "set", f"hosts.{node}.{key}", value)
                message += f"`{configure}`"
                raise CommandError(message, EXIT_USAGE, code=Code.INVALID_CONFIG)
            send_key(Identity.load(directory, now=time.time()), node, host.dial_address, clock=time.time)
    except (IssuerRequestError, OSError) as error:
        raise CommandError(f"cannot send the CA key to {node}: {error}", code=code_of(error)) from error


def rotate_authority(directory: Path, step: str | None) -> Identity:
    """Perform one step of a CA rotation, if given, and return the node's identity."""
    with usage_errors(IdentityError, writing=directory):
        return STEPS[step](directory, now=time.time()) if step else Identity.load(directory, now=time.time())


def other_issuers(directory: Path, node: str) -> list[str]:
    with suppress(ConfigError, OSError):
        hosts = load_fleet(directory / HOSTS_FILE_NAME).hosts
        return sorted(name for name, host in hosts.items() if host.issuer and name != node)
    return []


def nodes_behind(directory: Path) -> list[str]:
    """Return the nodes that have not renewed since the last rotation step, if the local agent can be asked."""
    with suppress(NoAgentError, AgentResponseError, IdentityError, OSError):
        peers = ask(directory, "peers")
        seen = {row["node"]: row["authorities"] for row in peers if row["state"] != "removed"}
        return behind(Identity.load(directory, now=time.time()), seen)
    return []
