"""Lists the trash of all nodes, and restores versions from it."""

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from secrets import token_hex
from typing import Any

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.deleted_runs import DeletedRuns
from node.agent.api.handlers.put import PutHandler
from node.agent.api.lookup import live_versions
from node.agent.api.snapshots import described, nodes_holding
from node.agent.dbsearch.queries import QueryFailedError
from node.agent.maintenance import trash
from node.agent.maintenance.trash import Found, version_name
from node.base.ipc.address import INLINE_BYTES_MAX
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.folder_names import record_names
from node.base.ipc.interface import PutRequest
from node.base.ipc.routes import Selector, command, owner_command
from protocol.chunks import Hasher
from protocol.clock import modified_ns
from protocol.composites import artifact_name, is_index
from protocol.errors import Code, Reason
from protocol.names import called, folder_name, is_folder, name_apart
from protocol.retention.collector.collector import kept_ms
from protocol.retention.collector.margins import DELETED_KEPT_MS
from protocol.retention.erasure import erased_until
from protocol.retention.undeletion import (
    restored_index,
    restored_label,
    restored_part,
    restored_record,
)
from protocol.retention.versions.removals import standing
from protocol.values import Hlc, NodeId, Record
from storage.blobstore.trash import SECOND_NS, Trashed, TrashReason
from storage.errors import StoreError

LARGE_AT_ONCE = 3  # restores that are streamed; each occupies one of the four threads for large puts
SMALL_AT_ONCE = 64  # restores that go through the WAL and share a commit
RETRY_SECONDS = 1.5  # a version is in neither the manifest nor the trash for a moment while it is dropped
NODES_NAMED_MAX = 3  # in an error message
EPOCH_BYTES = 8
LOOKUPS_AT_ONCE = 200  # names that are checked before other tasks get a turn: about 20 ms
NOT_IN_TRASH = "it was deleted, and no reachable node has it in its trash"


@dataclass(frozen=True)
class _Plan:
    """The names that a request restores, and those that it does not."""

    chosen: list[list[Found]]  # the versions of each name, best first
    not_asked: dict[NodeId, Reason]
    missing: Sequence[str] = ()  # asked for, but in no trash


