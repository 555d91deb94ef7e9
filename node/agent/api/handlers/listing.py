"""Lists artifacts, their versions and their holders."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, cast

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.handlers.policy import pinned_nodes
from node.agent.api.handlers.transport import TransportHandler
from node.agent.api.lookup import conflict_copies, kept_versions, live_versions, newest_of, not_found
from node.agent.api.snapshots import (
    as_file,
    copies_of,
    described,
    holdings_of,
    is_replaced,
    listed_streams,
    newest_record,
    reads_as_directory,
    save_facts,
    split_holders,
    stream_names,
    visible_artifacts,
)
from node.agent.api.step_directories import digest_of, files_of_step, newest_artifact_or_step
from node.base.ipc.routes import Selector, command
from node.replicas.directories.marks import original_of, written_on
from protocol.clock import modified_ns
from protocol.composites import artifact_name
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.names import FOLDER_KIND, INDEX_KIND, PART_KIND, called, folder_name, is_composite
from protocol.retention.shrinking import protection_ends
from protocol.retention.versions.links import links_to
from protocol.streams.durability import is_durable
from protocol.values import Holding, Record, stores_of
from storage.manifest.queries import Listed, Queries, check_glob

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import HolderRow

SNAPSHOTS_MAX = 50  # listed per name: a busy database has hundreds, and the parts of each are looked up
NO_FILES = (FOLDER_KIND, RESERVED_KIND, INDEX_KIND, PART_KIND)  # the prefixes of all other record names


@dataclass(frozen=True)
class ListingHandler:
    """Handles the requests that list artifacts, their versions and the nodes that store them."""

    agent: Agent
    transport: TransportHandler

    @command  # Lists artifacts.
    async def ls(self, glob: Selector | None = None) -> AsyncIterator[r.ListRow]:
        async for page in visible_artifacts(self.agent, glob):
            for listed in page:
                yield self._row(listed)

    @command  # Lists one page of artifacts, by name.
    async def browse(
        self,
        glob: Selector | None = None,
        after: str = "",  # the last name of the previous page
        limit: Annotated[int, 1_000] = 100,  # the page size, at most 1,000
    ) -> list[r.ListRow]:
        found = await listed_after(self.agent.manifest.queries, glob, after, limit)
        names = await stream_names(self.agent, glob, after, limit) if limit else []
        found = [each for each in found if not is_replaced(self.agent, each.record, names)]
        found += [each async for each in listed_streams(self.agent, names)]
        return [self._row(listed) for listed in _first_names(found, limit)]

    @command  # Finds the match that was saved last.
    async def latest(
        self,
        glob: Selector,  # ranked as by `get --newest`
    ) -> r.ListRow:
        name = await newest_artifact_or_step(self.agent, glob)
        files = await files_of_step(self.agent, name)
        records = files.values() or [newest_of(self.agent, name)]
        rows = [self._row(Listed(record, copies_of(self.agent, record))) for record in records]
        row = max(rows, key=itemgetter("modified_at"))
        if files:
            row["name"] = name
            row["digest"] = digest_of(files)
            row["folder"] = True
            row["size"] = sum(each["size"] for each in rows)
            row["copies"] = min(each["copies"] for each in rows)
        return row

    @command  # Lists the kept versions.
    async def versions(self, name: Selector) -> list[r.KeptRow]:
        rows: list[r.KeptRow] = []
        kept = await kept_versions(self.agent, name)
        ends = protection_ends(self.agent.core.streams, called(name), kept)
        omitted = set([record.key for record in kept if is_composite(record.name)][SNAPSHOTS_MAX:]) - ends.keys()
        for record in (each for each in kept if each.key not in omitted):
            row = cast(r.KeptRow, self._version_row(record))
            if record.key in ends:
                row["protected_until"] = ends[record.key] / 1000
            if links := links_to(self.agent.core.ctx, record):
                row["links"] = [link.name for link in links]
            rows.append(row)
            if is_composite(record.name):
                await asyncio.sleep(0)  # a snapshot may have thousands of parts
        return rows

    @command  # Lists an artifact's holders.
    async def where(self, name: Selector) -> r.Where:
        agent, members = self.agent, self.agent.core.members
        if (newest := newest_record(agent, name)) is None:
            raise not_found(name)
        record = as_file(agent, newest)
        parts = [[h for h in some if not members.is_replaced(h.node, h.store)] for some in holdings_of(agent, record)]
        holders, partial = split_holders(parts)
        is_stream, view = is_composite(record.name), agent.core.streams
        facts: r.Where = {
            "name": name,
            "digest": record.digest.hex(),
            "size": described(agent, record)["size"],
            "blake3": "" if is_stream else record.blake3.hex(),
            "version": record.hlc,
            "versions": len(live_versions(agent, name)) + len(view.snapshots(name)),
            "origin": written_on(record),
            "copies": min(len(stores_of(holdings)) for holdings in parts),
            "durable": self._is_durable(record) and self._is_durable(newest),
            "logged": record.key in agent.pending,
            "holders": [self._holder(holding) for holding in holders],
            "pinned": pinned_nodes(agent, name),
            "transfers": self.transport.choices(record.digest),
            "set_apart": await conflict_copies(agent, name),
        }
        if (save := view.save_of(record)) is not None and not save.is_whole:
            partial = sorted({held.node for each in save.records for held in agent.manifest.holdings(each.digest)})
        return {**facts, "stream": True, "partial": partial, **save_facts(agent, record)} if is_stream else facts

    def _is_durable(self, record: Record) -> bool:
        core = self.agent.core
        return is_durable(core.streams, record) if is_composite(record.name) else core.backlog.enough(record, 0, 0)

    def _holder(self, holding: Holding) -> HolderRow:
        member = self.agent.manifest.member(holding.node)
        return {
            "node": holding.node,
            "store": holding.store.hex(),
            "domain": member.domain if member else self.agent.fleet.domain(holding.node),
            "state": "alive" if self.agent.core.members.is_alive(holding.node) else "down",
            "verified_at": holding.seq >> 16,
        }

    def _version_row(self, record: Record) -> r.VersionRow:
        return {
            **described(self.agent, record),
            **save_facts(self.agent, record),
            "origin": written_on(record),
            "modified_at": modified_ns(record) / 1e9,
            "copies": copies_of(self.agent, record),
        }

    def _row(self, listed: Listed) -> r.ListRow:
        record = as_file(self.agent, listed.record)
        is_stream = is_composite(record.name)
        save = save_facts(self.agent, record)
        row: r.ListRow = {
            "name": artifact_name(record.name),
            "digest": record.digest.hex(),
            "size": described(self.agent, record)["size"],
            "origin": written_on(record),
            "modified_at": modified_ns(record) / 1e9,
            "copies": listed.copies if record is listed.record else copies_of(self.agent, record),
            "kind": record.kind,
            "state": "incomplete" if save.get("incomplete") else record.state.name.lower(),
            "set_apart_from": original_of(record),
            "folder": reads_as_directory(record) or (is_stream and record.kind == WATCH_KIND),
        }
        return {**row, "stream": True, **save} if is_stream else row


async def listed_after(queries: Queries, glob: str | None, after: str, limit: int) -> list[Listed]:
    """Return the first `limit` names after `after`. A file and a directory with the same name stay on one page."""
    pattern = check_glob(glob)
    folders = await queries.list_artifacts(folder_name(pattern), limit=limit, after=after and folder_name(after))
    return _first_names([*await _files(queries, pattern, after, limit), *folders], limit)


def _first_names(listed: list[Listed], limit: int) -> list[Listed]:
    found = sorted(listed, key=lambda each: called(each.record.name))
    names = {called(each.record.name) for each in found[:limit]}
    return [each for each in found if called(each.record.name) in names]


async def _files(queries: Queries, pattern: str, after: str, limit: int) -> list[Listed]:
    """List file artifacts only, skipping the ranges of directory and internal records that sort between them."""
    files: list[Listed] = []
    if after:
        queries.cache.note_pass()
    while len(files) < limit:
        page = await queries.list_artifacts(pattern, limit=limit, after=after)
        kinds = [each.record.name.partition("/")[0] for each in page]
        files += [each for each, kind in zip(page, kinds, strict=True) if kind not in NO_FILES]
        if len(page) < limit:
            break
        after = f"{kinds[-1]}0" if kinds[-1] in NO_FILES else page[-1].record.name  # "/" < "0"
    return files
