"""Waits until a version, or every part of a snapshot, has its remote copies or backups, or is on the players."""

import asyncio
import time
from functools import partial
from typing import NamedTuple

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.handlers.backup import back_up_version
from node.agent.api.lookup import ask_core, newest_of
from node.agent.api.snapshots import newest_record, pieces_of
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.folder_names import record_name
from node.capture.watch.shares.registry import pause_after
from node.context import procedures
from node.replicas.live.marks import LARGE_MARK
from node.streams.writer import StreamError, wait_for_copies
from protocol import events as e
from protocol import shell
from protocol.composites import artifact_name
from protocol.errors import Code, Reason, reason_of
from protocol.fleet import WATCH_KIND
from protocol.leases.procedures import inform_writer
from protocol.names import called, folder_name, is_composite
from protocol.replication.withholding import own_copies
from protocol.shares.records import is_shared
from protocol.streams.durability import Demand
from protocol.values import Record

STREAM_POLL_SECONDS = 0.5
PLAYERS_POLL_SECONDS = 0.25
WRITER_MS_MIN, WRITER_MS_MAX = 500, 5_000  # for the answer of a snapshot's writer
HOLDERS_MS_MIN = 2_000  # for the holders' answers, if the receipts have used up the time


class Replicated(NamedTuple):
    """A version or a snapshot that has its receipts."""

    record: Record
    warnings: list[str]


async def snapshot_if_watched(agent: Agent, name: str, seconds: float) -> dict[str, Reason]:
    """Commit a snapshot if this node watches a directory under this name. Returns why that is not finished."""
    kind, _, short = name.partition("/")
    if kind != WATCH_KIND or (watch := agent.watches.active.get(short)) is None:
        return {}
    now = agent.loop.time()
    until = now + seconds
    settled = min(until, now + agent.routing.settle_seconds + 1)
    behind = await watch.snapshot_now(until, {Code.QUEUED: until, Code.FILE_CHANGING: settled})
    return {path or name: why for path, why in behind.items() if not path or why.code is Code.QUEUED}


async def wait_for_holders(agent: Agent, record: Record, copies: int, domains: int, until_ms: int) -> r.Wait:
    """Wait until the holders confirm the copies of a version or a later one. Raises ApiError at the deadline."""
    pending = agent.core.backlog.open.get(record.key)
    is_unsent = pending is not None and pending.own and not (pending.receipts or is_composite(record.name))
    _require_parts(agent, record)
    while True:
        stored, warnings = await wait_for_version(agent, record, copies, domains, until_ms)
        check = partial(
            e.CheckHolders,
            records=tuple(_whole(agent, stored)),
            copies=copies,
            domains=domains,
            deadline_ms=until_ms and max(until_ms, agent.now_ms() + HOLDERS_MS_MIN),
            fresh=is_unsent and stored == record,
        )
        answer = await agent.ask(check)
        if not answer.error:
            break
        if answer.error.code is not Code.TIMEOUT or 0 < until_ms <= agent.now_ms():
            raise ApiError(answer.error)
        is_unsent = False
        await asyncio.sleep(STREAM_POLL_SECONDS)
    if answer.unasked:
        warnings.append(f"the copies on {', '.join(answer.unasked)} are unconfirmed: this node cannot connect there")
    name = artifact_name(stored.name)
    response: r.Wait = {"name": name, "digest": stored.digest.hex(), "copies": answer.copies, "durable": True}
    if warnings:
        response["warning"] = "; ".join(warnings)
    return response


async def wait_for_version(agent: Agent, record: Record, copies: int, domains: int, until_ms: int) -> Replicated:
    """Wait until a version or a later one has its receipts. Raises ApiError at the deadline (0: none)."""
    if is_shared(record):
        return await _wait_for_save(agent, called(record.name), copies, domains, until_ms)
    while is_composite(record.name):
        try:
            return await _wait_for_snapshot(agent, record, copies, domains, until_ms)
        except StreamError as error:
            newest = newest_of(agent, called(record.name))  # its writer may have pruned it in favor of a later one
            newest = agent.live.written_here(newest) if record.origin == agent.node else newest
            if newest.order <= record.order or 0 < until_ms <= agent.now_ms():
                raise ApiError(reason_of(error)) from error
            record = newest
            _require_parts(agent, record)
    asking = asyncio.create_task(
        ask_core(agent, lambda number: e.Await(number, record.name, copies, domains, until_ms))
    )
    try:
        while not asking.done():
            await asyncio.wait([asking], timeout=STREAM_POLL_SECONDS)
            if index := _replacing_snapshot(agent, record):
                return await wait_for_version(agent, index, copies, domains, until_ms)
    finally:
        asking.cancel()
    return Replicated(asking.result().record or record, [])


def _replacing_snapshot(agent: Agent, version: Record) -> Record | None:
    """Return a later snapshot of a file that has only its stream now. The whole version may never get its copies."""
    newest = newest_record(agent, version.name)
    if newest is None or newest.origin != version.origin or newest.order <= version.order:
        return None
    return newest if LARGE_MARK in newest.meta else None


