"""The answers about what lies in the root and is not protected, with the line of a hosts file that would protect it."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from node.ingest.unprotected import WAITING, Group
from node.ipc.interface import JsonObject
from protocol.fleet import RESERVED_KIND

if TYPE_CHECKING:
    from node.agent.agent import Agent

ROWS_MAX = 1_000  # the largest; the sums are of all
KIND_CHARACTERS_MAX = 28  # of a kind's name, which has 32 and may need a number


class UnprotectedAnswers:
    """The part of `node.ipc.interface.AgentApi` that speaks of it, for one running agent."""

    agent: Agent

    async def unprotected(self) -> JsonObject:
        return self.with_groups(*await self._looked(scan=True))

    def with_groups(self, sums: JsonObject, groups: list[Group]) -> JsonObject:
        lines = kind_lines(groups, [kind.name for kind in self.agent.fleet.kinds])
        return {**sums, "groups": [self._group(*each) for each in zip(groups, lines, strict=True)]}

    async def unprotected_sum(self) -> JsonObject:
        """For `status`."""
        return (await self._looked(scan=False))[0]

    async def _looked(self, *, scan: bool) -> tuple[JsonObject, list[Group]]:
        watcher = self.agent.ingestor.watcher
        if watcher is None:  # the agent is starting
            return {"files": 0, "bytes": 0, "complete": False}, []
        found = await watcher.unprotected.now(watcher.rescan if scan else None)
        sums = {"files": found.files, "bytes": found.size_bytes, "complete": found.complete}
        return sums, found.groups[:ROWS_MAX]

    def _group(self, group: Group, line: str) -> JsonObject:
        return {
            "folder": group.folder,
            "whole": group.whole,
            "files": group.files,
            "bytes": group.size_bytes,
            "reason": group.reason,
            "why": self._holds_up() if group.why == WAITING else group.why,
            "since": group.since,
            "example": group.example,
            "add": line,
        }

    def _holds_up(self) -> str:
        return "waits for room in the log" if self.agent.committer.waits_seconds() else WAITING


def kind_lines(groups: Sequence[Group], known: Sequence[str]) -> list[str]:
    """For each group the entry below `kinds` that would take its files, "" where none is missing."""
    names, lines = {*known, RESERVED_KIND}, []
    for group in groups:
        name = _kind_name(group.folder, names) if group.paths else ""
        names.add(name)
        lines.append(f"{name}: {{paths: {json.dumps(list(group.paths))}}}" if name else "")
    return lines


def _kind_name(folder: str, taken: set[str]) -> str:
    """After the last part of the folder, as far as a kind may be called so."""
    plain = re.sub(r"[^a-z0-9]+", "-", folder.rpartition("/")[2].lower()).strip("-0123456789")
    base = plain[:KIND_CHARACTERS_MAX] or "files"
    numbered = (f"{base}-{number}" for number in range(2, len(taken) + 3))
    return base if base not in taken else next(name for name in numbered if name not in taken)
