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
from protocol.names import (
    is_folder,
    is_incomplete,
)
from protocol.replication.removals import standing
from protocol.replication.save_times import save_order
from protocol.values import (
    Record,
    State,
)
from storage.blobstore.trash import Dropped
from storage.blobstore.trash import Reason as TrashReason

if TYPE_CHECKING:
    from node.agent.agent import Agent

NAMED_MAX = 10  # versions that a refusal names; `spore versions` lists all
TYPED_CHARACTERS = 12  # of a digest, as the tables of the command line show it
NEWEST_TRIED = 100  # artifacts that match, until one is found whose bytes are left


async def ask_core(agent: Agent, event: Callable[[int], e.Event]) -> f.Answer:
    """The core's answer to an event, which gets the number of the request. Raises ApiError when it was refused."""
    answer = await agent.ask(event)
    if answer.error:
        raise ApiError(answer.error)
    return answer


def deadline_ms(agent: Agent, seconds: float) -> int:
    return agent.now_ms() + int(seconds * 1000) if seconds > 0 else 0


def newest_version(agent: Agent, name: str) -> Record:
    """The newest version of a name. Raises ApiError when there is no live one."""
    record = next(iter(agent.manifest.versions(name)), None)
    if record is None or record.state is not State.LIVE or agent.fleet.kind_of(name) is None:
        raise not_found(name)
    return record


def live_versions(agent: Agent, name: str) -> list[Record]:
    return standing(agent.manifest.versions(name))


async def kept_versions(agent: Agent, name: str) -> list[Record]:
    """All versions that are kept, the newest first, each once: one that has a name of its own under that, for it
    stays there. Raises ApiError when there is none."""
    siblings = await agent.manifest.queries.beginning(f"{name}~")
    apart = [v for sibling in siblings for v in live_versions(agent, sibling.name) if v.conflict_of == name]
    own = live_versions(agent, name) if agent.fleet.kind_of(name) else []
    kept = {(record.hlc, record.origin): record for record in [*own, *apart, *own[:1]]}
    if not kept:
        raise not_found(name)
    return sorted(kept.values(), key=lambda record: record.order, reverse=True)


async def version_by_digest(agent: Agent, name: str, beginning: str) -> Record:
    """The one version of a name whose digest begins so. Raises ApiError, which says what there is."""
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
    """The versions of a name that stay under names of their own."""
    found = await agent.manifest.queries.beginning(f"{name}~")
    return [
        {"name": record.name, "size": record.size, "origin": record.origin}
        for record in found
        if record.conflict_of == name
    ]


async def newest_matching(agent: Agent, glob: str) -> str:
    """The name of the folder that was written last among those that match, else of the file; with a "/" at the end
    of the glob no file counts. What was set apart, or was never completed, is none of them, nor is what died with
    its machine, unless there is nothing else. Raises ApiError."""
    newest: list[Record] = []
    async for page in agent.manifest.queries.all_artifacts(glob.rstrip("/")):
        fit = (listed.record for listed in page if _is_whole(listed.record))
        among = (record for record in fit if is_folder(record.name) or not glob.endswith("/"))
        newest = nlargest(NEWEST_TRIED, [*newest, *among], key=_rank)
    if not newest:
        raise ApiError(f"no artifact matches {glob}; `spore ls` shows what there is", code=Code.NOT_FOUND)
    return next(filter(partial(_is_within_reach, agent), newest), newest[0]).name


def _is_within_reach(agent: Agent, record: Record) -> bool:
    """Whether a node that is alive has its bytes, or wrote them."""
    holders = (held.node for held in agent.manifest.holdings(record.digest) if held.present)
    return any(map(agent.core.members.is_alive, (record.origin, *holders)))


def _rank(record: Record) -> tuple[bool, object, object]:
    """Logs that lie beside checkpoints are written after them."""
    return is_folder(record.name), save_order(record), record.order


def _is_whole(record: Record) -> bool:
    return not (record.conflict_of or is_incomplete(record.name) or record.kind == RESERVED_KIND)


async def trash_logged(agent: Agent, versions: Iterable[Record], reason: TrashReason) -> None:
    """Copy the versions that exist only in the WAL to the trash, since dropping them moves no file."""
    for record in versions:
        if agent.pending.protects(record.digest) and not agent.manifest.places(record.digest):
            await asyncio.to_thread(agent.blobstore.trash_logged, Dropped(record, reason))


def not_found(name: str) -> ApiError:
    return ApiError(f"there is no artifact {name}; `spore ls` shows what there is", code=Code.NOT_FOUND)
