"""Finds the files that should have left their paths, and asks the core to remove them. Runs on the event loop."""

import asyncio
import os
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from protocol.errors import Code, Reason
from protocol.events import ReviewPaths, Withdrawn
from protocol.names import called, folder_name, is_folder_path
from protocol.replication.path_rule import files_of, names_at, records_at
from protocol.values import Place, State
from storage.archive.tree import read_tree
from storage.blobstore.safe_paths import matches_status

if TYPE_CHECKING:
    from pathlib import Path

    from node.base.ipc.json_types.nodes import UndeliveredFile
    from node.context.context import AgentContext
    from node.replicas.assembler import Assembler

TRACKED_MAX = 100  # as many as `status` lists; the core is asked to remove the others too
RETRY_SECONDS = 30.0  # each failed removal is logged
DELETED = "its version was deleted, has expired or is not among the kind's `newest`"
STILL_OPEN = Reason(Code.FILE_IN_USE, f"{DELETED}, but a program has this database open; close it")
UNEXPLAINED = Reason(Code.NOT_FOUND, "no artifact has this replica; delete it, or store it again with `spore put`")


@dataclass(frozen=True, slots=True)
class _Extra:
    name: str  # empty if no name accounts for the file
    why: Reason
    since: float  # monotonic, like `reviewed_at`
    reviewed_at: float


class ExtraFiles:
    def __init__(self, context: AgentContext, assemblers: Collection[Assembler]) -> None:
        self._assemblers = assemblers
        self._context = context
        self._found: dict[str, _Extra] = {}  # by path

    def rows(self, seconds_min: float) -> list[UndeliveredFile]:
        """Describe the files that have been extra for some time, the oldest first."""
        now = time.monotonic()
        rows: list[UndeliveredFile] = []
        found = dict(self._found)
        for assembler in self._assemblers:
            for name, path, since in assembler.leftovers():
                found[path] = _Extra(name, assembler.trouble_of(name) or STILL_OPEN, since, now)
        for path, extra in sorted(found.items(), key=lambda item: item[1].since)[:TRACKED_MAX]:
            seconds = round(now - extra.since, 1)
            if seconds >= seconds_min:
                name = called(extra.name)
                why = extra.why
                rows.append(
                    {"name": name, "path": path, "state": "extra", "seconds": seconds, "code": why.code, "why": why}
                )
        return rows

    async def check_names(self, names: Iterable[str]) -> None:
        """Check the paths of these artifacts."""
        ctx = self._context.core.ctx
        forms = (form for name in names for form in (name, folder_name(name)))
        await self.check([place.path for form in forms for place in files_of(ctx, form)])

    async def check_again(self) -> None:
        await self.check(list(self._found))

    async def check(self, paths: Collection[str]) -> None:
        """Check up to a page of paths."""
        context = self._context
        names = self._extra_among(paths)
        causes: dict[Place, Reason | None] = {}

        def explain() -> dict[Place, Reason | None]:
            return {place: _cause(context.store.root, place, name) for place, name in names.items()}

        if names:
            causes = await context.store_monitor.unless_hanging(lambda: asyncio.to_thread(explain), causes)
        before = {path: self._found.pop(path, None) for path in paths}
        for place, why in causes.items():
            if why is None:
                continue
            if why.code is Code.CONFLICT and self._has_live_name(place.path):
                context.post(Withdrawn(place, f"{place.path} was replaced"))
            else:
                self._note(place.path, names[place], why, before[place.path])

    def _has_live_name(self, path: str) -> bool:
        """Whether a changed file may be a newer version that a root peer has published."""
        return any(record.state is State.LIVE for record in records_at(self._context.core.ctx, path)[:1])

    def _extra_among(self, paths: Collection[str]) -> dict[Place, str]:
        """Return the files that no name claims, each with the name that it had, if that is known."""
        ctx = self._context.core.ctx
        rule = self._context.core.replica_paths
        ctx.catalog.expect([name for path in paths for name in names_at(ctx, path)], paths=paths)
        names = {}
        for place in filter(None, map(ctx.place, paths)):
            if version := rule.extra_version(place):
                names[place] = version.name
            elif rule.is_unexplained(place) and not ctx.catalog.sharers(place.digest):
                names[place] = ""
        return names

    def _note(self, path: str, name: str, why: Reason, before: _Extra | None) -> None:
        now = time.monotonic()
        since = before.since if before else now
        reviewed_at = now
        if before and now - before.reviewed_at < RETRY_SECONDS:
            reviewed_at = before.reviewed_at
        elif name:
            self._context.post(ReviewPaths((name,)))
        if len(self._found) < TRACKED_MAX:
            self._found[path] = _Extra(name, why, since, reviewed_at)


def _cause(root: Path, place: Place, name: str) -> Reason | None:
    """Return why a file is still at its path, with the remedy, or None if it is gone. It blocks."""
    path = root / place.path
    try:
        if is_folder_path(place.path):
            is_unchanged = read_tree(path).mark == place.inode
        else:
            is_unchanged = matches_status(place, os.lstat(path))
    except OSError:
        return None
    if not name:
        return UNEXPLAINED
    if not is_unchanged:
        return Reason(Code.CONFLICT, f"{DELETED}, but a program has changed this copy; move or delete it")
    if not os.access(path.parent, os.W_OK | os.X_OK):
        return Reason(Code.PERMISSION_DENIED, f"{DELETED}; let the agent's user write to {path.parent}")
    return Reason(Code.IO_ERROR, f"{DELETED}, but the agent could not remove it; see `spore logs`")
