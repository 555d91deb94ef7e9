"""Steps that several handlers share: resolving a name to a version, and asking the core."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from functools import cache, partial
from glob import escape
from heapq import nlargest
from typing import TYPE_CHECKING

from node.agent.api import responses as r
from node.agent.api.resumable import DIRECTORY, FILE, NEVER, SHARD, ceiling, step_directory_of, suitability
from node.agent.api.snapshots import (
    as_file,
    described,
    has_live_source,
    in_one_piece,
    is_folder_snapshot,
    is_plain,
    is_replaced,
    listed_streams,
    newest_record,
    reads_as_directory,
    stream_names,
)
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.replicas.directories.marks import is_directory, original_of, written_on
from node.replicas.live import marks
from node.saves.names import may_be_save
from protocol import effects as f
from protocol import events as e
from protocol import shell
from protocol.clock import COUNTER_BITS
from protocol.composites import artifact_name
from protocol.errors import Code
from protocol.fleet import WATCH_KIND
from protocol.gossip.read_barrier import INCOMPLETE
from protocol.gossip.routine_rows import has_routine_rows
from protocol.names import called, is_composite, is_folder, is_incomplete
from protocol.replication.save_times import SaveOrder, save_order
from protocol.retention.versions.removals import standing
from protocol.shares.records import is_shared
from protocol.shares.saves import Save
from protocol.streams.save_order import ranked_time_ms, run_of
from protocol.values import Hlc, Record
from storage.blobstore.trash import Dropped, TrashReason

if TYPE_CHECKING:
    from node.agent.agent import Agent

NAMED_MAX = 10  # versions listed in an error message; `spore versions` lists all
TYPED_CHARACTERS = 12  # of a digest, as the command line's tables show it
REFRESH_SECONDS_MAX = 10.0  # a manifest whose writes hang can still be read
NEWEST_TRIED = 100  # matches that are tried until one has a reachable copy
DECODED_AT_ONCE = 250  # candidates; usually the first ones include all that are tried

Floor = Callable[[], tuple[int, Hlc]]


async def ask_core(agent: Agent, event: Callable[[int], e.Event]) -> f.Answer:
    """Post the event that `event(request_number)` builds, and return the core's answer. Raises ApiError."""
    answer = await agent.ask(event)
    if answer.error:
        raise ApiError(answer.error)
    return answer


async def refresh(agent: Agent, pattern: str = "", seconds: float = REFRESH_SECONDS_MAX) -> str:
    """Wait for the rows in the fleet's batches, unless a name or a glob cannot concern them.

    Returns a warning if the wait has timed out, or else "".
    """
    kind = agent.fleet.kind_of(pattern)
    if (kind is not None and not has_routine_rows(kind)) or not agent.core.read_barrier.is_needed(agent.now_ms()):
        return ""
    is_own = kind is not None and pattern.startswith(f"{kind.name}/{agent.node}/")
    try:
        answer = await asyncio.wait_for(agent.ask(lambda number: e.Refresh(number, local=is_own)), seconds)
    except TimeoutError:
        return INCOMPLETE
    return answer.error


def deadline_ms(agent: Agent, seconds: float) -> int:
    return agent.ms_after(seconds) if seconds > 0 else 0


def newest_of(agent: Agent, name: str) -> Record:
    """Return the newest version of a name, or the index of its newest snapshot. Raises ApiError if there is neither."""
    record = newest_record(agent, name)
    if record is None or agent.fleet.kind_of(name) is None:
        raise not_found(name)
    return record


def newest_version(agent: Agent, name: str) -> Record:
    """Return the newest version that is stored in one piece. Raises ApiError if a name has only snapshots, or none."""
    return require_plain(in_one_piece(agent, newest_of(agent, name)))


def newest_file(agent: Agent, name: str) -> Record:
    """Like `newest_version`, but return the snapshot of a directory, or of a database or log without those."""
    return require_readable(as_file(agent, newest_of(agent, name)))


def require_readable(record: Record) -> Record:
    """Like `require_plain`, but accept a snapshot of a directory, a database or a log."""
    return record if marks.is_paged(record) or is_directory(record) else require_plain(record)


