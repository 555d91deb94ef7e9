"""Who a node is, by the files of its folder: for an agent that starts or reloads, and for commands that find none."""

from __future__ import annotations

import time
from pathlib import Path

from node.config import HOSTS_FILE_NAME, load_fleet
from node.config.errors import StartupError
from node.pki.identity import Identity, IdentityError
from protocol.fleet import Fleet


def load_node(directory: Path) -> tuple[Identity, Fleet]:
    """Identity and hosts file, as far as they go together. Raises StartupError, IdentityError, ConfigError."""
    fleet = load_fleet(directory / HOSTS_FILE_NAME)
    identity = Identity.load(directory, now=time.time(), cluster=fleet.cluster)
    if identity.node not in fleet.hosts and not identity.facts.ephemeral:
        raise StartupError(
            f"node {identity.node} is not in {directory / HOSTS_FILE_NAME}; add it under hosts, or join with an "
            "ephemeral token"
        )
    return identity, fleet


def shut_out(directory: Path) -> str:
    """Why no agent can start there any more, though one could: its certificate has expired, or the hosts file has lost
    it."""
    try:
        load_node(directory)
    except StartupError as error:
        return str(error)
    except IdentityError as error:
        return str(error) if error.reason == "expired" else ""
    except Exception:  # what is wrong besides, `spore agent` says
        return ""
    return ""
