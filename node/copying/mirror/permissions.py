"""Confines other nodes' syncs to the configured `workspace` and `allowed_paths`, and hides spore's own files."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

from node.copying.mirror.endpoint.access import NONE, READ, WRITE, Access, is_within
from protocol.fleet import Routing
from protocol.names import OWN_FOLDER

if TYPE_CHECKING:
    from node.context.context import AgentContext

FLOOR_SHARE = 1.25  # times `min_free_bytes`: mirrors stop well before the node rejects its own artifacts


def workspace_of(routing: Routing, directory: Path) -> str:
    return os.path.realpath(directory / os.path.expanduser(routing.workspace))


def node_access(context: AgentContext) -> Access:
    """Return the permissions that this node's hosts file gives to mirrors, transfers and mounts."""
    holds_copies = not context.fleet.host(context.node).excluded
    return access_of(context.fleet.routing_for(context.node), context.directory, context.store.root, holds_copies)


def access_of(routing: Routing, directory: Path, root: Path, holds_copies: bool) -> Access:
    """Build a remote sync's permissions. Artifact storage is never writable, and the agent's own files are hidden."""
    own, store = os.path.realpath(directory), os.path.realpath(root)
    home = workspace_of(routing, directory)
    stated = {
        os.path.realpath(directory / os.path.expanduser(path)): WRITE if writable else READ
        for path, writable in sorted(routing.allowed_paths, reverse=True)  # the stricter of two entries for a path wins
    }
    stated[home] = WRITE
    stated[store] = Access(home, stated).right(store)
    open_in_own = (store, f"{own}/{Routing().workspace}")
    closed = (os.path.realpath(directory / "identity"), f"{store}/{OWN_FOLDER}")
    rights = {}
    for path, right in (stated | dict.fromkeys((own, *closed), NONE)).items():
        hidden = is_within(path, own) and not any(is_within(path, each) for each in open_in_own if is_within(each, own))
        if hidden or any(is_within(path, each) for each in closed):
            rights[path] = NONE
        else:
            rights[path] = min(right, READ) if is_within(path, store) else right
    return Access(
        home,
        rights,
        free_bytes_min=int(routing.min_free_bytes * FLOOR_SHARE),
        capped_device=os.stat(store).st_dev if holds_copies else -1,
        cap_percent=routing.disk_cap_percent,
    )
