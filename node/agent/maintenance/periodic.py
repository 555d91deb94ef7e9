"""The agent's periodic tasks: checking the disk, transfers, the WAL and the certificate, and removing leftover files.

A task that ends makes the agent unhealthy (`AgentContext.healthy`). After a disk error, `AgentContext.persist` restarts
it.
"""

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from node.agent.health.space_advice import space_advice
from node.base.host.tcp import LOOPBACK
from node.base.host.tuning import release_free_memory
from node.context.polling import next_poll
from node.peers.pki.certificates import renewal_due
from node.peers.pki.tls import WEB_ALPN
from protocol.clock import COUNTER_BITS
from protocol.effects import Report
from protocol.events import DiskChanged, Withdrawn
from protocol.fleet import split_address
from protocol.names import OWN_FOLDER, held_facts
from protocol.replication.withdrawals import MISSED_MS
from protocol.retention.versions.rules import TOMBSTONE_MS
from protocol.values import Batch, Digest
from storage.blobstore.disk_space import DiskState
from storage.manifest.file import REBUILT
from storage.manifest.manifest import ManifestFailedError

if TYPE_CHECKING:
    from node.context.context import AgentContext

DISK_POLL_SECONDS = 2.0  # between disk space checks; each transfer also makes an exact reservation
COUNT_SECONDS = 300.0  # between counts of the replica bytes, which take 9 s for a million files
COUNT_SHARE = 100  # counting takes at most 1/100 of the time
COMMITTED_SECONDS = 20.0  # a published file is in the manifest after this long, unless the disk has failed
WATCH_SECONDS = 2.0  # between checks for stalled transfers, whose timeouts are a minute or more
LOG_FULL_SECONDS = 5.0  # shorter waits for WAL space are normal in a burst, and are not logged
RENEWAL_POLL_SECONDS = 3600.0  # certificates live 7 or 90 days and are renewed at two thirds
RENEWAL_RETRY_SECONDS = (2.0, 60.0)  # first and longest retry delay; an issuer may be starting too
PAUSE_SECONDS = 0.1  # between deletions of 1,000 rows
STALE_LINK_SECONDS = 20.0  # between checks for unneeded hard links; each lists the private versions
PUT_NS_MAX = 60_000_000_000  # a put is in the WAL at most this long after its file was hard-linked
REVALIDATION_SECONDS = 2.0  # between revalidations of files that a scan matched only by size and time
REVALIDATION_PAGE = 100  # files compared at once, 3 MiB of each
TRIM_SECONDS = 5.0  # between releases of free memory, which take 2 ms in a busy agent
SWEEP_SECONDS = 3600.0  # between cleanups; a reservation that needs space frees it itself


async def watch_disk(context: AgentContext) -> None:
    """Report the disk space to the core, collect the trash, and log when the store fails or recovers."""
    before = ""
    while True:
        if context.file_layer.take_refusal(context.store.device):
            await context.in_thread(context.space.note_quota_reached)
        is_flushing = context.core.outbound.held
        await context.in_thread(context.spare_space.release_if_full if is_flushing else context.spare_space.allocate)
        state = await context.in_thread(context.space.state)
        is_short = state.excess_bytes and not state.trouble
        report_space(context, state, await context.in_thread(context.blobstore.sole_links) if is_short else ())
        if state.capacity_bytes and not state.trouble:
            limit_bytes = state.capacity_bytes * context.core.ctx.routing.trash_percent / 100
            await context.in_thread(context.blobstore.trash.collect, int(limit_bytes))
            await context.in_thread(context.blobstore.retry_removals)
        if context.blobstore.delta_bases.saves:
            await context.in_thread(context.blobstore.delta_bases.saves.tidy)
        if state.trouble and not before:
            why = f"{state.trouble}; this node accepts no replicas"
            context.report(Report("error", "store_failed", why))
        elif before and not state.trouble:
            context.report(Report("info", "store_works", "this node's storage works again"))
        before = state.trouble
        await next_poll(DISK_POLL_SECONDS)


