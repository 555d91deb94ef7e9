"""Counts the existing files that a new hosts file would delete or strand, and finds the tokens that lack its kinds.

A file is stranded if its path no longer maps to its name. Its copies then keep their old content, because its next
version gets another name or none.
"""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from node.agent.api.snapshots import described, reads_as_directory, visible_artifacts
from node.base.files.paths import with_parents
from node.base.render.text import counted, in_bytes
from node.ingest.root.checkpoints.matcher import ANY_FILE
from node.ingest.root.patterns import KindPatterns
from node.peers.pki.tokens import TokenStoreDamagedError
from protocol.fleet import BUILT_IN_KINDS, Fleet, Kind
from protocol.names import called
from protocol.placement.roles import scope_notice
from protocol.retention.expiry_preview import ExpiryPreview, may_expire_more
from protocol.scope import parse_scope, token_of
from protocol.values import Record

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from node.base.ipc.json_types.nodes import ConfigEffect

UNIT_SECONDS = {"day": 86_400, "hour": 3_600, "minute": 60}
STRANDED = "Their copies get no further updates, and a new node may not receive them"


class _Paths:
    """The globs of one hosts file, compiled as for the watcher."""

    def __init__(self, fleet: Fleet) -> None:
        kinds = fleet.kinds
        stated_folders = {kind.name: kind.folders for kind in kinds}
        self._files = KindPatterns.of_files(fleet)
        self._folders = KindPatterns(stated_folders, {kind.name: kind.usual_folders for kind in kinds})
        self._stated_folders = KindPatterns(stated_folders)

    def kind_of(self, path: str, is_directory: bool) -> str | None:
        """Return the kind of the artifact at a path, or None if it is none, or only a part of a directory artifact."""
        parents = with_parents(path)[:-1]
        if any(map(self._stated_folders.kind_of, parents)):
            return None
        if not is_directory:
            return self._files.kind_of(path)
        return self._folders.kind_of(path) or self._files.kind_of(path) or self._files.kind_of(f"{path}/{ANY_FILE}")


class _Stranding:
    """Compares the names that two hosts files give to a path."""

    def __init__(self, before: Fleet, after: Fleet) -> None:
        self._after = after
        self._paths_before = _Paths(before)
        self._paths_after = _Paths(after)
        self.is_possible = _naming(before) != _naming(after)

    def strands(self, kind: Kind, record: Record) -> bool:
        """Whether an artifact loses its name. One that was put from an unmatched path needs only its kind."""
        successor = self._after.kind(kind.name)
        if successor is None or successor.namespace != kind.namespace:
            return True
        path = called(record.name).split("/", 2 if kind.namespace == "node" else 1)[-1]
        is_directory = reads_as_directory(record)
        was_matched = self._paths_before.kind_of(path, is_directory) == kind.name
        return was_matched and self._paths_after.kind_of(path, is_directory) != kind.name


def _naming(fleet: Fleet) -> list[object]:
    """Return the settings that map paths to names."""
    return [(kind.name, kind.namespace, kind.paths, kind.usual, kind.folders, kind.replicas) for kind in fleet.kinds]


async def effects_of(agent: Agent, after: Fleet) -> list[ConfigEffect]:
    """Return what a hosts file would do to the artifacts that this node knows, with one row per kind and effect."""
    before = agent.fleet
    stranding = _Stranding(before, after)
    expiry = ExpiryPreview(agent.core.policy, agent.core.anti_entropy, after)
    is_paused = not agent.core.members.policies_agree()  # this node may have reloaded a window that is not in force
    effects = []
    kinds = {**BUILT_IN_KINDS, **{kind.name: kind for kind in before.kinds}}
    for kind in kinds.values():
        successor = after.kind(kind.name)
        if successor and successor.expire_after_seconds and (is_paused or may_expire_more(kind, successor)):
            window = _spelled_out(successor.expire_after_seconds)
            message = f"expire_after is {window}, which deletes the copies of {{}} on all nodes"
            effects += await _effect(agent, kind, "deleted", expiry.deletes, message)
        if stranding.is_possible:
            cause = "its paths or names change" if successor else "it is removed or renamed"
            message = f"{cause}, which strands {{}}. {STRANDED}"
            effects += await _effect(agent, kind, "stranded", partial(stranding.strands, kind), message)
    return effects


async def _effect(
    agent: Agent, kind: Kind, effect: str, applies: Callable[[Record], bool], message: str
) -> list[ConfigEffect]:
    """Count the artifacts of a kind to which an effect applies. Their number replaces `{}` in `message`."""
    count = 0
    size_bytes = 0
    example = ""
    async for page in visible_artifacts(agent, f"{kind.name}/*"):
        for record in filter(applies, (listed.record for listed in page)):
            count += 1
            size_bytes += described(agent, record)["size"]
            example = example or called(record.name)
    if not count:
        return []
    files = f"{counted(count, 'existing file')} ({in_bytes(size_bytes)}, such as {example})"
    text = f"kind {kind.name}: {message.format(files)}"
    return [{"kind": kind.name, "effect": effect, "artifacts": count, "bytes": size_bytes, "message": text}]


async def token_warnings(agent: Agent, fleet: Fleet) -> list[str]:
    """Name the tokens that lack a kind of their role, if they still admit guests or have live ones."""
    try:
        entries = await asyncio.to_thread(agent.token_store.entries)
    except (TokenStoreDamagedError, OSError) as error:
        return [f"the tokens cannot be compared with the kinds: {error}"]
    members = agent.core.members
    in_use = {token_of(row) for node, row in members.guests.items() if members.is_alive(node)}
    warnings = []
    for token_id, entry in entries.items():
        if entry.scope and entry.role and (token_id in in_use or entry.state(time.time(), agent.exposures) == "valid"):
            warnings.append(scope_notice(fleet, token_id, entry.role, parse_scope(entry.scope)))
    return list(filter(None, warnings))


def _spelled_out(seconds: float) -> str:
    """Name a duration's unit in full, because the user may have meant months by `m`, or days by no unit."""
    for unit, unit_seconds in UNIT_SECONDS.items():
        if seconds % unit_seconds == 0:
            return counted(int(seconds // unit_seconds), unit)
    return counted(round(seconds), "second")
