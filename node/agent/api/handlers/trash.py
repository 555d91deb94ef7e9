"""Lists the trash of all nodes, and restores versions from it."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.deleted_runs import DeletedRuns
from node.agent.api.handlers.put import PutHandler
from node.agent.api.responses import version_of
from node.agent.dbsearch.queries import QueryFailedError
from node.agent.maintenance import trash
from node.agent.maintenance.trash import Found
from node.base.ipc.address import INLINE_BYTES_MAX
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.folder_names import record_names
from node.base.ipc.interface import PutRequest
from protocol.chunks import Hasher
from protocol.clock import modified_ns
from protocol.collector.collector import kept_ms
from protocol.errors import Code, Reason
from protocol.names import called, is_folder
from protocol.replication.removals import standing
from protocol.replication.undeletion import is_restored, restored_record
from protocol.values import NodeId, Record
from storage.blobstore.trash import SECOND_NS, Trashed, TrashReason
from storage.errors import StoreError

LARGE_AT_ONCE = 3  # restores that are streamed; each occupies one of the four threads for large puts
SMALL_AT_ONCE = 64  # restores that go through the WAL and share a commit
RETRY_SECONDS = 1.5  # a version is in neither the manifest nor the trash for a moment while it is dropped
NODES_NAMED_MAX = 3  # in an error message


@dataclass(frozen=True)
class TrashHandler:
    """Handles the requests that list deleted versions (`trash`) and restore them (`undelete`)."""

    agent: Agent
    puts: PutHandler

    async def trash(self, pattern: str) -> AsyncIterator[r.TrashRow | r.TrashResult]:
        found, not_asked = await trash.search(self.agent, pattern)
        for each in sorted(found, key=lambda each: (called(each.trashed.record.name), each.trashed.record.order)):
            if not is_restored(self.agent.core.ctx, each.trashed.record):
                yield _row(each)
        for row in DeletedRuns(self.agent).rows(pattern):
            yield row
        yield _result(not_asked)

    async def undelete(self, pattern: str, version: str, replace: bool) -> AsyncIterator[r.UndeleteRow | r.TrashResult]:
        if not pattern:
            raise ApiError("undelete needs a name or a pattern; '*' selects every deleted name", EXIT_USAGE)
        found, not_asked = await trash.search(self.agent, pattern)
        deleted_runs = DeletedRuns(self.agent)
        runs = deleted_runs.choose(pattern, version.lower())
        if not (chosen := self._choose(found, pattern, version.lower(), replace)) and not runs:
            await asyncio.sleep(RETRY_SECONDS)
            found, not_asked = await trash.search(self.agent, pattern)
            chosen = self._choose(found, pattern, version.lower(), replace)
        if not (chosen or runs):
            raise ApiError(_nothing_found(pattern, version, not_asked), code=Code.NOT_FOUND)
        for run in runs:
            yield await deleted_runs.restore(run, replace)
        for batch in _batches(chosen):
            for row in await asyncio.gather(*(self._restore(each, replace) for each in batch)):
                yield row
        yield _result(not_asked)

    def _choose(self, found: list[Found], pattern: str, version: str, replace: bool) -> list[Found]:
        """Choose one version to restore per name, oldest deletion first, because the trash evicts in that order."""
        by_name: defaultdict[str, list[Found]] = defaultdict(list)
        for each in [*found, *self._still_kept(pattern, version)]:
            if each.trashed.record.digest.hex().startswith(version):
                by_name[each.trashed.record.name].append(each)
        exact = [name for name in by_name if called(name) == pattern.removesuffix("/")]
        if pattern.endswith("/") and any(map(is_folder, exact)):
            exact = [name for name in exact if is_folder(name)]
        if replace and by_name and not (exact or version):
            raise ApiError("--replace needs one exact name, or --version", EXIT_USAGE)
        names = exact or [name for name in by_name if version or not self._is_in_use(name)]
        if version and len({each.trashed.record.digest for name in names for each in by_name[name]}) > 1:
            raise ApiError(f"several versions begin with {version}; give more digits of the digest", EXIT_USAGE)
        chosen = [max(by_name[name], key=lambda each: each.trashed.record.order) for name in names]
        return sorted(chosen, key=lambda each: each.trashed.at_ns)

    def _is_in_use(self, name: str) -> bool:
        """Whether a name has a live version, or a snapshot of a directory."""
        return bool(standing(self.agent.core.ctx.versions(name)) or self.agent.directories.snapshots(called(name)))

    def _still_kept(self, name: str, version: str) -> list[Found]:
        """List a name's versions that are not in the trash yet. `--version` restores these too, so that the undo
        command that `spore put` prints works at any time.
        """
        manifest, now_ns = self.agent.manifest, self.agent.now_ms() * 1_000_000
        names = record_names(manifest, name) if version else []
        return [
            Found(
                Trashed(record, TrashReason.SUPERSEDED, now_ns),
                sorted({record.origin, *(holding.node for holding in manifest.holdings(record.digest))}),
            )
            for each in names
            for record in standing(manifest.versions(each))
        ]

    async def _restore(self, found: Found, replace: bool) -> r.UndeleteRow:
        """Restore one version from the first node whose copy is intact. A failure is reported in `error`."""
        ctx, version = self.agent.core.ctx, found.trashed.record
        live = standing(ctx.versions(version.name))[:1]
        is_in_use = self._is_in_use(version.name)
        is_newest = any(each.digest == version.digest for each in live)
        record = live[0] if is_newest else restored_record(ctx, version, replace, is_in_use)
        tombstones = [each for each in ctx.versions(version.name)[:1] if not is_in_use]
        older = any(not tombstone.deletes(version.digest) for tombstone in tombstones)
        row: r.UndeleteRow = {**version_of(version), "restored_as": record.name, "older": older, "error": ""}
        if is_newest or (not replace and is_in_use and is_restored(ctx, version)):
            return row
        failures = []
        for node in sorted(found.nodes, key=lambda node: node != self.agent.node):
            try:
                await self._submit(record, node)
                return row
            except (ApiError, QueryFailedError, StoreError) as error:
                failures.append(f"from {node}: {error}")
        return {**row, "restored_as": "", "error": "; ".join(failures[:NODES_NAMED_MAX])}

    async def _submit(self, record: Record, node: NodeId) -> None:
        own = self.agent.blobstore.trash
        with own.protected(record.digest):
            await adopt_content(self.puts, record, verified(record, trash.content(self.agent, node, record.digest)))
        await asyncio.to_thread(own.evict_first, [record.digest])


async def adopt_content(puts: PutHandler, record: Record, blocks: AsyncGenerator[Any]) -> None:
    """Store verified content under its record's own origin and timestamp."""
    request = PutRequest(
        record.kind,
        record.name,
        record.size,
        record.mode,
        origin=record.origin,
        hlc=record.hlc,
        digest=record.digest.hex(),
        meta=json.dumps(record.meta),
        folder=is_folder(record.name),
    )
    async with aclosing(blocks):
        small = record.size <= INLINE_BYTES_MAX
        await puts.put(request, b"".join([block async for block in blocks]) if small else blocks)


