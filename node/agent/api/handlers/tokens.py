"""Creates, lists and revokes join tokens, and opens the SSH tunnels of invited machines."""

import asyncio
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from node.agent.agent import Agent
from node.agent.enrollment.configuration import require_issuer
from node.agent.enrollment.invitations import Terms, create_token, join_command, token_row, token_rows, with_quota
from node.agent.enrollment.ssh_session import Login, SshError
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.requests import are_strings
from node.base.ipc.routes import Seconds, Size, owner_command
from node.config.tunnel_routes import port_for
from node.context import procedures
from node.peers.pki.tokens import TokenError, TokenStoreDamagedError
from protocol import shell
from protocol.errors import Code
from protocol.guests.quotas import changed_quota, set_quota
from protocol.scope import ScopeError, check_quota, token_of

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import Invitation, NewToken, SshTunnel, TokenQuota, TokenRow

INVITE_SECONDS = 3600.0  # fixed, because the dashboard offers this request and its URL may leak


@dataclass(frozen=True)
class TokenHandler:
    """Handles the requests about join tokens. Only an issuer answers them."""

    agent: Agent

    @owner_command  # Creates a join token.
    async def token(
        self,
        ttl_seconds: Seconds,  # the token's lifetime
        uses: Annotated[int, 1_000_000] = 1,  # the number of nodes that may join
        ephemeral: bool = False,  # the nodes are ephemeral
        guest: bool = False,  # the nodes are guests
        read: list[str] | None = None,  # globs that a guest may read
        write: list[str] | None = None,  # globs that a guest may write
        quota_bytes: Size | None = None,  # what the token's guests may store together; 2 TB by default
        role: str | None = None,  # the role of nodes that the hosts file does not list
        tunnel_port: Annotated[int, 65_535] = 0,  # the `port` of the SSH tunnels through which the nodes join
    ) -> NewToken:
        readable = read or ()
        writable = write or ()
        globs = [*readable, *writable]
        if not are_strings(globs) or (not guest and (globs or quota_bytes is not None)):
            raise ApiError("token: `read` and `write` are lists of globs, and a scope needs `guest`", EXIT_USAGE)
        terms = Terms(ttl_seconds, uses, ephemeral, guest, readable, writable, quota_bytes, role, tunnel_port)
        return await self._create(terms)

    @owner_command  # Creates a token for one persistent node, valid for an hour.
    async def invite(self) -> Invitation:
        """Create a token for one persistent node, and return it with the command that uses it."""
        facts = await self._create(Terms(INVITE_SECONDS))
        return {**facts, "command": join_command(facts["token"])}

    # Opens an SSH tunnel through which a machine reaches the cluster, and maintains it until it is closed.
    @owner_command
    async def open_ssh_tunnel(
        self,
        host: str,  # the tunnel's name
        ssh_arguments: list[str],  # the options and the destination for `ssh`
        port: Annotated[int, 65_535] = 0,  # this node's port on the machine; 0: the same as for other machines
        path: str = "",  # `PATH` for `ssh`
        auth_socket: str = "",  # `SSH_AUTH_SOCK` for `ssh`
    ) -> SshTunnel:
        agent = self.agent
        require_issuer(agent)
        if not agent.host.dial_address:
            configure = shell.command(
                "spore", "config", "set", f"hosts.{agent.node}.address", f"HOST:{agent.listener.port}"
            )
            remedy = f"run `{configure}` with its private one"
            raise ApiError(f"{agent.node} has no address, so no node would dial it; {remedy}", EXIT_USAGE)
        port = port or port_for(f"{agent.contexts.identity.ca_pin} {agent.node}")  # clusters may share a machine
        with as_api_error(SshError):
            return await agent.ssh_tunnels.open(Login(host, list(map(str, ssh_arguments)), port, path, auth_socket))

    @owner_command  # Closes an SSH tunnel, and lists the others.
    async def close_ssh_tunnel(
        self,
        host: str,  # the tunnel's name
    ) -> list[SshTunnel]:
        if not await self.agent.ssh_tunnels.close(host):
            raise ApiError(f"there is no tunnel to {host}; `spore status` lists the tunnels", code=Code.NOT_FOUND)
        return self.agent.ssh_tunnels.facts()

    async def _create(self, terms: Terms) -> NewToken:
        agent = self.agent
        require_issuer(agent)
        address = agent.host.dial_address or f"127.0.0.1:{agent.listener.port}"
        identity, revocations = agent.contexts.identity, dict(agent.revocations)
        with as_api_error(ScopeError, TokenError, TokenStoreDamagedError, exit_code=EXIT_USAGE):
            facts = await asyncio.to_thread(
                create_token, identity, agent.fleet, terms, address=address, now=time.time(), revocations=revocations
            )
        await agent.enrollment.tokens.exchange()
        return facts

    @owner_command  # Lists the tokens of all issuers.
    async def tokens(self) -> list[TokenRow]:
        require_issuer(self.agent)
        await self.agent.enrollment.tokens.exchange()
        with as_api_error(TokenStoreDamagedError):
            rows = await asyncio.to_thread(token_rows, self.agent.token_store, time.time(), self.agent.exposures)
        return [self._with_quota(row) for row in rows]

    def _with_quota(self, row: TokenRow) -> TokenRow:
        return with_quota(row, changed_quota(self.agent.core.ctx, row["id"]))

    @owner_command  # Changes a guest token's quota.
    async def update_token(
        self,
        token: str,  # the beginning of its id
        quota_bytes: Size,  # the new quota
    ) -> TokenQuota:
        """Set the quota of the guest token whose id begins with `token`. Its guests may outlast its entry."""
        with as_api_error(ScopeError, exit_code=EXIT_USAGE):
            check_quota(quota_bytes)
        known = {row["id"] for row in await self.tokens() if row["guest"]}
        known.update(map(token_of, self.agent.core.members.guests.values()))
        meant = [token_id for token_id in known if token and token_id.startswith(token.lower())]
        if len(meant) != 1:
            found = "the ids of several guest tokens begin" if meant else "no guest token's id begins"
            raise ApiError(f"{found} with {token[:16]!r}; `spore token list` shows the ids", EXIT_USAGE)
        await procedures.declare(self.agent, set_quota(meant[0], quota_bytes))
        return {"id": meant[0], "quota_bytes": quota_bytes}

    @owner_command  # Revokes a token.
    async def revoke_token(
        self,
        token: str,  # the beginning of its id
    ) -> TokenRow:
        """Revoke the token whose id begins with `token`. The nodes that joined with it remain members."""
        agent = self.agent
        require_issuer(agent)
        await agent.enrollment.tokens.exchange()
        with as_api_error(TokenError, TokenStoreDamagedError, exit_code=EXIT_USAGE):
            token_id, entry = await asyncio.to_thread(agent.token_store.revoke, token)
        await agent.enrollment.tokens.exchange()
        return self._with_quota(token_row(token_id, entry, time.time(), agent.exposures))
