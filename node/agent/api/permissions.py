"""Checks whether a client may read an artifact. The agent can read files below its root that a client cannot."""

import asyncio
import os
import stat
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.api.put_source import SOURCE_FIELD
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.replicas.live import marks
from protocol.errors import Code
from protocol.names import INCOMPLETE, called, folder_name, is_composite, is_folder, publication_path
from protocol.replication.user_files import PUT_FROM_ROOT_MARK
from protocol.values import LINK_MARK, Record, text_in
from storage.blobstore.access import OWNER, PRIVATE, READ_BY_OTHERS, umask_of
from storage.portable.link_targets import groups_of
from storage.portable.walk import ignore_error, walk

if TYPE_CHECKING:
    from node.agent.agent import Agent


async def require_readable(agent: Agent, record: Record, user: int, path: str = "") -> None:
    """Raise ApiError if the artifact, or the file at `path` inside it, is another user's private file.

    The original decides if it is in this node's root, and otherwise the record does. `user` is 0 for root and the
    agent's user, who may read everything.
    """
    if not user or (OWNER, user) in record.meta:
        return
    is_put = text_in(record.meta, SOURCE_FIELD) and PUT_FROM_ROOT_MARK not in record.meta
    is_closed = _is_private(record, 0 if is_put else umask_of(record))
    is_open_stream = is_composite(record.name) and not is_closed  # a check for each part would walk all its files
    if not (is_put or is_open_stream):
        source = _source_path(agent, record)
        if paths := [f"{place}{path}" for place in source or _originals(agent, record)]:
            is_closed = await asyncio.to_thread(_are_closed, agent.blobstore.store.root, paths, user, bool(source))
    if is_closed:
        raise ApiError(
            f"{called(record.name)} is, or has, a private file of another user here; its owner or root may get it",
            EXIT_USAGE,
            code=Code.PERMISSION_DENIED,
        )


def require_access(is_allowed: bool, name: str, action: str) -> None:
    """Raise ApiError if a client may not act on a snapshot or a save."""
    if not is_allowed:
        message = f"{name} has private files of another user; their owner or root may {action}"
        raise ApiError(message, EXIT_USAGE, code=Code.PERMISSION_DENIED)


def _is_private(record: Record, umask: int) -> bool:
    """Whether a record shows that only the owner could read its original, or a file in that directory."""
    is_tree_index = is_composite(record.name) and not marks.is_paged(record)  # its own mode is that of the index
    mode = READ_BY_OTHERS if is_tree_index else marks.mode_of(record)
    return (PRIVATE, 1) in record.meta or not mode & ~umask & READ_BY_OTHERS


def _originals(agent: Agent, record: Record) -> list[str]:
    newest = agent.manifest.versions(record.name)[:1]  # an older version survives only as the agent's copy
    for version in (record, *newest):
        places = agent.core.ctx.places(version.digest)
        if paths := [place.path for place in places if place.is_users]:
            return paths
    return []


def _source_path(agent: Agent, record: Record) -> list[str]:
    """Return the source of a stream, or of a directory whose symlinks were followed. No digest leads to those."""
    name = record.conflict_of or record.name.removesuffix(f"~{INCOMPLETE}")
    if is_composite(record.name):
        stream = called(record.name)
        name = stream if marks.is_paged(record) else folder_name(stream)
    elif LINK_MARK not in record.meta or not is_folder(record.name):
        return []
    kind = agent.fleet.kind(record.kind)
    if kind is None or record.origin != agent.node:
        return []
    path = publication_path(name, record.origin, agent.node, kind.namespace == "node")
    return [path] if os.path.lexists(agent.blobstore.store.root / path) else []


def _are_closed(root: Path, paths: list[str], user: int, follow_links: bool) -> bool:
    return all(_is_closed(root, path, user, follow_links) for path in paths)


def _is_closed(root: Path, path: str, user: int, follow_links: bool) -> bool:
    """Whether a user has no rights to a path, to something in it, or to a directory between it and the root."""
    groups = {os.getegid(), *groups_of(user)}  # the user has opened the socket, which has the agent's group
    parents = [f"{root}/{parent}" for parent in Path(path).parents[:-1]]
    top = f"{root}/{path}"
    inside = (entry.path for _, entry in walk(top, ignore_error))
    for each in chain(parents, [top], inside):
        with suppress(OSError):  # the owner of a file that just disappeared is unknown
            status = os.stat(each, follow_symlinks=follow_links)
            rights = stat.S_IRWXG if status.st_gid in groups else stat.S_IRWXO
            if status.st_uid != user and not status.st_mode & rights:
                return True
    return False