def require_plain(record: Record) -> Record:
    """Raise ApiError for a snapshot of a stream, on behalf of a request that needs a single piece of content."""
    if not is_composite(record.name):
        return record
    name = called(record.name)
    if is_shared(record):
        what, words = "a checkpoint of several hosts", ("get", name)
    elif record.kind == WATCH_KIND:
        what, words = "a watched directory", ("restore", name.partition("/")[2])
    else:
        what, words = "a live database or log", ("get", name)
    fetch = shell.command("spore", *words)
    raise ApiError(
        f"{name} is {what}, which is stored in parts, so this does not apply to it; `{fetch}` downloads it, and "
        "`spore pin` keeps it on a node",
        EXIT_USAGE,
        code=Code.UNSUPPORTED_FILE,
    )


def live_versions(agent: Agent, name: str) -> list[Record]:
    return standing(agent.manifest.versions(name))


async def kept_versions(agent: Agent, name: str) -> list[Record]:
    """Return all retained versions and snapshots of a name, newest first. Raises ApiError if there is none.

    A version that was also saved under a conflict name (`NAME~…`) appears once, under that name, which retains it.
    """
    siblings = await agent.manifest.queries.beginning(f"{name}~")
    apart = [v for sibling in siblings for v in live_versions(agent, sibling.name) if v.conflict_of == name]
    is_visible = agent.fleet.kind_of(name) is not None and not is_composite(name)
    own = live_versions(agent, name) if is_visible else []
    snapshots = agent.core.streams.snapshots(called(name)) if is_visible and "/" in name else []
    snapshots = [index for index in snapshots if is_folder_snapshot(index) or not is_folder(name)]
    kept = {(record.hlc, record.origin): record for record in [*snapshots, *own, *apart, *own[:1]]}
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
    listing = shell.command("spore", "versions", name)
    raise ApiError(
        f"{found} with {beginning}: there is {there}; see `{listing}`",
        EXIT_USAGE,
        code=Code.INVALID_REQUEST if meant else Code.NOT_FOUND,
    )


async def conflict_copies(agent: Agent, name: str) -> list[r.ConflictCopy]:
    """List the conflict copies of a name."""
    siblings = await agent.manifest.queries.beginning(f"{name}~")
    found = [record for record in siblings if record.conflict_of == name]
    original = called(name)
    streams = await stream_names(agent, f"{escape(original)}~*") if "/" in name else []
    newest = filter(None, (newest_record(agent, stream) for stream in streams))
    found += [index for index in newest if is_composite(index.name) and original_of(index) == original]
    return [
        {"name": artifact_name(each.name), "size": described(agent, each)["size"], "origin": written_on(each)}
        for each in found
    ]


async def newest_matching(agent: Agent, glob: str) -> str:
    """Return the name of the most recently written artifact that matches the glob. Raises ApiError if none does.

    `resumable` ranks the matches, and a trailing "/" excludes files. Conflict copies and incomplete checkpoints never
    match. An artifact that no live node has is returned only if no other match is reachable.
    """
    matches = await best_matches(agent, glob)
    return artifact_name(next(filter(partial(is_within_reach, agent), matches), matches[0]).name)


async def best_matches(agent: Agent, glob: str, with_steps: bool = False) -> list[Record]:
    """Return the matches to try, best first. Raises ApiError if there is none.

    With `with_steps`, the newest shard of a step directory stands for that directory, and ranks as one.
    """

    def step_of(record: Record) -> str:
        return step_directory_of(agent.fleet, record, glob) if with_steps else ""

    rank = partial(_rank, agent, glob, cache(agent.core.streams.saves_below), step_of)
    newest: list[Record] = []
    steps: dict[str, Record] = {}

    def floor() -> tuple[int, Hlc]:
        """Return the suitability and the save time that a match needs in order to be tried."""
        lowest = min(rank(newest[0])[0], FILE) if newest else NEVER
        by_type = (DIRECTORY if glob.endswith("/") else lowest, 0)
        if len(newest) < NEWEST_TRIED:
            return by_type
        suitable, order, _ = rank(newest[-1])
        return max(by_type, (suitable, order[0]))

    async for page in _candidates(agent, glob, step_of, floor, with_steps):
        for record in filter(partial(is_whole, agent), page):
            if step := step_of(record):
                steps[step] = max(steps.get(step, record), record, key=_shard_order)
            else:
                newest.append(record)
        newest = nlargest(NEWEST_TRIED, newest, key=rank)
    newest += nlargest(NEWEST_TRIED, steps.values(), key=rank)  # apart, because rollouts may outnumber the saves
    newest.sort(key=rank, reverse=True)
    if not newest:
        raise ApiError(f"no artifact matches {glob}; `spore ls` lists the artifacts", code=Code.NOT_FOUND)
    best = rank(newest[0])[0]
    if best == NEVER:
        raise ApiError(
            f"only logs and other side files match {glob}, such as {called(newest[0].name)}; to get one of those, end "
            "the glob in its extension",
            code=Code.NOT_FOUND,
        )
    return [record for record in newest if rank(record)[0] >= min(best, FILE)]  # an unreachable checkpoint beats a log


