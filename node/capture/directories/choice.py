"""Chooses whether `put` stores a directory of many files as a snapshot or as an archive."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from node.context.context import AgentContext
from node.replicas.directories import marks
from node.streams.eligibility import needs_one_piece
from node.streams.writer import check_stream_name
from protocol.composites import Meta
from protocol.fleet import WATCH_KIND, Kind
from protocol.names import InvalidNameError, folder_name
from protocol.retention.versions.series import series_of
from storage.blobstore.access import real_root

if TYPE_CHECKING:
    from node.capture.directories.source import Scan

NAME_BYTES_MAX = 300  # the metadata of a conflict copy includes the name
AVERAGE_BYTES_MAX = 256 << 10  # with larger files, the costs per file no longer dominate


class Request(NamedTuple):
    """A directory to store."""

    kind: Kind
    name: str
    path: Path
    mark: int  # the directory's outline as the client sees it
    user: int  # 0 for root and the agent's user
    copies: int  # or domains, that the put waits for
    meta: Meta


async def why_archive(context: AgentContext, request: Request, is_free: bool, found: Scan | None = None) -> str:
    """Return why a directory must be stored as an archive, or "" if it can be a snapshot.

    `is_free` says that its name has nothing but snapshots. Ask before the scan, and again with its result, `found`.
    The scan itself raises NeedsArchive for an entry that no snapshot can hold.
    """
    if not is_free:
        return "its name already has an archive or a file"
    has_snapshots = bool(marks.snapshots_of(context.core.streams, request.name))
    if why := _name_obstacle(request.name) or _policy_obstacle(context, request, has_snapshots):
        return why
    if why := _cluster_obstacle(context):
        return why
    if request.path.is_relative_to(await asyncio.to_thread(real_root, context.store.root)):
        return "it is in the node's root"
    if found is None:
        return ""
    if found.mark != request.mark:
        return "the agent sees another directory at its path"
    if has_snapshots:
        return ""  # an archive would replace them, and send everything again
    if found.size > found.count * AVERAGE_BYTES_MAX:
        return f"its files average more than {AVERAGE_BYTES_MAX >> 10} KiB"
    if not await asyncio.to_thread(context.blobstore.space.can_spare, 2 * found.size):
        return "the disk cannot spare twice its size, for the packs and a plain directory"
    return ""


def _name_obstacle(name: str) -> str:
    """Return why a name cannot have snapshots, or "". It must fit into the record names of a stream."""
    try:
        check_stream_name(name)
    except InvalidNameError:
        return "its name cannot be that of a stream"
    if len(name.encode()) > NAME_BYTES_MAX:
        return f"its name has more than {NAME_BYTES_MAX} bytes"
    return ""


def _policy_obstacle(context: AgentContext, request: Request, has_snapshots: bool) -> str:
    """Return the setting of the kind or of the put that only an archive can satisfy, or "" if there is none."""
    kind = request.kind
    archive_name = folder_name(request.name)
    if kind.name == WATCH_KIND:
        return f"the kind {kind.name} is for watched directories"
    if kind.publishers:
        return f"the kind {kind.name} has `publishers`"
    if kind.newest_kept and series_of(archive_name) is not None:
        return f"it is a numbered checkpoint, and the kind {kind.name} has `keep`"
    if kind.expire_after_seconds is not None or kind.delete == "propagate":
        return f"the kind {kind.name} has `expire_after` or `delete: propagate`"
    if needs_one_piece(kind, is_declared=False):
        return f"the kind {kind.name} has `roles`, `send_to`, the `broadcast` strategy or a namespace per node"
    if not has_snapshots and context.core.streams.is_declared(archive_name):
        return "its name was pinned or broadcast as an archive"
    if request.copies > context.fleet.min_copies(kind, context.node):
        return "the put waits for more copies or domains than `min_copies`"
    return ""


def _cluster_obstacle(context: AgentContext) -> str:
    """Return why some part of this cluster could not handle a directory's snapshots, or "" if all can."""
    core = context.core
    if core.streams.has_backups():
        return "the cluster has a backup target, where programs read NAME.tar"
    if _has_shared_root(context):
        return "some nodes share a root"
    if core.ctx.scope is not None:
        return "this node is a guest"
    return ""


def _has_shared_root(context: AgentContext) -> bool:
    """Whether any two nodes share a root, whether or not the hosts file says so."""
    members = context.core.members
    stores = [members.own.store, *(member.store for member in members.alive.values())]
    is_declared = any(host.nfs_group for host in context.fleet.hosts.values())
    return context.store.shared or is_declared or len(set(stores)) < len(stores)
