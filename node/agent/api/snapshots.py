"""Presents a stream as one artifact: under its visible name, with the size and the copies of its newest snapshot."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from itertools import batched
from typing import TYPE_CHECKING

from node.agent.api import responses as r
from node.base.ipc.folder_names import record_name
from node.replicas.directories.marks import is_directory
from node.replicas.live.marks import LARGE_MARK
from protocol.clock import stamp_ms
from protocol.composites import Position, artifact_name, is_index
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.names import INDEX_KIND, NAME_BYTES_MAX, called, folder_name, is_composite, is_folder
from protocol.placement.lanes import in_filter
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.shares.records import is_shared
from protocol.streams.order import snapshots_of
from protocol.streams.output import is_output
from protocol.values import (
    JOB_NODES,
    Digest,
    Holding,
    NodeId,
    Record,
    State,
    number_in,
    size_of_all,
    stores_of,
    text_in,
)
from storage.manifest.queries import Listed, check_glob

if TYPE_CHECKING:
    from node.agent.agent import Agent

PAGE = 1_000  # records per query
SIZE = "size"  # a meta field of an index: the size of what the snapshot restores
HALF_MS = 60_000  # a host's directory that became an artifact this close to the time of a save is its share
_POSITION = f"/{'?' * 16}/{'?' * 8}"  # matches the epoch and number of a part or an index, without another star


def newest_snapshot(agent: Agent, stream: str) -> Record | None:
    """Return the newest index whose parts are all known, or the newest one if there is none."""
    view = agent.core.streams
    if stream.startswith(f"{WATCH_KIND}/"):
        snapshots = snapshots_of(view, stream)  # in the order in which `spore restore` tries them
        snapshots = snapshots or view.snapshots(stream)  # a checkpoint of several hosts
    else:
        snapshots = view.snapshots(stream) if "/" in stream else []
    return next((index for index in snapshots if view.whole(index)), next(iter(snapshots), None))


def _newest_if_live(agent: Agent, name: str) -> list[Record]:
    """Return a name's newest plain version, or nothing if it has none or that is a tombstone."""
    return [record for record in agent.manifest.versions(name)[:1] if record.state is State.LIVE]


def newest_record(agent: Agent, name: str) -> Record | None:
    """Return the newest live version or snapshot of a name. A database can have both, and hidden names have none."""
    if is_composite(name):
        return None
    plain = _newest_if_live(agent, name)
    snapshot = newest_snapshot(agent, called(name))
    if snapshot is not None and is_shared(snapshot) and plain:
        return snapshot if _outranks(agent, snapshot, plain[0]) else plain[0]
    if snapshot is not None and is_directory(snapshot):
        plain += _newest_if_live(agent, folder_name(called(name)))
    candidates = plain if is_folder(name) and not (snapshot and is_folder_snapshot(snapshot)) else [*plain, snapshot]
    return max(filter(None, candidates), key=lambda record: record.order, default=None)


def enclosing_names(name: str) -> Iterator[tuple[str, str]]:
    """Yield each name of an artifact that could contain `name`, longest first, with the path inside it."""
    at = NAME_BYTES_MAX + 1
    while (at := name.rfind("/", 0, at)) > name.find("/"):
        yield name[:at], name[at + 1 :]


def is_folder_snapshot(record: Record) -> bool:
    """Whether a record is a snapshot that takes the place of a directory's archive."""
    return is_shared(record) or is_directory(record)


def is_directory_artifact(record: Record) -> bool:
    """Whether a version is one host's directory, stored as an archive or as a snapshot."""
    return is_folder(record.name) or is_directory(record)


def reads_as_directory(record: Record) -> bool:
    """Whether a version is a directory artifact, or a checkpoint of several hosts."""
    return is_directory_artifact(record) or is_shared(record)


def record_at(agent: Agent, stream: str, snapshot: str) -> Record | None:
    """Return the record that a snapshot's id names, or None if the id is malformed or unknown."""
    position = Position.parse(snapshot)
    return agent.core.streams.at(stream, position) if position else None


def _outranks(agent: Agent, share: Record, version: Record) -> bool:
    """Whether a name means a save, and not its plain version. That may be one host's half, found in its root."""
    is_found = is_folder(version.name) and IN_ROOT_MARK in version.meta
    is_close = abs(stamp_ms(share.hlc) - stamp_ms(version.hlc)) < HALF_MS
    if is_found and is_close and in_filter(text_in(share.meta, JOB_NODES), version.origin):
        return True
    return share.order > version.order and agent.core.streams.whole(share) is not None


def save_facts(agent: Agent, record: Record) -> r.SaveFacts:
    """Return the hosts of a multi-host checkpoint and what it lacks, or nothing for any other version."""
    if (save := agent.core.streams.save_of(record)) is None:
        return {}
    return {"hosts": save.terms.hosts, "missing_ranks": list(save.missing_ranks), "incomplete": save.lacks}


def in_one_piece(agent: Agent, record: Record) -> Record:
    """Return the newest plain version in place of a snapshot, if there is one. A database can have both."""
    has_both = is_composite(record.name) and not is_folder_snapshot(record)
    plain = _newest_if_live(agent, called(record.name)) if has_both else ()
    return plain[0] if plain else record


def as_file(agent: Agent, record: Record) -> Record:
    """Like `in_one_piece`, but keep the snapshot of a live database or log, whose plain versions are outdated."""
    return record if LARGE_MARK in record.meta else in_one_piece(agent, record)


