"""Finds this user's nodes on this machine.

A data directory contains those of its second nodes, and the private nodes of `spore run --to`. Each one stands
for the whole machine. Only in a test cluster, whose data directories play machines, it stands for the nodes in it.
"""

import os
import re
import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from node.base.ipc.address import SECOND_NODES, SUCCESSOR, THROWAWAY_MARK, default_folder
from node.copying.mirror.endpoint.user_lists import DESTINATIONS, NODES, add_to_list, listed
from storage import presence

SYSTEM_FOLDER = Path("/var/lib/spore")  # the default of the Ansible role, and of spore-spot.sh for root
PRIVATE_NODES = "runs"
_PRIVATE_NAME = re.compile(r".+-[0-9a-f]{8}(\.\w*)?|\..+")  # a hidden one only reads, for one command


def is_private(directory: Path) -> bool:
    return directory.parent.name == PRIVATE_NODES and _PRIVATE_NAME.fullmatch(directory.name) is not None


def _is_node(directory: Path) -> bool:
    return presence.is_visible(directory / "identity/node.pem")


def _is_second(directory: Path) -> bool:
    """Whether this is the data directory of a second node. The first node may have been abandoned."""
    first = directory.parent.parent
    return directory.parent.name == SECOND_NODES and (_is_node(first) or os.path.islink(first / SUCCESSOR))


def outermost(directory: Path) -> Path:
    """Return the real path of the data directory that contains a node's."""
    directory = directory.resolve()
    while is_private(directory) or _is_second(directory):
        directory = directory.parent.parent
    return directory


def _users_default() -> list[Path]:
    with suppress(RuntimeError):  # the user has no home directory
        return [outermost(default_folder())]
    return []


def _users_nodes() -> set[Path]:
    return set(filter(presence.is_visible, [*_users_default(), *map(Path, listed(NODES))]))


def stands_for_machine(directory: Path) -> bool:
    """Whether a question to this node is about the whole machine. Raises OSError.

    A named data directory is in a test cluster if that cluster has a node on this machine with a loopback address.
    """
    top = outermost(directory)
    if top in (SYSTEM_FOLDER.resolve(), *_users_default()):
        return True
    if os.path.exists(top.parent / THROWAWAY_MARK):
        return False
    from node.base.host.tcp import LOOPBACK  # most commands need none of these
    from node.config import inspect_file
    from protocol.fleet import split_address

    for node, name in cluster_nodes(top, {top, *_users_nodes()}).items():
        fleet = inspect_file(node).fleet
        address = fleet.host(name).dial_address if fleet else None
        if address and LOOPBACK.fullmatch(split_address(address)[0]):
            return False
    return True


def cluster_nodes(directory: Path, candidates: Iterable[Path]) -> dict[Path, str]:
    """Return the names of those candidates that are in the same cluster as a node."""
    from node.peers.pki.identity import Identity, IdentityError

    names = {}
    for node in candidates:
        with suppress(IdentityError):  # no agent starts with such an identity
            other = Identity.load(node, now=0)
            if {*other.authorities} & {*Identity.load(directory, now=0).authorities}:
                names[node] = other.node
    return names


def note_node(directory: Path) -> None:
    """Let a `spore safe` for another data directory find this one. A hung home directory delays nothing."""

    def note() -> None:
        top = outermost(directory)
        if top not in _users_default() and not os.path.exists(top.parent / THROWAWAY_MARK):
            add_to_list(NODES, str(top))

    threading.Thread(target=note, name="spore-nodes", daemon=True).start()


def unrelated_places(directory: Path) -> list[Path]:
    """Return the user's data directories and mirror destinations that this one does not stand for. Raises OSError."""
    if stands_for_machine(directory):
        return []
    others = _users_nodes() - {outermost(directory)}
    in_use = [each for each in others if _is_node(each) or os.path.isdir(each / PRIVATE_NODES)]
    return sorted([*in_use, *map(Path, filter(os.path.exists, listed(DESTINATIONS)))])


def other_nodes(directory: Path) -> list[Path]:
    """Return the data directories of the nodes that are destroyed with this one. Raises OSError."""
    found = [outermost(directory)]
    if stands_for_machine(directory):
        found += _users_nodes()
    pending = [*found]
    while pending:
        outer = pending.pop()
        seconds = presence.entries(outer / SECOND_NODES)
        found += seconds
        found += [each for each in presence.entries(outer / PRIVATE_NODES) if not each.name.startswith(".")]
        pending += seconds  # a successor can have second nodes of its own
    return sorted({*filter(_is_node, found)} - {directory.resolve()})
