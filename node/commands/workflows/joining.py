"""Applies a token to this machine, whatever it had before.

A node of the token's cluster gets a new certificate, and keeps its name, its data and its runs. A node that cannot use
the token, such as one of another cluster, is left alone: a second node joins in `DIR/clusters/`.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from node.agent.enrollment.host_entry import Whereabouts
from node.agent.enrollment.join import JoinError, install_grant, join_cluster, request_rejoin, second_node_of
from node.agent.enrollment.rejoin import Rights
from node.agent.enrollment.token_role import role_messages
from node.base.host.atomic_files import make_node_folder
from node.base.ipc.client import ask_within
from node.base.ipc.errors import CommandError
from node.commands.workflows.background import ANSWER_SECONDS, has_identity, is_locked
from node.commands.workflows.lifecycle import reload_agent, stop_agent
from node.config import load_fleet
from node.config.stored_role import stored_role
from node.config.tunnel_routes import stored_tunnel, tunnel_routes
from node.peers.pki.certificates import PERSISTENT_SECONDS, CertificateFacts, ca_pin, describe
from node.peers.pki.identity import Identity, restore_modes
from node.peers.pki.tokens import Token, parse_token
from protocol.errors import Code, SporeError, code_of
from storage.portable.file_locks import locked

RETRY_SECONDS = 2.0  # between attempts to reach an issuer; a new machine's network may come up late


class TokenNotAppliedError(CommandError):
    """The token had no effect, but the node in `directory` may still serve with the rights that it has."""

    directory: Path


@dataclass(frozen=True, slots=True)
class Joining:
    """One pasted token. `node` names a new node. An unreachable issuer is retried until the monotonic time `until`."""

    word: str
    node: str | None
    say: Callable[[str], None]
    until: float = 0.0
    whereabouts: Whereabouts = field(default_factory=Whereabouts)
    issuers: Sequence[tuple[str, str]] = ()

    def apply(self, directory: Path) -> Path:
        """Return the data directory of the node that has the token's rights. Raises CommandError."""
        while True:
            try:
                second = self._try(directory)
            except (SporeError, OSError) as error:
                code = code_of(error)
                if code is Code.ISSUER_UNAVAILABLE and time.monotonic() < self.until:
                    time.sleep(RETRY_SECONDS)
                    continue
                if not has_identity(directory):
                    raise CommandError(str(error), code=code) from error
                failure = TokenNotAppliedError(f"the token was not applied: {error}", code=code)
                failure.directory = directory
                raise failure from error
            if second is None:
                return directory
            self.say(f"the node at {directory} cannot use this token, and stays as it is; using SPORE_DIR={second}")
            directory = second

    def _try(self, directory: Path) -> Path | None:
        """Apply the token to this directory, or return the directory of the second node that it needs."""
        token = parse_token(self.word)
        second = directory / second_node_of(token)
        if has_identity(second):
            return second
        make_node_folder(directory)
        with locked(directory):  # several lines may be pasted at once
            if not has_identity(directory):
                self._join(directory)
                return None
            restore_modes(directory)
            identity = Identity.load(directory, now=0)
            is_foreign = token.ca_pin not in map(ca_pin, identity.authorities)
            has_rights = _has_rights(identity, token)
            if is_foreign and not has_rights:
                return second
            try:
                if is_foreign:  # or from before a rotation of the CA, so a failure must leave this node in use
                    self._join(second)
                    return second
                if _needs_rejoin(directory, identity, token):
                    self._rejoin(directory, identity, token)
            except JoinError as error:
                if error.code is Code.CONFLICT:
                    self._join(second, renamed=True)
                    return second
                is_refused = (is_foreign or error.code is Code.TOKEN_INVALID) and time.time() <= token.expires_at
                if is_refused or not has_rights:  # a node outlives its token, and starts without an issuer
                    raise
                if _changes_role(directory, token):
                    self.say(f"{identity.node} did not get the role {token.role}: {error}")
        return None

    def _join(self, directory: Path, renamed: bool = False) -> None:
        name = None if renamed else self.node
        joined = join_cluster(
            self.word, directory, name, clock=time.time, whereabouts=self.whereabouts, issuers=self.issuers
        )
        self.say(f"{joined.identity.node} joined cluster {joined.identity.cluster}")
        self._say_role(directory, joined.identity.facts)

    def _say_role(self, directory: Path, facts: CertificateFacts) -> None:
        for message in role_messages(directory, facts):
            self.say(message)

    def _rejoin(self, directory: Path, identity: Identity, token: Token) -> None:
        """Get a new certificate and hosts file, and apply them if the rights, role or an issuer's address differ."""
        granted = request_rejoin(token, identity, self.whereabouts, self.issuers, time.time)
        before = identity.facts
        after = describe(granted.certificate_pem)
        has_same_rights = Rights.of(before) == Rights.of(after)
        fleet = load_fleet(directory)
        routes = tunnel_routes(fleet, stored_tunnel(directory))
        has_same_issuers = all(
            routes.get(name, fleet.host(name).dial_address) == address for name, address in token.endpoints()
        )
        if has_same_rights and has_same_issuers and not _changes_role(directory, token):
            return
        # See storage.manifest.rejoining. A guest passes on only its own records, and needs them for its unsent saves.
        is_returning_member = before.scope is None and not has_same_rights
        forgets = is_returning_member or time.time() - before.not_before > PERSISTENT_SECONDS
        is_promoted = before.scope is not None and after.scope is None
        if is_locked(directory) and (forgets or is_promoted):
            stop_agent(directory, now=True)  # accepted data survives, and live runs wait for the next agent
        install_grant(directory, identity, granted, token, time.time(), forgets)
        if is_locked(directory):
            reload_agent(directory)
        self.say(f"{identity.node} rejoined cluster {identity.cluster} ({after.scope or 'as a member'})")
        self._say_role(directory, after)
        if before.scope and after.scope and (lost := set(before.scope.write) - set(after.scope.write)):
            self.say(
                f"its right to write {', '.join(lost)} has ended; unsent saves stay here until a token covers them"
            )


def takes_token(directory: Path, node: str | None, is_invited: bool) -> bool:
    """Whether `spore join` applies its token to an existing node. A member under another name may be a copied disk."""
    with suppress(SporeError):
        identity = Identity.load(directory, now=0)
        is_meant = identity.facts.scope is not None or node in (None, identity.node)
        return is_meant and not identity.issuer and (is_invited or identity.facts.ephemeral)
    return False


def _needs_rejoin(directory: Path, identity: Identity, token: Token) -> bool:
    """Whether a token may give a node of its cluster something new: a scope, a role, or an issuer's address."""
    if identity.issuer:
        return False
    return bool(identity.facts.scope) or _changes_role(directory, token) or not is_connected(directory)


def _changes_role(directory: Path, token: Token) -> bool:
    return token.role not in ("", stored_role(directory))


def _has_rights(identity: Identity, token: Token) -> bool:
    """Whether a node has a valid certificate from this token, or as a member of a cluster of that name."""
    scope = identity.facts.scope
    if time.time() > identity.facts.not_after:
        return False
    return scope.token_id == token.token_id if scope else identity.cluster == token.cluster


def is_connected(directory: Path) -> bool:
    """Return whether the agent reaches a peer. Raises CommandError if the agent is too old to be asked."""
    try:
        status = ask_within(directory, ANSWER_SECONDS, "status")
    except (CommandError, TimeoutError) as error:
        if code_of(error) is Code.UNSUPPORTED_REQUEST:
            raise
        return False
    return status["members"]["alive"] > 1 and not status["shut_out"]
