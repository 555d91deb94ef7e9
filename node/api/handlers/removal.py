"""The socket commands that delete names: `rm`, `expire` and `rm_listed`; and `matching`, their dry run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterable
from functools import partial
from glob import escape
from typing import Any

from node.agent.trash import glob_matches, is_glob
from node.api.handlers.version import VersionAnswers
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.folder_names import record_names
from node.ipc.interface import JsonObject
from protocol import events as e
from protocol.clock import age_ms
from protocol.fleet import RESERVED_KIND
from protocol.names import called, folder_name, is_folder
from protocol.values import Record, State
from storage.blobstore.trash import Dropped, Reason
from storage.manifest.queries import InvalidQueryError

REFUSALS_MAX = 1_000  # listed in an answer; one reason usually holds for all
REMOVALS_AT_ONCE = 200  # these share one commit


class RemovalAnswers(VersionAnswers):
    """The part of `node.ipc.interface.AgentApi` that deletes, for one running agent."""

    async def rm(self, name: str, version: str) -> JsonObject:
        names = record_names(self.agent.manifest, name)
        if version:
            await self.trash_logged([await self.version(names[0], version)], Reason.DELETED)
            return await self.rm_version(names[0], version)
        for each in reversed(names):  # the older first: it must not be what is left of a name that was removed
            await self._remove(each)
        set_apart = [sibling for each in names for sibling in await self.siblings(each)]
        return {"name": names[0], "state": "deleted", "set_apart": set_apart}

    async def expire(self, glob: str, older_seconds: float) -> JsonObject:
        """Delete every name that matches and whose newest version is older; one that is written meanwhile stays."""
        before_ms = self.agent.now_ms() - int(older_seconds * 1000)
        rows = [row async for row in self.matching(glob, older_seconds)]
        facts = await self._remove_all([(row["name"], "") for row in rows if row["match"] == "glob"], before_ms)
        kept = [row["name"] for row in rows if row["match"] == "newest"]
        return {**facts, "kept": kept[:REFUSALS_MAX]} if kept else facts

    async def rm_listed(self, artifacts: list[Any]) -> JsonObject:
        listed = []
        for artifact in artifacts:
            match artifact:
                case [str(name), str(digest), bool(folder)] if digest:
                    listed.append((folder_name(name) if folder else name, digest))
                case _:
                    raise ApiError("rm_listed: each artifact must be a list of name, digest and folder", EXIT_USAGE)
        return await self._remove_all(listed)

    async def matching(self, pattern: str, older_seconds: float | None) -> AsyncIterator[JsonObject]:
        if older_seconds is not None:
            async for record in self._older(pattern, self.agent.now_ms() - int(older_seconds * 1000)):
                yield _row(record, "newest" if self.agent.core.policy.series.outlives_expiry(record) else "glob")
            return
        manifest = self.agent.manifest
        named = [record for name in record_names(manifest, pattern) for record in manifest.versions(name)[:1]]
        live = [record for record in named if record.state is State.LIVE and record.kind != RESERVED_KIND]
        plain = pattern.removesuffix("/")
        if live or not plain or (named and is_glob(plain)):  # repeating `rm 'a[1]'` must not delete `a1`
            for record in live:
                yield _row(record, "name")
            return
        async for record in self._listed(plain if is_glob(plain) else f"{escape(plain)}/*"):
            if not is_glob(plain):
                yield _row(record, "prefix")
            elif plain == pattern or is_folder(record.name):
                yield _row(record, "glob")

    async def trash_logged(self, versions: Iterable[Record], reason: Reason) -> None:
        """Copy the versions that exist only in the WAL to the trash, since dropping them moves no file."""
        for record in versions:
            if self.agent.pending.protects(record.digest) and not self.agent.manifest.places(record.digest):
                await asyncio.to_thread(self.agent.blobstore.trash_logged, Dropped(record, reason))

    async def _listed(self, glob: str) -> AsyncIterator[Record]:
        """The newest version of each name that matches as users see it: `s*` must not match `spore-folder/…`."""
        try:
            async for page in self.agent.manifest.queries.all_artifacts(glob):
                for each in page:
                    if each.record.kind != RESERVED_KIND and glob_matches(glob or "*", each.record.name):
                        yield each.record
        except InvalidQueryError as refused:
            raise ApiError(str(refused), EXIT_USAGE) from refused

    def _older(self, glob: str, before_ms: int) -> AsyncIterator[Record]:
        return (record async for record in self._listed(glob) if age_ms(record.hlc, before_ms) >= 0)

    async def _remove_all(self, listed: list[tuple[str, str]], before_ms: int = 0) -> JsonObject:
        refused: list[JsonObject] = []
        for first in range(0, len(listed), REMOVALS_AT_ONCE):
            batch = listed[first : first + REMOVALS_AT_ONCE]
            reasons = await asyncio.gather(*(_refusal(self._remove(*each, before_ms)) for each in batch))
            refused += [{"name": name, "why": why} for (name, _), why in zip(batch, reasons, strict=True) if why]
        return {"removed": len(listed) - len(refused), "refused": refused[:REFUSALS_MAX]}

    async def _remove(self, name: str, digest: str = "", before_ms: int = 0) -> None:
        """Delete one name. With `digest`, do so only if that is still its newest version. Raises ApiError."""
        await self.trash_logged(self.live_versions(name), Reason.DELETED)
        current = self.agent.core.ctx.current(name)
        if digest and current is not None and current.state is State.LIVE and current.digest.hex() != digest:
            raise ApiError(f"{called(name)} has a newer version than the one that was listed; it was not deleted")
        await self.asked(partial(e.Remove, name=name, before_ms=before_ms))


async def _refusal(removal: Awaitable[None]) -> str:
    try:
        await removal
    except ApiError as error:
        return error.message
    return ""


def _row(record: Record, match: str) -> JsonObject:
    return {
        "name": record.name,
        "digest": record.digest.hex(),
        "size": record.size,
        "folder": is_folder(record.name),
        "match": match,
    }
