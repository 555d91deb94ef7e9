"""Loads a node's identity and hosts file from its data directory, for the agent and for offline commands."""

import time
from pathlib import Path

from node.config import HOSTS_FILE_NAME, load_fleet
from node.config.errors import StartupError
from node.peers.pki.identity import Identity, IdentityError
from node.peers.pki.issuer_revival import check_absence, expired_issuer, renew_own
from node.peers.pki.rejoin_advice import rejoin_advice
from protocol.fleet import Fleet


def load_node(directory: Path) -> tuple[Identity, Fleet]:
    """Load the identity and the hosts file, and check that they agree. An expired issuer renews its certificate.

    Raises StartupError, IdentityError, ConfigError, OSError.
    """
    fleet = load_fleet(directory / HOSTS_FILE_NAME)
    now = time.time()
    if (expired := expired_issuer(directory, now)) is not None:
        check_absence(expired, now)
        renew_own(expired, now)
    identity = Identity.load(directory, now=now, cluster=fleet.cluster)
    if identity.node not in fleet.hosts and not identity.facts.ephemeral:
        rejoin = rejoin_advice(directory, identity.facts)
        raise StartupError(
            f"node {identity.node} is not in {directory / HOSTS_FILE_NAME}; add it under hosts, or {rejoin}"
        )
    return identity, fleet


def why_cannot_start(directory: Path) -> str:
    """Return why a former member cannot start (an expired certificate, or removal from the hosts file), or ""."""
    now = time.time()
    try:
        if (expired := expired_issuer(directory, now)) is not None:
            check_absence(expired, now)
        else:
            load_node(directory)
    except StartupError as error:
        return str(error)
    except IdentityError as error:
        return str(error) if error.reason == "expired" else ""
    except Exception:  # `spore agent` reports all other problems
        return ""
    return ""
