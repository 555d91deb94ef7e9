"""Finds the node that stores a run in a cluster, and applies the token in $SPORE_TOKEN."""

import os
import time
from collections.abc import Callable
from pathlib import Path

from node.base.ipc.address import SOCKET_NAME
from node.base.ipc.errors import NoAgentError
from node.commands.workflows.background import has_identity
lazy from node.commands.workflows.joining import Joining, TokenNotAppliedError

TOKEN_VARIABLE = "SPORE_TOKEN"  # noqa: S105 - the name of a variable


def join_if_needed(directory: Path, node: str | None, seconds: float, say: Callable[[str], None]) -> Path:
    """Return the data directory of the run's node. An unreachable issuer is retried for `seconds`.

    Raises CommandError. If a node exists and the token is invalid, the run tries the rights that the node has.
    """
    is_node = has_identity(directory)
    token = os.environ.get(TOKEN_VARIABLE, "").strip()
    is_managed_by_others = os.path.exists(directory / SOCKET_NAME) and not is_node  # a sidecar, or another user's
    if is_managed_by_others or (is_node and not token):
        return directory
    if not token:
        raise NoAgentError(
            f"there is no node at {directory}; set ${TOKEN_VARIABLE} to a token (with --guest for a rented machine), "
            "create a cluster with `spore init`, or keep the run in a bucket with --to"
        )
    try:
        return Joining(token, node, say, time.monotonic() + seconds).apply(directory)
    except TokenNotAppliedError as error:
        say(f"warning: {error}")
        return error.directory
