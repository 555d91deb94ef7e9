"""Takes this node out of its cluster for good, for `spore leave`.

The order keeps every step safe to interrupt: move the data, check that nothing depends on this machine, stop the agent,
have an issuer remove the node, and only then delete its keys. No artifact or user's file is deleted.
"""

import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

from node.base.ipc.address import SECOND_NODES, SOCKET_NAME, SUCCESSOR
from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows import shutdown_delay, systemctl, systemd
from node.commands.workflows.background import PEERS_SECONDS, ensure_agent
from node.commands.workflows.errors import row_code, usage_errors
from node.commands.workflows.joining import is_connected
from node.commands.workflows.lifecycle import stop_agent
from node.commands.workflows.offline import lock_directory
from node.commands.workflows.systemd_unit import Unit
from node.config import ConfigError
from node.config.errors import StartupError
from node.config.tunnel_routes import stored_tunnel, tunnel_routes
from node.peers.pki.identity import Identity, IdentityError
from node.peers.pki.issuer_client import IssuerRequestError, post_to_node
from node.peers.pki.load_node import load_node
from node.peers.pki.tls import IdentityContexts
from protocol import shell
from protocol.errors import Code

GOODBYE_SECONDS = 30.0  # for an issuer to learn that the agent has stopped
RETRY_SECONDS = 0.5
CHECK_SECONDS_MAX = 600.0  # the drain has moved the data, so the check only confirms copies


def leave_cluster(directory: Path, drain: Callable[[], object], deadline: float, ignore: list[str]) -> str:
    """Leave the cluster, and return the node's name. `drain` drains the node or raises. Raises CommandError."""
    with usage_errors(ConfigError, StartupError, IdentityError):
        identity, fleet = load_node(directory)
    unit = _removable_unit(directory)
    routes = tunnel_routes(fleet, stored_tunnel(directory))
    issuers = {
        name: routes.get(name, host.dial_address)
        for name, host in fleet.hosts.items()
        if host.issuer and host.dial_address
    }
    issuers.pop(identity.node, None)
    # An ephemeral node is not removed: nobody expects it back, and a removal would end the token that others share.
    persistent = not identity.facts.ephemeral
    ensure_agent(directory, PEERS_SECONDS)
    if persistent:
        _require_issuer(directory, identity, issuers)
    _hand_over(directory, drain, min(deadline, CHECK_SECONDS_MAX), ignore, persistent)
    if not (stopped := stop_agent(directory)).safe:
        why = "; ".join(stopped.reasons[:1])
        message = f"the agent has stopped, but this node has not left: {why}; run `spore leave` again"
        raise CommandError(message, code=Code.UNDER_REPLICATED)
    if unit:
        systemd.remove(unit)
    with usage_errors(writing=directory), lock_directory(directory, "something has started it again"):
        if persistent:
            _have_removed(identity, issuers)
        shutdown_delay.restore_limit()
        shutil.rmtree(identity.folder)
    return identity.node


def abandon_node(directory: Path) -> Path:
    """Give up a node whose cluster is lost, and return the second node that replaces it. Raises CommandError.

    Nothing is deleted. Without its `identity/` the directory is no longer a node, so `spore safe` does not ask it.
    """
    certificates = sorted(directory.glob(f"{SECOND_NODES}/*/identity/node.pem"), key=os.path.getmtime)
    if not certificates:
        raise CommandError(f"no node replaces the one at {directory}; join the new cluster first", EXIT_USAGE)
    if is_connected(directory):
        raise CommandError(f"the node at {directory} still reaches its cluster; use `spore leave`", EXIT_USAGE)
    successor = certificates[-1].parent.parent
    unit = _removable_unit(directory)
    stop_agent(directory, now=True)
    if unit:
        systemd.remove(unit)
    with usage_errors(writing=directory), lock_directory(directory, "something has started it again"):
        (directory / SOCKET_NAME).unlink(missing_ok=True)
        (directory / SUCCESSOR).unlink(missing_ok=True)
        (directory / SUCCESSOR).symlink_to(successor.relative_to(directory))
        # This comes last, because an interrupted command can be repeated only while the directory is a node.
        (directory / "identity").rename(directory / "identity.abandoned")
    return successor


def _removable_unit(directory: Path) -> Unit | None:
    unit = systemctl.installed_unit(directory)
    try:
        return unit if unit and unit.made_for() else None
    except CommandError:
        raise CommandError("Ansible manages this node; remove it with remove.yml", EXIT_USAGE) from None


def _require_issuer(directory: Path, identity: Identity, issuers: dict[str, str]) -> None:
    """Refuse to leave unless another issuer is up. It removes this node, and the cluster needs its CA key."""
    if any(peer["node"] in issuers and peer["state"] == "alive" for peer in ask(directory, "peers")):
        return
    if issuers:
        message = f"leaving needs a running issuer; start {' or '.join(issuers)}"
    else:
        message = (
            f"{identity.node} is the only issuer; run `spore config set hosts.NODE.issuer true` and "
            "`spore issuer NODE` first. To shut down the whole cluster, use `spore stop`"
        )
    raise CommandError(message, code=Code.ISSUER_UNAVAILABLE)


def _hand_over(
    directory: Path, drain: Callable[[], object], seconds: float, ignore: list[str], persistent: bool
) -> None:
    """Drain the node and check that the machine can be destroyed. On any failure, it accepts replicas again."""
    try:
        drain()
        verdict = ask(directory, "safe", deadline_seconds=seconds, ignore=ignore or None, elsewhere=[])
        if not verdict["safe"]:
            code = row_code(next(iter((*verdict["lost"], *verdict["unprotected"])), {}), Code.UNDER_REPLICATED)
            message = (
                f"this node has not left, because some data exists only here: {verdict['why']}; "
                "`spore safe` lists it, and --ignore accepts the loss of unprotected files"
            )
            raise CommandError(message, code=code)
        if persistent and (count := verdict["ephemeral_only"]):
            message = f"this node has not left: {count} artifacts would remain on ephemeral nodes only; add a node"
            raise CommandError(message, code=Code.EPHEMERAL_ONLY)
    except BaseException:
        with suppress(CommandError):
            ask(directory, "drain", undo=True)
        raise


def _have_removed(identity: Identity, issuers: dict[str, str]) -> None:
    """Ask the issuers to remove this node. One that still believes the agent is running answers 409."""
    contexts = IdentityContexts(identity, clock=time.time, revocations={})
    until, problems = time.monotonic() + GOODBYE_SECONDS, []
    for issuer, address in issuers.items():
        try:
            while (answer := post_to_node(contexts, issuer, address, "/v1/leave", b"")).status == HTTPStatus.CONFLICT:
                if time.monotonic() > until:
                    break
                time.sleep(RETRY_SECONDS)
            answer.checked_body()
            return
        except IssuerRequestError as error:
            problems.append(f"{issuer}: {error}")
    remove = shell.command("spore", "remove", identity.node)
    message = (
        f"the agent has stopped and no data depends on this node, but no issuer removed it ({'; '.join(problems)}); "
        f"run `{remove}` on an issuer. {identity.folder} is kept"
    )
    raise CommandError(message, code=Code.ISSUER_UNAVAILABLE)
