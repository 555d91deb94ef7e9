"""Makes this machine a node, if it is not one yet, with the token in $SPORE_TOKEN."""

from __future__ import annotations

import os
import re
import secrets
import socket
import time
from collections.abc import Callable
from pathlib import Path

from node.ipc.address import SOCKET_NAME
from node.ipc.errors import CommandError, NoAgentError
from protocol.errors import Code

TOKEN_VARIABLE = "SPORE_TOKEN"  # noqa: S105 - the name of a variable
RETRY_SECONDS = 2.0  # between attempts to reach an issuer; a new machine's network may come up late


def has_identity(directory: Path) -> bool:
    """Whether a data directory holds a node. A failed join leaves a key there, but no certificate."""
    return os.path.exists(directory / "identity/node.pem")


def join_if_needed(directory: Path, node: str | None, seconds: float, say: Callable[[str], None]) -> None:
    """Join the cluster with $SPORE_TOKEN, unless `directory` holds a node or an agent's socket.

    An unreachable issuer is retried for `seconds`. Raises CommandError.
    """
    if has_identity(directory) or os.path.exists(directory / SOCKET_NAME):
        return
    if not (token := os.environ.get(TOKEN_VARIABLE, "").strip()):
        raise NoAgentError(
            f"there is no node at {directory}; set ${TOKEN_VARIABLE} to a token from `spore token`, create a cluster "
            "with `spore init`, or keep the run in a bucket with --to"
        )
    from node.enrollment.join import JoinError, join_cluster

    name = node or _new_name()
    until = time.monotonic() + seconds
    while not has_identity(directory):  # another `spore run` on this machine may join first
        try:
            joined = join_cluster(token, directory, name, clock=time.time)
        except JoinError as error:
            if has_identity(directory):
                return
            if error.code is not Code.ISSUER_UNAVAILABLE or time.monotonic() > until:
                raise CommandError(str(error), code=error.code) from error
            time.sleep(RETRY_SECONDS)
        else:
            say(f"{name} joined cluster {joined.identity.cluster}")


def _new_name() -> str:
    """Return the hostname with a random suffix, because rented machines and containers often share a hostname."""
    host = re.sub(r"[^a-z0-9]+", "-", socket.gethostname().partition(".")[0].lower())[:40].strip("-")
    return f"{host or 'node'}-{secrets.token_hex(3)}"