async def _wait_for_save(agent: Agent, name: str, copies: int, domains: int, until_ms: int) -> Replicated:
    """Wait until the newest save of a checkpoint has the shares of all hosts, and those have their copies."""
    view, began = agent.core.streams, time.monotonic()
    while save := next(iter(view.saves(name)), None):
        if save.is_whole and save.head is not None:
            with as_api_error(StreamError):
                return await _wait_for_snapshot(agent, save.head, copies, domains, until_ms)
        if 0 < until_ms <= agent.now_ms():
            raise ApiError(f"{name} is incomplete ({save.lacks}); it stays accepted here", code=Code.TIMEOUT)
        await asyncio.sleep(min(0.5, pause_after(began)))
    raise ApiError(f"{name} was deleted, or newer checkpoints have replaced it", code=Code.SUPERSEDED)


async def _wait_for_snapshot(agent: Agent, index: Record, copies: int, domains: int, until_ms: int) -> Replicated:
    demand = Demand(copies, domains)
    await wait_for_copies(agent, index, demand, until_ms)
    if index.origin == agent.core.ctx.node:
        return Replicated(index, [])
    left_ms = max(WRITER_MS_MIN, until_ms - agent.now_ms()) if until_ms else WRITER_MS_MAX
    timer = procedures.AgentTimer(agent)
    informing = inform_writer(agent.core.streams, agent.core.anti_entropy, timer, index, min(left_ms, WRITER_MS_MAX))
    is_informed = await procedures.execute(agent, informing)
    await wait_for_copies(agent, index, demand, until_ms)  # the writer may have retired it
    get = shell.command("spore", "get", called(index.name), "--version", index.digest.hex()[:12])
    warning = (
        f"its writer {index.origin} has not acknowledged these copies, and may replace this snapshot with one that has "
        f"fewer; wait on that node instead, or save the snapshot with `{get}`"
    )
    return Replicated(index, [] if is_informed else [warning])


def _require_parts(agent: Agent, record: Record) -> None:
    """Raise ApiError if a snapshot's records have not all arrived. The shares of a save are waited for instead."""
    if not is_shared(record):
        _whole(agent, record)


def _whole(agent: Agent, record: Record) -> list[Record]:
    if (save := agent.core.streams.save_of(record)) is not None and save.lacks:
        raise ApiError(f"{save.name} is incomplete: {save.lacks}", code=Code.CHECKPOINT_INCOMPLETE)
    records = pieces_of(agent, record)
    if records is None:
        raise ApiError(f"some parts of {called(record.name)} are not known here yet; try again", code=Code.UNAVAILABLE)
    return records


async def wait_for_backup(agent: Agent, record: Record, timeout_seconds: float) -> r.BackedUp:
    """Upload or recheck a version or a whole snapshot in its buckets. Raises ApiError."""
    return await back_up_version(agent, _whole(agent, record)[-1], timeout_seconds)


async def wait_for_players(agent: Agent, record: Record, until_ms: int) -> r.OnPlayers:
    """Wait until every live player has a model's version or a later one. Raises ApiError at the deadline (0: none)."""
    name = called(record.name)
    players = agent.health.players
    _require_promoted(agent, record)
    while True:
        newest = newest_of(agent, record_name(agent.manifest, name))
        if newest.order < record.order:
            raise ApiError(f"{name} was rolled back during the wait; wait again", code=Code.SUPERSEDED)
        are_all_known = players.are_all_known()  # first, because a report may arrive during the listing
        held = players.models.held_by(await players.live(), newest)
        lacking = sorted(node for node in held if not held[node])
        if lacking:
            why = f"{name} has not reached {', '.join(lacking)}; `spore peers` lists their problems"
        elif not (held and are_all_known):
            why = f"{name} has no live player, or this node does not know them all yet; see `spore peers`"
        else:
            return {"name": name, "digest": newest.digest.hex(), "players": sorted(held)}
        if 0 < until_ms <= agent.now_ms():
            raise ApiError(why, code=Code.TIMEOUT)
        await asyncio.sleep(PLAYERS_POLL_SECONDS)


def _require_promoted(agent: Agent, record: Record) -> None:
    """Raise ApiError unless this node can observe the arrival of what its user has written last under this name."""
    ctx = agent.core.ctx
    name = called(record.name)
    kind = ctx.kind(name)
    if ctx.scope is not None:
        raise ApiError("a guest does not know the other players; run this on a member", EXIT_USAGE)
    if kind is None or kind.strategy != "broadcast":
        raise ApiError(f"{name} is not of a kind with `strategy: broadcast`; wait for its copies instead", EXIT_USAGE)
    own = (*own_copies(ctx, name), *own_copies(ctx, folder_name(name)))
    if any(copy.hlc >= record.hlc for copy in own):
        message = f"this node's {name} is a conflict copy, which no player gets; `spore status` says why"
        raise ApiError(message, code=Code.CONFLICT)
