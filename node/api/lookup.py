"""Steps that several handlers share: resolving a name to a version, and asking the core."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from heapq import nlargest
from typing import TYPE_CHECKING

from node.api import responses as r
from node.ipc.errors import EXIT_USAGE, ApiError
from protocol import effects as f
from protocol import events as e
from protocol.errors import Code
from protocol.fleet import RESERVED_KIND
from protocol.names import is_folder, is_incomplete
from protocol.replication.removals import standing
from protocol.replication.save_times import save_order
from protocol.values import Record, State
from storage.blobstore.trash import Dropped, TrashReason

if TYPE_CHECKING:
    from node.agent.agent import Agent

NAMED_MAX = 10  # versions listed in an error message; `spore versions` lists all
TYPED_CHARACTERS = 12  # of a digest, as the command line's tables show it
NEWEST_TRIED = 100  # matches that are tried until one has a reachable copy


async def ask_core(agent: Agent, event: Callable[[int], e.Event]) -> f.Answer:
    """Post the event that `event(request_number)` builds, and return the core's answer. Raises ApiError."""
    answer = await agent.ask(event)
    if answer.error:
        raise ApiError(answer.error)
    return answer


def deadline_ms(agent: Agent, seconds: float) -> int:
    return agent.now_ms() + int(seconds * 1000) if seconds > 0 else 0


def newest_version(agent: Agent, name: str) -> Record:
    """Return the newest version of a name. Raises ApiError if the name is unknown or deleted."""
    record = next(iter(agent.manifest.versions(name)), None)
    if record is None or record.state is not State.LIVE or agent.fleet.kind_of(name) is None:
        raise not_found(name)
    return record


def live_versions(agent: Agent, name: str) -> list[Record]:
    return standing(agent.manifest.versions(name))


async def kept_versions(agent: Agent, name: str) -> list[Record]:
    """Return all retained versions of a name, newest first. Raises ApiError if there is none.

    A version that was also saved under a conflict name (`NAME~…`) appears once, under that name, which retains it.
    """
    siblings = await agent.manifest.queries.beginning(f"{name}~")
    apart = [v for sibling in siblings for v in live_versions(agent, sibling.name) if v.conflict_of == name]
    own = live_versions(agent, name) if agent.fleet.kind_of(name) else []
    kept = {(record.hlc, record.origin): record for record in [*own, *apart, *own[:1]]}
    if not kept:
        raise not_found(name)
    return sorted(kept.values(), key=lambda record: record.order, reverse=True)


async def version_by_digest(agent: Agent, name: str, beginning: str) -> Record:
    """Return the only version whose digest has this prefix. Raises ApiError, which lists the choices."""
    kept = await kept_versions(agent, name)
    meant = [record for record in kept if record.digest.hex().startswith(beginning.lower())]
    if len({record.digest for record in meant}) == 1:
        return meant[0]
    among = list(dict.fromkeys(record.digest.hex()[:TYPED_CHARACTERS] for record in meant or kept))
    there = ", ".join(among[:NAMED_MAX]) + (" and others" if len(among) > NAMED_MAX else "")
    found = f"several versions of {name} begin" if meant else f"no version of {name} begins"
    raise ApiError(
        f"{found} with {beginning}: there is {there}; see `spore versions {name}`",
        EXIT_USAGE,
        code=Code.INVALID_REQUEST if meant else Code.NOT_FOUND,
    )


async def conflict_copies(agent: Agent, name: str) -> list[r.ConflictCopy]:
    """List the conflict copies of a name."""
    found = await agent.manifest.queries.beginning(f"{name}~")
    return [
        {"name": record.name, "size": record.size, "origin": record.origin}
        for record in found
        if record.conflict_of == name
    ]


async def newest_matching(agent: Agent, glob: str) -> str:
    """Return the name of the most recently written artifact that matches the glob. Raises ApiError if none does.

    Directories rank above files, and a trailing "/" excludes files. Conflict copies and incomplete checkpoints never
    match. An artifact that no live node has is returned only if no other match is reachable.
    """
    newest: list[Record] = []
    async for page in agent.manifest.queries.all_artifacts(glob.rstrip("/")):
        fit = (listed.record for listed in page if _is_whole(listed.record))
        among = (record for record in fit if is_folder(record.name) or not glob.endswith("/"))
        newest = nlargest(NEWEST_TRIED, [*newest, *among], key=_rank)
    if not newest:
        raise ApiError(f"no artifact matches {glob}; `spore ls` lists the artifacts", code=Code.NOT_FOUND)
    return next(filter(partial(_is_within_reach, agent), newest), newest[0]).name


def _is_within_reach(agent: Agent, record: Record) -> bool:
    """Whether a node that is up stores this version or originally wrote it."""
    holders = (held.node for held in agent.manifest.holdings(record.digest) if held.present)
    return any(map(agent.core.members.is_alive, (record.origin, *holders)))


def _rank(record: Record) -> tuple[bool, object, object]:
    """Rank directories above files, because the logs next to a checkpoint are written after it."""
    return is_folder(record.name), save_order(record), record.order


def _is_whole(record: Record) -> bool:
    return not (record.conflict_of or is_incomplete(record.name) or record.kind == RESERVED_KIND)


async def trash_logged(agent: Agent, versions: Iterable[Record], reason: TrashReason) -> None:
    """Copy versions that exist only in the write-ahead log to the trash: they have no file to move there."""
    for record in versions:
        if agent.pending.protects(record.digest) and not agent.manifest.places(record.digest):
            await asyncio.to_thread(agent.blobstore.trash_logged, Dropped(record, reason))


def not_found(name: str) -> ApiError:
    return ApiError(f"there is no artifact {name}; `spore ls` lists the artifacts", code=Code.NOT_FOUND)