def _shard_order(record: Record) -> tuple[bool, object, object]:
    """Prefer files named like saves, so that an evaluator's later output does not make an old step the newest."""
    return may_be_save(record.name), save_order(record), record.order


async def _candidates(
    agent: Agent, glob: str, step_of: Callable[[Record], str], floor: Floor, with_steps: bool
) -> AsyncIterator[list[Record]]:
    """Yield pages of the artifacts that match a glob, and of the shards in the step directories that match it."""
    pattern = glob.rstrip("/")
    async for records in _matches(agent, pattern, floor, with_steps):
        yield [each for each in records if not glob.endswith("/") or reads_as_directory(each) or step_of(each)]
    if not pattern.endswith("*"):  # a final star has matched the shards too
        async for records in _matches(agent, f"{pattern}/*", lambda: (SHARD, 0), with_steps):
            yield list(filter(step_of, records))


async def _matches(agent: Agent, glob: str, floor: Floor, with_steps: bool) -> AsyncIterator[list[Record]]:
    """Like `visible_artifacts`, but do not decode a plain version whose name and time rank it below `floor`."""
    queries = agent.manifest.queries
    names = await stream_names(agent, glob)
    streams = set(names)
    yield [listed.record async for listed in listed_streams(agent, names)]
    seen: set[str] = set()
    async for page in queries.save_times(glob):
        bounds = sorted([(ceiling(name, with_steps), saved, name) for name, saved in page])
        while bounds and bounds[-1] > floor():
            batch = {name for _, _, name in bounds[-DECODED_AT_ONCE:]} - seen
            del bounds[-DECODED_AT_ONCE:]
            seen |= batch
            records = await queries.newest_of([*batch])
            yield [each for each in records if is_plain(each) and not is_replaced(agent, each, streams)]


def is_within_reach(agent: Agent, record: Record) -> bool:
    """Whether a node that is up stores this version or originally wrote it."""
    if is_folder_snapshot(record):  # `get` falls back to an earlier save of the name
        return any(map(agent.core.streams.is_available, agent.core.streams.snapshots(called(record.name))))
    if is_composite(record.name):
        return agent.core.streams.is_available(record)
    return has_live_source(agent, record)


def _rank(
    agent: Agent, glob: str, saves_of_run: Callable[[str], list[Save]], step_of: Callable[[Record], str], record: Record
) -> tuple[int, SaveOrder, object]:
    kind = agent.fleet.kind_of(record.name)
    order, save = save_order(record), agent.core.streams.save_of(record)
    if save is not None:
        order = (ranked_time_ms(save, saves_of_run(run_of(save.name))) << COUNTER_BITS, *order[1:])
    suitable = DIRECTORY if step_of(record) else suitability(record, glob, bool(kind and kind.newest_kept))
    return suitable, order, record.order


def is_whole(agent: Agent, record: Record) -> bool:
    """Whether a version is neither a conflict copy nor an incomplete checkpoint."""
    if is_shared(record):
        return agent.core.streams.whole(record) is not None
    return not (original_of(record) or is_incomplete(record.name))


async def trash_logged(agent: Agent, versions: Iterable[Record], reason: TrashReason) -> None:
    """Copy versions that exist only in the write-ahead log to the trash: they have no file to move there."""
    for record in versions:
        if agent.pending.protects(record.digest) and not agent.manifest.places(record.digest):
            await asyncio.to_thread(agent.blobstore.trash_logged, Dropped(record, reason))


def not_found(name: str) -> ApiError:
    return ApiError(f"there is no artifact {name}; `spore ls` lists the artifacts", code=Code.NOT_FOUND)
