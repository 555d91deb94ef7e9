"""Checks whether a client may read an artifact. The agent can read files below its root that a client cannot."""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.api.put_source import SOURCE_FIELD
from node.base.ipc.errors import EXIT_USAGE, ApiError
from protocol.errors import Code
from protocol.names import INCOMPLETE, called, is_folder, publication_path
from protocol.replication.user_files import PUT_FROM_ROOT_MARK
from protocol.values import LINK_MARK, Digest, Record, text_in
from storage.portable.link_targets import groups_of
from storage.portable.walk import ignore_error, walk

if TYPE_CHECKING:
    from node.agent.agent import Agent


async def require_readable(agent: Agent, record: Record, user: int, path: str = "") -> None:
    """Raise ApiError if the artifact, or the file at `path` inside it, is another user's private file on this node.

    Replicas and the agent's copies for `spore put` have no known owner and are always allowed.
    """
    if text_in(record.meta, SOURCE_FIELD) and PUT_FROM_ROOT_MARK not in record.meta:
        owners = {user, os.geteuid()}
    else:
        owners = {user}
    root = agent.blobstore.store.root
    newest = agent.manifest.versions(record.name)[:1]  # an older version survives only as the agent's copy
    places = _own_files(agent, record.digest) or [each for v in newest for each in _own_files(agent, v.digest)]
    linked = _linked_folder(agent, record)
    paths = [f"{place}{path}" for place in linked or places]
    if await asyncio.to_thread(_are_closed, root, paths, user, owners, bool(linked)):
        raise ApiError(
            f"{called(record.name)} is, or has, a private file of another user here; its owner or root may get it",
            EXIT_USAGE,
            code=Code.PERMISSION_DENIED,
        )


def _own_files(agent: Agent, digest: Digest) -> list[str]:
    return [place.path for place in agent.core.ctx.places(digest) if not (place.private or place.published)]


def _linked_folder(agent: Agent, record: Record) -> list[str]:
    """Return the source path of a directory artifact whose symlinks were followed; a lookup by digest misses it."""
    kind = agent.fleet.kind(record.kind)
    if kind is None or record.origin != agent.node or LINK_MARK not in record.meta or not is_folder(record.name):
        return []
    name = record.conflict_of or record.name.removesuffix(f"~{INCOMPLETE}")
    return [publication_path(name, record.origin, agent.node, kind.namespace == "node")]


def _are_closed(root: Path, paths: list[str], user: int, owners: set[int], follow_links: bool) -> bool:
    return bool(paths) and all(_is_closed(root, path, user, owners, follow_links) for path in paths)


def _is_closed(root: Path, path: str, user: int, owners: set[int], follow_links: bool) -> bool:
    """Whether a user has no rights to a path, to something in it, or to a directory between it and the root.

    What belongs to one of `owners` counts as the user's own.
    """
    groups = {os.getegid(), *groups_of(user)}  # the user has opened the socket, which has the agent's group
    parents = [f"{root}/{parent}" for parent in Path(path).parents[:-1]]
    for each in chain(parents, _all_in(f"{root}/{path}")):
        with suppress(OSError):  # the owner of a file that just disappeared is unknown
            status = os.stat(each, follow_symlinks=follow_links)
            rights = stat.S_IRWXG if status.st_gid in groups else stat.S_IRWXO
            if status.st_uid not in owners and not status.st_mode & rights:
                return True
    return False


def _all_in(path: str) -> Iterator[str]:
    yield path
    for _, entry in walk(path, ignore_error):
        yield entry.path
