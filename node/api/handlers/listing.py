"""Lists artifacts, their versions and their holders."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass

from node.agent.agent import Agent
from node.api import responses as r
from node.api.handlers.transport import TransportHandler
from node.api.lookup import conflict_copies, kept_versions, live_versions, newest_matching, newest_version, not_found
from node.api.responses import version_of
from protocol.clock import modified_ns
from protocol.fleet import RESERVED_KIND
from protocol.names import FOLDER_KIND, called, folder_name, is_folder
from protocol.values import Record, stores_of
from storage.manifest.queries import Listed, Queries, check_glob

LIST_PAGE = 1_000


@dataclass(frozen=True)
class ListingHandler:
    """Handles the requests that list artifacts, their versions and the nodes that store them."""

    agent: Agent
    transport: TransportHandler

    async def ls(self, glob: str | None) -> AsyncIterator[r.ListRow]:
        async for page in self.agent.manifest.queries.all_artifacts(glob, LIST_PAGE):
            for listed in page:
                if listed.record.kind != RESERVED_KIND:
                    yield row_of(listed.record, listed.copies)

    async def browse(self, glob: str | None, after: str, limit: int) -> list[r.ListRow]:
        found = await listed_after(self.agent.manifest.queries, glob, after, limit)
        return [row_of(listed.record, listed.copies) for listed in found]

    async def latest(self, glob: str) -> r.ListRow:
        record = newest_version(self.agent, await newest_matching(self.agent, glob))
        return row_of(record, len(stores_of(self.agent.manifest.holdings(record.digest))))

    async def versions(self, name: str) -> list[r.VersionRow]:
        return [
            {
                **version_of(record),
                "origin": record.origin,
                "modified_at": modified_ns(record) / 1e9,
                "copies": len(stores_of(self.agent.manifest.holdings(record.digest))),
            }
            for record in await kept_versions(self.agent, name)
        ]

    async def where(self, name: str) -> r.Where:
        found = await self.agent.manifest.queries.where(name)
        if found is None:
            raise not_found(name)
        holders: list[dict[str, str | int]] = [
            {
                "node": holder.holding.node,
                "store": holder.holding.store.hex(),
                "domain": holder.member.domain if holder.member else self.agent.fleet.domain(holder.holding.node),
                "state": "alive" if self.agent.core.members.is_alive(holder.holding.node) else "down",
                "verified_at": holder.holding.seq >> 16,
            }
            for holder in found.holders
            if not self.agent.core.members.is_replaced(holder.holding.node, holder.holding.store)
        ]
        record = found.record
        return {
            **version_of(record),
            "blake3": record.blake3.hex(),
            "version": record.hlc,
            "versions": len(live_versions(self.agent, record.name)),
            "origin": record.origin,
            "copies": len({holder["store"] for holder in holders}),
            "durable": self.agent.core.backlog.enough(record, 0, 0),
            "logged": record.key in self.agent.pending,
            "holders": holders,
            "transfers": self.transport.choices(record.digest),
            "set_apart": await conflict_copies(self.agent, record.name),
        }


async def listed_after(queries: Queries, glob: str | None, after: str, limit: int) -> list[Listed]:
    """Return the first `limit` names after `after`. A file and a directory with the same name stay on one page."""
    pattern = check_glob(glob)
    folders = await queries.list_artifacts(folder_name(pattern), limit=limit, after=after and folder_name(after))
    found = sorted([*await _files(queries, pattern, after, limit), *folders], key=lambda each: called(each.record.name))
    names = {called(each.record.name) for each in found[:limit]}
    return [each for each in found if called(each.record.name) in names]


async def _files(queries: Queries, pattern: str, after: str, limit: int) -> list[Listed]:
    """List file artifacts only, skipping the ranges of directory and internal records that sort between them."""
    files: list[Listed] = []
    while len(files) < limit:
        page = await queries.list_artifacts(pattern, limit=limit, after=after)
        kinds = [each.record.name.partition("/")[0] for each in page]
        files += [each for each, kind in zip(page, kinds, strict=True) if kind not in (FOLDER_KIND, RESERVED_KIND)]
        if len(page) < limit or not page:
            break
        after = f"{kinds[-1]}0" if kinds[-1] in (FOLDER_KIND, RESERVED_KIND) else page[-1].record.name  # "/" < "0"
    return files


def row_of(record: Record, copies: int) -> r.ListRow:
    """Build a row of `ls`."""
    return {
        **version_of(record),
        "kind": record.kind,
        "origin": record.origin,
        "state": record.state.name.lower(),
        "copies": copies,
        "set_apart_from": record.conflict_of,
        "folder": is_folder(record.name),
        "modified_at": modified_ns(record) / 1e9,
    }
