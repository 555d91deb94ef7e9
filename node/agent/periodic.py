"""What an agent does every so often while it runs: it looks at the disk, its transfers, leftovers, its certificate.

Each is a task of the agent that never ends by itself; one that does makes the agent unhealthy (see `Agent.healthy`).
Where a disk fails it, it is begun anew (see `Agent.persist`).
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from node.pki.certificates import renewal_due
from protocol.clock import COUNTER_BITS
from protocol.effects import Report
from protocol.events import DiskChanged, Withdrawn
from protocol.names import held_facts
from protocol.replication.retention import TOMBSTONE_MS
from protocol.values import Batch, Digest
from storage.blobstore.disk_space import DiskState
from storage.manifest.manifest import ManifestFailedError

if TYPE_CHECKING:
    from node.runtime.context import AgentContext

DISK_LOOK_SECONDS = 2.0  # between looks at the disk's room; a transfer's own reservation is exact at any time
COUNT_SECONDS = 300.0  # between counts of what is held for others: nine seconds of work with a million files
COUNT_SHARE = 100  # so they take one part in so many of the time at most
COMMITTED_SECONDS = 20.0  # after its publication a file is in the manifest, or its disk has failed
WATCH_SECONDS = 2.0  # between looks for transfers that stall: they are given a minute or more
LOG_FULL_SECONDS = 5.0  # a burst that waits for a moment is what the bound is for
RENEWAL_LOOK_SECONDS = 3600.0  # certificates live 7 or 90 days and are renewed at two thirds
RENEWAL_RETRY_SECONDS = (2.0, 60.0)  # an issuer may be starting, too: soon at first, then each minute
PAUSE_SECONDS = 0.1  # between a thousand rows that go and the next thousand
DELIVERED_SECONDS = 20.0  # between looks for second names that nothing needs: a listing of the private versions
PUT_NS_MAX = 60_000_000_000  # after its file got its second name, a put is in the log
LIKENESS_SECONDS = 2.0  # between looks at files of which a scan saw only that they look like ours
LIKENESS_PAGE = 100  # compared at once: three mebibytes of each
SWEEP_SECONDS = 3600.0  # between looks for leftovers: what is in the way at once makes room by itself


async def look_at_disk(context: AgentContext) -> None:
    """Tell the core what room there is, and people when the store fails and when it works again."""
    before = ""
    while True:
        state = await context.in_thread(context.space.state)
        is_short = state.excess_bytes and not state.trouble
        tell_space(context, state, await context.in_thread(context.blobstore.sole_links) if is_short else ())
        if not state.trouble:
            await context.in_thread(context.blobstore.trash.expire)
        if context.blobstore.predecessors.saves:
            await context.in_thread(context.blobstore.predecessors.saves.tidy)
        if state.trouble and not before:
            why = f"{state.trouble}; nothing is taken for others, and what other nodes have is safe there"
            context.report(Report("error", "store_failed", why))
        elif before and not state.trouble:
            context.report(Report("info", "store_works", "the store works again"))
        before = state.trouble
        await asyncio.sleep(DISK_LOOK_SECONDS)


def tell_space(context: AgentContext, state: DiskState, sole_links: tuple[str, ...] = ()) -> None:
    figures = (state.capacity_bytes, state.used_bytes, state.excess_bytes)
    context.post(
        DiskChanged(state.accepting, state.local, *figures, trouble=bool(state.trouble), sole_links=sole_links)
    )


async def end_delivered(context: AgentContext) -> None:
    """Second names whose files are durable by now, and that a crash has left. One that no record speaks of stays."""
    while True:
        await asyncio.sleep(DELIVERED_SECONDS)
        for path in await context.in_thread(context.blobstore.held):
            digest, _, since_ns = held_facts(path)
            if time.time_ns() - since_ns > PUT_NS_MAX and _is_delivered(context, digest):
                place = context.manifest.place(path)
                await context.in_thread(context.blobstore.let_go, path)
                if place is not None:
                    context.post(Withdrawn(place, "it was delivered"))


def _is_delivered(context: AgentContext, digest: Digest) -> bool:
    records = context.manifest.sharers(digest)
    unreplicated = (
        context.pending.protects(digest) or context.core.ctx.coming(digest) or context.core.backlog.of(digest)
    )
    return bool(records) and not unreplicated and all(context.core.backlog.enough(record, 0, 0) for record in records)


async def count_held(context: AgentContext) -> None:
    """What we hold for others, for `max_bytes`: counted now and then, and in between what is published is added. What
    is recorded before a count is in it; the rest is counted soon, or its disk has failed by then."""
    waiting: frozenset[Digest] = frozenset()
    while True:
        began, uncounted = time.monotonic(), context.space.uncounted()
        recorded = await context.manifest.queries.recorded(uncounted)
        context.held_bytes = await context.manifest.queries.held_for_others(context.node)
        context.space.counted(recorded | (uncounted & waiting))
        waiting = context.space.uncounted()
        pause_seconds = COMMITTED_SECONDS if waiting else COUNT_SECONDS
        await asyncio.sleep(max(pause_seconds, COUNT_SHARE * (time.monotonic() - began)))


async def watch_transfers(context: AgentContext) -> None:
    while True:
        await asyncio.sleep(WATCH_SECONDS)
        context.transfers.watch()
        await context.in_thread(context.relay_server.tidy)


async def watch_log(context: AgentContext) -> None:
    """Say when what is new has to wait for room in the log, and when it has not any more."""
    told = False
    while True:
        await asyncio.sleep(WATCH_SECONDS)
        waits_seconds = context.committer.waits_seconds()
        if waits_seconds > LOG_FULL_SECONDS and not told:
            entries = context.wal.usage().live_entries
            wait = f"puts and files wait until other nodes have received some of its {entries} undelivered entries"
            message = f"the write-ahead log is full: {wait} (`spore risk` says what keeps them)"
            context.report(Report("warning", "log_full", message))
        elif told and not waits_seconds:
            context.report(Report("info", "log_has_room", "the write-ahead log has room again"))
        told = waits_seconds > LOG_FULL_SECONDS or (told and waits_seconds > 0)


async def record_what_made_space(context: AgentContext) -> None:
    """At a start, before anything is swept or watched: a crash may have come between the new name and its record."""
    try:
        places = await context.in_thread(context.blobstore.unrecorded)
        if places:
            await context.manifest.apply([Batch(places=places)])
    except (OSError, ManifestFailedError) as error:  # nothing is swept of what was found; the next start records it
        context.report(Report("warning", "not_recorded", f"older versions that made room are not recorded: {error}"))


async def sweep(context: AgentContext) -> None:
    while True:
        await asyncio.sleep(SWEEP_SECONDS)
        await context.in_thread(context.blobstore.sweep, False)
        before = (context.now_ms() - TOMBSTONE_MS) << COUNTER_BITS
        while await context.manifest.forget_withdrawn(before):  # noqa: ASYNC110 - it lets the others come between
            await asyncio.sleep(PAUSE_SECONDS)


async def look_at_likenesses(context: AgentContext) -> None:
    """A restored backup has other inodes, and a user's own file may have the size and time of ours: compare bytes."""
    while True:
        if not await context.in_thread(context.blobstore.recognition.look_at_unseen, LIKENESS_PAGE):
            await asyncio.sleep(LIKENESS_SECONDS)


async def look_at_certificate(context: AgentContext) -> None:
    soon, late = RENEWAL_RETRY_SECONDS
    retry_seconds = soon
    while True:
        due = renewal_due(context.contexts.identity.facts, time.time())
        failed = due and await context.renew()
        await asyncio.sleep(retry_seconds if failed else RENEWAL_LOOK_SECONDS)
        retry_seconds = min(2 * retry_seconds, late) if failed else soon


FOR_EVER = (
    look_at_disk,
    look_at_likenesses,
    end_delivered,
    count_held,
    watch_transfers,
    watch_log,
    sweep,
    look_at_certificate,
)