@dataclass(frozen=True)
class TrashHandler:
    """Handles the requests that list deleted versions (`trash`) and restore them (`undelete`)."""

    agent: Agent
    puts: PutHandler

    @command  # Lists the trash of all nodes.
    async def trash(
        self,
        pattern: str = "",  # a name, a glob or a prefix
    ) -> AsyncIterator[r.TrashRow | r.TrashResult]:
        found, not_asked = await trash.search(self.agent, pattern)
        snapshots = {_state(each) for each in found if is_index(each.trashed.record.name)}
        for each in sorted(found, key=lambda each: (called(each.trashed.record.name), each.trashed.record.order)):
            record = each.trashed.record
            is_plain_copy = not is_index(record.name) and _state(each) in snapshots
            if not (is_plain_copy or self._is_restored(record)):
                yield self._row(each)
        for row in DeletedRuns(self.agent).rows(pattern):
            yield row
        yield _result(not_asked)

    @owner_command  # Restores from the trash.
    async def undelete(
        self,
        pattern: Selector,  # a name, a glob or a prefix
        version: str = "",  # a digest prefix; none: the newest in the trash
        replace: bool = False,  # make it the newest version, even if the name has a live one
    ) -> AsyncIterator[r.UndeleteRow | r.TrashResult]:
        if not pattern:
            raise ApiError("undelete needs a name or a pattern; '*' selects every deleted name", EXIT_USAGE)
        prefix = version.lower()
        plan = await self._plan(pattern, prefix, replace)
        deleted_runs = DeletedRuns(self.agent)
        runs = deleted_runs.choose(pattern, prefix)
        if plan.missing or not (plan.chosen or runs):
            await asyncio.sleep(RETRY_SECONDS)
            plan = await self._plan(pattern, prefix, replace)
        if not (plan.chosen or runs):
            raise ApiError(_nothing_found(pattern, version, plan.not_asked), code=Code.NOT_FOUND)
        for run in runs:
            yield await deleted_runs.restore(run, replace)
        for batch in _batches(plan.chosen):
            for row in await asyncio.gather(*(self._restore_first(each, replace) for each in batch)):
                yield row
        for name in plan.missing:
            yield {"name": name, "digest": "", "size": 0, "restored_as": "", "older": False, "error": NOT_IN_TRASH}
        yield _result(plan.not_asked)

    async def _plan(self, pattern: str, version: str, replace: bool) -> _Plan:
        """Search the trash, and compare it with the deletions in the manifest."""
        found, not_asked = await trash.search(self.agent, pattern)
        chosen = self._choose(found, pattern, version, replace)
        names = [called(each[0].trashed.record.name) for each in chosen]
        if version or pattern.removesuffix("/") in names:
            return _Plan(chosen, not_asked)
        deletions = await trash.deletions(self.agent, pattern, DELETED_KEPT_MS)
        missing = []
        for count, name in enumerate(sorted(deletions.keys() - names), 1):
            is_erased = erased_until(self.agent.core.ctx, name) >= deletions[name].hlc
            if not (is_erased or self._live(name) or self._live(folder_name(name))):
                missing.append(name)
            if count % LOOKUPS_AT_ONCE == 0:
                await asyncio.sleep(0)
        return _Plan(chosen, not_asked, missing)

    def _choose(self, found: list[Found], pattern: str, version: str, replace: bool) -> list[list[Found]]:
        """Rank the versions of each name. The oldest deletion comes first, because the trash evicts in that order."""
        by_name: defaultdict[str, list[Found]] = defaultdict(list)
        for each in [*found, *self._still_kept(pattern, version)]:
            if each.trashed.record.digest.hex().startswith(version):
                by_name[version_name(each.trashed.record)].append(each)
        exact = [name for name in by_name if called(name) == pattern.removesuffix("/")]
        if pattern.endswith("/") and any(map(is_folder, exact)):
            exact = [name for name in exact if is_folder(name)]
        if replace and by_name and not (exact or version):
            raise ApiError("--replace needs one exact name, or --version", EXIT_USAGE)
        names = exact or [name for name in by_name if version or not self._live(name)]
        if version and len({each.trashed.record.digest for name in names for each in by_name[name]}) > 1:
            raise ApiError(f"several versions begin with {version}; give more digits of the digest", EXIT_USAGE)
        chosen = [sorted(by_name[name], key=_rank, reverse=True) for name in names]
        return sorted(chosen, key=lambda ranked: ranked[0].trashed.at_ns)

    def _live(self, name: str) -> list[Record]:
        """Return a name's live versions and snapshots, newest first."""
        core = self.agent.core
        states = [*standing(core.ctx.versions(name)), *core.streams.snapshots(called(name))]
        return sorted(states, key=lambda state: state.order, reverse=True)

    def _is_restored(self, record: Record) -> bool:
        """Whether content from the trash is its name's newest version again, or a restored conflict copy."""
        name = version_name(record)
        names = (name, name_apart(name, restored_label(record)))
        return any(live.digest == record.digest for each in names for live in self._live(each)[:1])

    def _still_kept(self, name: str, version: str) -> list[Found]:
        """List a name's versions that are not in the trash yet. `--version` restores these too, so that the undo
        command that `spore put` prints works at any time.
        """
        manifest, now_ns = self.agent.manifest, self.agent.now_ms() * 1_000_000
        names = record_names(manifest, name) if version else []
        return [
            Found(
                Trashed(record, TrashReason.SUPERSEDED, now_ns),
                sorted({record.origin, *nodes_holding(self.agent, record.digest)}),
            )
            for each in names
            for record in live_versions(self.agent, each)
        ]

    async def _restore_first(self, ranked: list[Found], replace: bool) -> r.UndeleteRow:
        """Restore a name's newest version. If that is an incomplete snapshot, try the next one."""
        for found in ranked:
            row = await self._restore(found, replace)
            if row["restored_as"] or not is_index(found.trashed.record.name):
                break
        if row["restored_as"] and _state(found) != _state(ranked[0]):
            row["older"] = True
        return row

    async def _restore(self, found: Found, replace: bool) -> r.UndeleteRow:
        """Restore one version or snapshot. A failure is reported in `error`."""
        ctx, version = self.agent.core.ctx, found.trashed.record
        live = self._live(version_name(version))
        is_newest = any(each.digest == version.digest for each in live[:1])
        if is_newest:
            record = live[0]
        elif is_index(version.name):
            record = restored_index(ctx, version, token_hex(EPOCH_BYTES), live, replace)
        else:
            record = restored_record(ctx, version, replace, bool(live))
        tombstones = [each for each in ctx.versions(version.name)[:1] if not live and each.order > version.order]
        older = any(each.has_replacement or not each.deletes(version.digest) for each in tombstones)
        name = artifact_name(record.name)
        row: r.UndeleteRow = {**described(self.agent, version), "restored_as": name, "older": older, "error": ""}
        if is_newest or (live and not replace and self._is_restored(version)):
            return row
        try:
            records = await self._submit_all(found, record)
        except (ApiError, QueryFailedError) as error:
            return {**row, "restored_as": "", "error": str(error)}
        try:
            if not live:
                await self.agent.live.restore_original(records)
        except StoreError as error:
            row["error"] = f"its file was not written, but `spore get` returns it: {error}"
        return row

    async def _submit_all(self, found: Found, restored: Record) -> list[Record]:
        """Store a version, or a snapshot's parts and then its index. Returns the new records."""
        version = found.trashed.record
        sources = await trash.records_of(self.agent, version) if is_index(version.name) else {version: found.nodes}
        records = [restored if each.key == version.key else restored_part(restored, each) for each in sources]
        digests = [record.digest for record in records]
        own = self.agent.blobstore.trash
        with own.protected(*digests):
            for record, nodes in zip(records, sources.values(), strict=True):
                await self._submit(record, nodes)
        await asyncio.to_thread(own.evict_first, digests)
        return records

    async def _submit(self, record: Record, nodes: list[NodeId]) -> None:
        """Store some content from the first node whose copy is intact. Raises ApiError."""
        failures = []
        for node in sorted(nodes, key=lambda node: node != self.agent.node):
            try:
                await adopt_content(self.puts, record, verified(record, trash.content(self.agent, node, record.digest)))
                return
            except (ApiError, QueryFailedError, StoreError) as error:
                failures.append(f"from {node}: {error}")
        raise ApiError("; ".join(failures[:NODES_NAMED_MAX]), code=Code.UNAVAILABLE)

    def _row(self, found: Found) -> r.TrashRow:
        record, reason, at_ns = found.trashed
        return {
            **described(self.agent, record),
            "origin": record.origin,
            "folder": is_folder(version_name(record)),
            "modified_at": modified_ns(record) / SECOND_NS,
            "reason": str(reason),
            "trashed_at": at_ns / SECOND_NS,
            "expires_at": at_ns / SECOND_NS + kept_ms(reason) / 1000,
            "nodes": found.nodes,
        }


