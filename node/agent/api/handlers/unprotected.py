"""Lists the files in the storage root that are not replicated, and suggests configuration that would cover them."""

import glob
import json
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.safety.advice import name_for
from node.base.ipc.routes import command
from node.ingest.root.unmatched import glob_of
from node.ingest.root.unprotected import WAITING, Group
from protocol import shell
from protocol.errors import Code, Reason
from protocol.fleet import BUILT_IN_KINDS, RESERVED_KIND, WATCH_KIND
from protocol.steps import lowercase_name
from storage.blobstore.access import real_root

ROWS_MAX = 1_000  # the largest groups; the totals include all
NAMED_MAX = 20  # more top-level files than this are dismissed by their extensions, to keep the command short
KIND_CHARACTERS_MAX = 28  # a kind's name has at most 32, and may need a numeric suffix
NOT_SCANNED = r.Unprotected(files=0, bytes=0, complete=False)
WAL_FULL = Reason(Code.WAL_FULL, "waits for space in the write-ahead log")


@dataclass(frozen=True)
class UnprotectedHandler:
    """Handles the `unprotected` request, which lists the files in the storage root that are not replicated."""

    agent: Agent

    @command  # Lists the files in the root and in watched directories that are not replicated.
    async def unprotected(self) -> r.Unprotected:
        sums, groups = await self._survey(scan=True)
        return {**sums, "groups": self.rows(groups)}

    def rows(self, groups: list[Group]) -> list[r.UnprotectedGroup]:
        lines = kind_lines(groups, [kind.name for kind in self.agent.fleet.kinds])
        return [self._group(*each) for each in zip(groups, lines, strict=True)]

    async def unprotected_sum(self) -> r.Unprotected:
        """Return the count and bytes of unreplicated files that the last scan found, for `spore status`."""
        return (await self._survey(scan=False))[0]

    async def _survey(self, *, scan: bool) -> tuple[r.Unprotected, list[Group]]:
        watcher = self.agent.ingestor.watcher
        if watcher is None:  # the agent is starting
            return NOT_SCANNED, []
        found = await watcher.unprotected.now(watcher.rescan if scan else None)
        watched = self.agent.watches.unprotected()
        files = found.files + len(watched)
        sums: r.Unprotected = {"files": files, "bytes": found.size_bytes, "complete": found.complete}
        return sums, [*found.groups, *watched][:ROWS_MAX]

    def _group(self, group: Group, line: str) -> r.UnprotectedGroup:
        row: r.UnprotectedGroup = {
            "folder": group.folder,
            "whole": group.whole,
            "files": group.files,
            "bytes": group.size_bytes,
            "reason": group.reason,
            "why": WAL_FULL if group.why is WAITING and self.agent.committer.waits_seconds() else group.why,
            "since": group.since,
            "example": group.example,
            "add": line,
            "ignore": _patterns_of(group),
        }
        if group.remedy:
            row["remedy"] = group.copying_remedy if self._may_be_protected(group.target) else group.remedy
        if group.watch:
            row["watch"] = group.watch
        elif group.is_movable:
            row["watch"] = self._watch_command(self.agent.store.root / group.folder)
        return row

    def _may_be_protected(self, folder: str) -> bool:
        """Whether a directory is in or around the root or a watched directory."""
        watched = (watch.registration.path for watch in self.agent.watches.active.values())
        places = (os.fspath(real_root(self.agent.store.root)), *watched)
        return any(os.path.commonpath([folder, place]) in (folder, place) for place in places)

    def _watch_command(self, folder: Path) -> str:
        """Return the shell command that protects a directory. It must leave the places where spore itself writes."""
        moved = "~/" + shell.command(folder.name)
        command = f"{shell.command('mv', '-iT', folder)} {moved} && {shell.command('spore', 'watch')} {moved}"
        if self.agent.core.ctx.scope:
            command += " " + shell.command("--name", name_for(self.agent, WATCH_KIND, str(folder)))
        return command


def _patterns_of(group: Group) -> list[str]:
    """Return the ignore patterns that dismiss a group. For top-level files, `*` would dismiss all other groups too."""
    if group.ignore or group.files == 1:
        return [group.ignore or glob.escape(group.example)]
    if group.folder:
        return [os.path.join(glob.escape(group.folder), "*")]
    patterns = {glob.escape(name) if group.files <= NAMED_MAX else glob_of(name) for name in group.sizes}
    return sorted(patterns or group.paths)[:ROWS_MAX]


def kind_lines(groups: Sequence[Group], known: Sequence[str]) -> list[str]:
    """Suggest for each group of unreplicated files a `kinds:` config line that covers it, or "" if none is missing."""
    names, lines = {*known, RESERVED_KIND, *BUILT_IN_KINDS}, []
    for group in groups:
        name = _kind_name(group.folder, names) if group.paths else ""
        names.add(name)
        lines.append(f"{name}: {{paths: {json.dumps(list(group.paths))}}}" if name else "")
    return lines


def _kind_name(folder: str, taken: set[str]) -> str:
    """Derive a valid, unused kind name from the last component of a directory."""
    plain = re.sub(r"[^a-z0-9]+", "-", lowercase_name(folder)).strip("-0123456789")
    base = plain[:KIND_CHARACTERS_MAX] or "files"
    numbered = (f"{base}-{number}" for number in range(2, len(taken) + 3))
    return base if base not in taken else next(name for name in numbered if name not in taken)