def pieces_of(agent: Agent, record: Record) -> list[Record] | None:
    """Return a snapshot's parts and its index, or None if some are unknown. A plain version is its only piece."""
    return agent.core.streams.whole(record) if is_composite(record.name) else [record]


def records_of(agent: Agent, record: Record) -> list[Record]:
    """Return the records whose content a version needs. A snapshot with unknown parts has only its index."""
    return (agent.core.streams.whole(record) if is_index(record.name) else None) or [record]


def described(agent: Agent, record: Record) -> r.Version:
    """Return a version's name, digest and size. A snapshot has its index's digest and the size of its content."""
    size = number_in(record.meta, SIZE) if is_index(record.name) else record.size
    if (save := agent.core.streams.save_of(record)) is not None:
        size = save.size
    if size is None:
        size = size_of_all(records_of(agent, record))
    return {"name": artifact_name(record.name), "digest": record.digest.hex(), "size": size}


def holdings_of(agent: Agent, record: Record) -> list[list[Holding]]:
    """Return the holdings of each record that a version needs. An unknown part has none."""
    records = agent.core.streams.whole(record) if is_index(record.name) else [record]
    return [list(agent.manifest.holdings(each.digest)) for each in records] if records else [[]]


def nodes_holding(agent: Agent, digest: Digest) -> set[NodeId]:
    return {held.node for held in agent.manifest.holdings(digest)}


def has_live_source(agent: Agent, record: Record) -> bool:
    """Whether a plain version's origin or one of its holders is alive."""
    sources = (record.origin, *nodes_holding(agent, record.digest))
    return any(map(agent.core.members.is_alive, sources))


def copies_of(agent: Agent, record: Record) -> int:
    """Count the stores that have a version. A snapshot has as many copies as its rarest part."""
    return min(len(stores_of(holdings)) for holdings in holdings_of(agent, record))


def split_holders(parts: list[list[Holding]]) -> tuple[list[Holding], list[str]]:
    """Return the holdings of the nodes that have every part, and the nodes that have only some."""
    counts = Counter((held.node, held.store) for holdings in parts for held in holdings)
    whole = [held for held in parts[-1] if counts[held.node, held.store] == len(parts)]
    return whole, sorted({node for node, _ in counts} - {held.node for held in whole})


async def stream_names(agent: Agent, glob: str | None, after: str = "", limit: int = 0) -> list[str]:
    """Return the sorted names of the streams that match a glob, after the name `after`, and at most `limit` if set."""
    pattern, cursor = f"{INDEX_KIND}/{check_glob(glob)}{_POSITION}", after and f"{INDEX_KIND}/{after}"
    names: set[str] = set()
    while not 0 < limit < len(names):
        page = await agent.manifest.queries.list_artifacts(pattern, limit=PAGE, after=cursor)
        indexes = (each.record for each in page if is_index(each.record.name) and not is_output(each.record.name))
        live = (index for index in indexes if not agent.core.streams.retirements.covers(index))
        names |= {name for index in live if (name := called(index.name)) > after}
        if len(page) < PAGE:
            return sorted(names)[: limit or None]
        cursor = page[-1].record.name
    last = called(cursor)  # the indexes of `run` sort after those of `run-2`, because "-" precedes "/"
    shorter = (last[:at] for at, character in enumerate(last) if character < "/" and last[:at] > after)
    for name in shorter:
        found = await agent.manifest.queries.list_artifacts(pattern, limit=1, after=f"{INDEX_KIND}/{name}/")
        names |= {name for each in found if called(each.record.name) == name}
    return sorted(names)[:limit]


def is_save(agent: Agent, name: str) -> bool:
    """Whether several hosts have written a checkpoint under this visible name."""
    return any(map(is_shared, agent.core.streams.snapshots(name)))


def has_folder_snapshots(agent: Agent, name: str) -> bool:
    """Whether a visible name has snapshots of a directory, or a checkpoint of several hosts."""
    return any(map(is_folder_snapshot, agent.core.streams.snapshots(name)))


def is_replaced(agent: Agent, record: Record, streams: Collection[str]) -> bool:
    """Whether `listed_streams` covers the name of a plain version."""
    name = called(record.name)
    return name in streams and (name == record.name or has_folder_snapshots(agent, name))


async def listed_streams(agent: Agent, names: Iterable[str]) -> AsyncIterator[Listed]:
    """Yield the newest version of each of these streams, which may be a plain version of the same name."""
    for name in names:
        stored = record_name(agent.manifest, name) if has_folder_snapshots(agent, name) else name
        if record := newest_record(agent, stored):
            yield Listed(record, copies_of(agent, record))
        await asyncio.sleep(0)  # a snapshot may have thousands of parts


async def visible_artifacts(agent: Agent, glob: str | None, page: int = PAGE) -> AsyncIterator[list[Listed]]:
    """Yield pages with the newest version of each matching file and directory, and then of each matching stream."""
    names = await stream_names(agent, glob)
    streams = set(names)
    async for listed in agent.manifest.queries.all_artifacts(glob, page):
        yield [each for each in listed if is_plain(each.record) and not is_replaced(agent, each.record, streams)]
    for batch in batched(names, page, strict=False):
        yield [each async for each in listed_streams(agent, batch)]


def is_plain(record: Record) -> bool:
    """Whether a record is a user's file or directory, and not a control record, a part or an index."""
    return record.kind != RESERVED_KIND and not is_composite(record.name)