def _batches(chosen: list[Found]) -> Iterator[list[Found]]:
    """Split the list, in order, into groups that are restored concurrently."""
    batch: list[Found] = []
    for each in chosen:
        batch.append(each)
        large = sum(found.trashed.record.size > INLINE_BYTES_MAX for found in batch)
        if large == LARGE_AT_ONCE or len(batch) == SMALL_AT_ONCE:
            yield batch
            batch = []
    yield batch


async def verified(record: Record, blocks: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Pass the blocks on. Raises ApiError before the end of the stream unless they have the record's digest."""
    hasher = Hasher()
    async with aclosing(blocks):
        async for block in blocks:
            await asyncio.to_thread(hasher.update, block)
            if hasher.size > record.size:
                break
            yield block
    if hasher.finish()[0] != record.digest:
        raise ApiError("the copy in the trash is damaged or incomplete", code=Code.DATA_DAMAGED)


def _row(found: Found) -> r.TrashRow:
    record, reason, at_ns = found.trashed
    return {
        **version_of(record),
        "origin": record.origin,
        "folder": is_folder(record.name),
        "modified_at": modified_ns(record) / SECOND_NS,
        "reason": str(reason),
        "trashed_at": at_ns / SECOND_NS,
        "expires_at": at_ns / SECOND_NS + kept_ms(reason) / 1000,
        "nodes": found.nodes,
    }


def _result(not_asked: dict[NodeId, Reason]) -> r.TrashResult:
    return {"result": True, "not_asked": [{"node": node, "why": why} for node, why in sorted(not_asked.items())]}


def _nothing_found(pattern: str, version: str, not_asked: dict[NodeId, Reason]) -> str:
    what = f"version {version} of {pattern}" if version else f"deleted artifact that matches {pattern}"
    missed = "".join(f"; {node} was not asked ({not_asked[node]})" for node in sorted(not_asked)[:NODES_NAMED_MAX])
    return f"the trash has no {what}{missed}; `spore undelete` lists the trash"