async def explain_shortage(context: AgentContext) -> None:
    """Log what takes the space of a node that refuses replicas."""
    while True:
        await next_poll(DISK_POLL_SECONDS)
        if context.core.eviction.is_short():
            advice = await space_advice(context, await context.in_thread(context.space.state))
            if advice:
                context.report(Report("warning", "replicas_refused", f"this node is full: {advice}"))
            await asyncio.sleep(SWEEP_SECONDS if advice else COUNT_SECONDS)


def report_space(context: AgentContext, state: DiskState, sole_links: tuple[str, ...] = ()) -> None:
    """Report the disk without its trash, so that no node takes that space for unavailable."""
    figures = (state.capacity_bytes, state.used_bytes - state.trash_bytes, state.excess_bytes)
    context.post(
        DiskChanged(state.accepting, state.local, *figures, trouble=bool(state.trouble), sole_links=sole_links)
    )


async def remove_stale_links(context: AgentContext) -> None:
    """Remove leftover hard links that protected files until they were replicated. Unknown links are kept."""
    while True:
        await asyncio.sleep(STALE_LINK_SECONDS)
        for path in await context.in_thread(context.blobstore.held):
            digest, _, since_ns = held_facts(path)
            if time.time_ns() - since_ns > PUT_NS_MAX and _is_delivered(context, digest):
                place = context.manifest.place(path)
                await context.in_thread(context.blobstore.unlink_held, path)
                if place is not None:
                    context.post(Withdrawn(place, "it was replicated"))


def _is_delivered(context: AgentContext, digest: Digest) -> bool:
    if context.pending.protects(digest):
        return False
    return context.core.deletions.needs_no_link(digest, context.manifest.sharers(digest))


async def count_held(context: AgentContext) -> None:
    """Periodically recount the bytes of replicas stored for other nodes, for the `max_bytes` quota.

    Files that are not in the manifest yet are added separately, and make the next count come sooner. A file that is
    still not in the manifest by then was lost to a disk failure. The count may include a file twice that is recorded
    meanwhile, and once that is deleted meanwhile.
    """
    waiting: frozenset[Digest] = frozenset()
    while True:
        began, uncounted = time.monotonic(), context.space.uncounted()
        unlinked_bytes = context.unlinked_bytes
        recorded = await context.manifest.queries.recorded(uncounted)
        context.held_bytes = await context.manifest.queries.held_for_others(context.node)
        uncounted_bytes = context.space.counted(recorded | (uncounted & waiting))
        context.overcounted_bytes = uncounted_bytes + context.unlinked_bytes - unlinked_bytes
        waiting = context.space.uncounted()
        pause_seconds = COMMITTED_SECONDS if waiting or context.overcounted_bytes else COUNT_SECONDS
        await asyncio.sleep(max(pause_seconds, COUNT_SHARE * (time.monotonic() - began)))


async def watch_transfers(context: AgentContext) -> None:
    while True:
        await next_poll(WATCH_SECONDS)
        context.transfers.watch()
        if context.relay_server.has_jobs:
            await context.in_thread(context.relay_server.tidy)


async def probe_links(context: AgentContext) -> None:
    """Find the links that drop large packets."""
    sessions = context.sessions
    while True:
        await next_poll(WATCH_SECONDS)
        addresses = {}
        for peer in {*context.core.members.current(), *context.fleet.hosts}:
            with suppress(ValueError):  # the peer has no valid address
                host, port = split_address(context.address_of(peer) or "")
                if not LOOPBACK.fullmatch(host):
                    addresses[peer] = (host, port)
        failing = [breaker["peer"] for breaker in context.breakers.facts()]
        troubled = [*failing, *sessions.stalled(), *sessions.unreached.why]
        await sessions.black_holes.check(context.contexts.client(WEB_ALPN), addresses, sessions.peers(), troubled)


