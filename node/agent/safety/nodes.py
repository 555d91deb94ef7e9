"""Finds this user's nodes on this machine.

A data directory contains those of its second nodes, and the private nodes of `spore run --to`. The user's default
directory and that of an installed node stand for the whole machine. Any other one stands only for the nodes in it, so
that one host can run a test cluster.
"""

from __future__ import annotations

import os
import re
import threading
from contextlib import suppress
from pathlib import Path

from node.base.ipc.address import SECOND_NODES, SUCCESSOR, THROWAWAY_MARK, default_folder
from node.external.mirror.endpoint.user_lists import DESTINATIONS, NODES, add_to_list, listed

SYSTEM_FOLDER = Path("/var/lib/spore")  # the default of the Ansible role, and of spore-spot.sh for root
PRIVATE_NODES = "runs"
_PRIVATE_NAME = re.compile(r".+-[0-9a-f]{8}(\.\w*)?|\..+")  # a hidden one only reads, for one command


def is_private(directory: Path) -> bool:
    return directory.parent.name == PRIVATE_NODES and _PRIVATE_NAME.fullmatch(directory.name) is not None


def _is_node(directory: Path) -> bool:
    return os.path.exists(directory / "identity/node.pem")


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


def is_default(directory: Path) -> bool:
    return outermost(directory) in (SYSTEM_FOLDER.resolve(), *_users_default())


def note_node(directory: Path) -> None:
    """Let a `spore safe` that names no data directory find this one. A hung home directory delays nothing."""

    def note() -> None:
        top = outermost(directory)
        if top not in _users_default() and not os.path.exists(top.parent / THROWAWAY_MARK):
            add_to_list(NODES, str(top))

    threading.Thread(target=note, name="spore-nodes", daemon=True).start()


def unrelated_places(directory: Path) -> list[Path]:
    """Return the user's data directories and mirror destinations that this one does not stand for. Raises OSError."""
    if is_default(directory):
        return []
    others = {*_users_default(), *map(Path, listed(NODES))} - {outermost(directory)}
    in_use = [each for each in others if _is_node(each) or os.path.isdir(each / PRIVATE_NODES)]
    return sorted([*in_use, *map(Path, filter(os.path.exists, listed(DESTINATIONS)))])


def other_nodes(directory: Path) -> list[Path]:
    """Return the data directories of the nodes that are destroyed with this one. Raises OSError."""
    found = [outermost(directory)]
    if is_default(directory):
        found += filter(os.path.exists, [*_users_default(), *map(Path, listed(NODES))])
    pending = [*found]
    while pending:
        outer = pending.pop()
        seconds = [*outer.glob(f"{SECOND_NODES}/*")]
        found += [*seconds, *outer.glob(f"{PRIVATE_NODES}/[!.]*")]
        pending += seconds  # a successor can have second nodes of its own
    return sorted(filter(_is_node, {*found} - {directory.resolve()}))