def _state(found: Found) -> tuple[str, tuple[Hlc, NodeId]]:
    """Return a key that a snapshot shares with the plain file or directory that a holder had assembled from it."""
    return version_name(found.trashed.record), found.trashed.record.order


def _rank(found: Found) -> tuple[tuple[Hlc, NodeId], bool]:
    """A snapshot is preferred to its plain copy, because its writer can continue it."""
    return found.trashed.record.order, is_index(found.trashed.record.name)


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


def _batches(chosen: list[list[Found]]) -> Iterator[list[list[Found]]]:
    """Split the list, in order, into groups that are restored concurrently."""
    batch: list[list[Found]] = []
    for each in chosen:
        batch.append(each)
        records = [ranked[0].trashed.record for ranked in batch]
        large = sum(record.size > INLINE_BYTES_MAX or is_index(record.name) for record in records)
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


def _result(not_asked: dict[NodeId, Reason]) -> r.TrashResult:
    return {"result": True, "not_asked": r.node_reasons(not_asked)}


def _nothing_found(pattern: str, version: str, not_asked: dict[NodeId, Reason]) -> str:
    what = f"version {version} of {pattern}" if version else f"deleted artifact that matches {pattern}"
    missed = "".join(f"; {node} was not asked ({not_asked[node]})" for node in sorted(not_asked)[:NODES_NAMED_MAX])
    return f"the trash has no {what}{missed}; `spore undelete` lists the trash"