async def watch_log(context: AgentContext) -> None:
    """Log when writers have to wait for WAL space, and when they no longer do."""
    told = False
    while True:
        await next_poll(WATCH_SECONDS)
        waits_seconds = context.committer.waits_seconds()
        if waits_seconds > LOG_FULL_SECONDS and not told:
            entries = context.wal.usage().live_entries
            wait = f"puts and files wait until other nodes have received some of its {entries} undelivered entries"
            message = f"the write-ahead log is full: {wait} (`spore risk` says why they wait)"
            context.report(Report("warning", "log_full", message))
        elif told and not waits_seconds:
            context.report(Report("info", "log_has_room", "the write-ahead log has space again"))
        told = waits_seconds > LOG_FULL_SECONDS or (told and waits_seconds > 0)


async def record_replaced_versions(context: AgentContext) -> None:
    """At startup, index older versions whose files were moved aside just before a crash, so cleanup keeps them."""
    try:
        placed = context.manifest.placed_in(f"{OWN_FOLDER}/versions")
        places = await context.in_thread(context.blobstore.unrecorded, placed)
        if places:
            await context.manifest.apply([Batch(places=places)])
    except (OSError, ManifestFailedError) as error:  # the files are kept; the next start records them
        why = f"could not index older versions set aside before a crash: {error}"
        context.report(Report("warning", "not_recorded", f"{why}; they are kept, and the next start retries"))


async def sweep(context: AgentContext) -> None:
    while True:
        await asyncio.sleep(SWEEP_SECONDS)
        await context.in_thread(context.blobstore.sweep, False, not context.manifest.fact(REBUILT))
        forget_gone_peers(context)
        now_ms = context.now_ms()
        missed = (now_ms - MISSED_MS) << COUNTER_BITS
        expired = (now_ms - TOMBSTONE_MS) << COUNTER_BITS
        after: int | None = -1
        while after is not None:
            after = await context.manifest.forget_withdrawn(after, missed, expired)
            await asyncio.sleep(PAUSE_SECONDS)  # lets other writers run


def forget_gone_peers(context: AgentContext) -> None:
    """Drop the failures and delays of the rentals that are gone, which `status` would list forever."""
    known = {*context.sessions.unreached.why, *context.throttle.delayed_at}
    known.update(breaker["peer"] for breaker in context.breakers.facts())
    for peer in known.difference(context.core.members.current()):
        context.throttle.delayed_at.pop(peer, None)
        context.sessions.unreached.reached(peer)
        context.breakers.on_sign_of_life(peer)


async def revalidate_files(context: AgentContext) -> None:
    """Check the content of files whose inode changed but whose size and mtime did not, as after a restore."""
    revalidator = context.blobstore.revalidator
    while True:
        if revalidator.has_pending:
            await context.in_thread(revalidator.sample_pending, REVALIDATION_PAGE)
        else:
            await next_poll(REVALIDATION_SECONDS)


async def renew_when_due(context: AgentContext) -> None:
    soon, late = RENEWAL_RETRY_SECONDS
    retry_seconds = soon
    while True:
        due = renewal_due(context.contexts.identity.facts, time.time())
        failed = due and await context.renew()
        await asyncio.sleep(retry_seconds if failed else RENEWAL_POLL_SECONDS)
        retry_seconds = min(2 * retry_seconds, late) if failed else soon


async def trim_heap(context: AgentContext) -> None:
    """Release the memory of freed buffers, which otherwise stays resident between long-lived allocations."""
    while True:
        await next_poll(TRIM_SECONDS)
        await asyncio.to_thread(release_free_memory)


PERMANENT_TASKS = (
    watch_disk,
    explain_shortage,
    revalidate_files,
    remove_stale_links,
    count_held,
    watch_transfers,
    probe_links,
    watch_log,
    sweep,
    renew_when_due,
    trim_heap,
)
