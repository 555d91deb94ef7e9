"""Operations on a node that holds the CA key: creating join tokens, sharing the key, and rotating the CA."""

import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet
from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, CommandError
from node.pki.identity import Identity, IdentityError
from node.pki.issuer_client import IssuerRequestError
from node.pki.rotation import STEPS, behind
from node.pki.second_issuer import send_key
from node.pki.tokens import TOKENS_FILE, TokenError, TokenStore, TokenStoreDamagedError
from node.workflows.errors import usage_errors
from protocol.errors import Code, code_of


def create_token(directory: Path, ttl: float, uses: int, ephemeral: bool) -> dict[str, Any]:
    """Create a join token directly on disk, in the agent's response format. A file lock guards against the agent."""
    now = time.time()
    with usage_errors(ConfigError, IdentityError, TokenError, TokenStoreDamagedError, writing=directory):
        fleet = load_fleet(directory / HOSTS_FILE_NAME)
        identity = Identity.load(directory, now=now, cluster=fleet.cluster)
        if not identity.issuer:
            issuers = ", ".join(name for name, host in sorted(fleet.hosts.items()) if host.issuer)
            where = f"on {issuers}" if issuers else "where `spore init` was run"
            raise CommandError(f"{identity.node} does not hold the cluster's key; run this {where}", EXIT_USAGE)
        address = fleet.host(identity.node).dial_address
        if address is None:
            raise CommandError(f"{identity.node} has no address in {directory / HOSTS_FILE_NAME}; add it", EXIT_USAGE)
        token = TokenStore(identity.folder / TOKENS_FILE).create(
            ttl_seconds=ttl,
            uses=uses,
            ephemeral=ephemeral,
            addresses=[address],
            ca_pin=identity.ca_pin,
            cluster=fleet.cluster,
            issuer=identity.node,
            now=now,
        )
    return {"token": token, "expires_at": now + ttl, "uses": uses, "ephemeral": ephemeral}


def add_issuer(directory: Path, node: str) -> None:
    """Send the CA key to `node`."""
    try:
        with usage_errors(ConfigError, IdentityError):
            host = load_fleet(directory / HOSTS_FILE_NAME).host(node)
            if not host.issuer or not host.dial_address:
                message = f"{node} needs `issuer: true` and an address in {directory / HOSTS_FILE_NAME}"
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
    with suppress(CommandError, IdentityError, OSError), Client(directory) as client:
        seen = {row["node"]: row.get("authorities", "") for row in client.ask("peers") if row["state"] != "removed"}
        return behind(Identity.load(directory, now=time.time()), seen)
    return []
