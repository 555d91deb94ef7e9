"""I/O for nodes that share a storage directory, as over NFS: marker files, and indexing of each other's files."""

import asyncio
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from protocol.effects import ClaimFiles, Index, ListPrivate, LookForMark, Mark, Report
from protocol.events import Indexed, MarkSeen, PrivateListed, Withdrawn
from protocol.names import OWN_FOLDER, PEERS_FOLDER
from protocol.values import Place, State
from storage.blobstore.lock_scope import LockTest
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.context.context import AgentContext

INDEX_SECONDS = 3.0  # between checks for a file that a shared-root peer has published
INDEX_POLLS = 25  # in total longer than an NFS client caches a directory
LOCK_TEST_SECONDS = 1.0
LOCK_TEST_POLLS = 90  # likewise


def perform(context: AgentContext, effect: Mark | LookForMark | ClaimFiles | Index | ListPrivate) -> None:
    match effect:
        case Mark():
            context.spawn(_mark(context, effect))
        case LookForMark():
            context.spawn(_look_for_mark(context, effect))
        case ClaimFiles():
            context.blobstore.root_peers.share()
        case Index():
            context.spawn(_index(context, effect))
        case ListPrivate():
            context.spawn(_list_private(context, effect))


async def _mark(context: AgentContext, effect: Mark) -> None:
    try:
        await context.in_thread(context.blobstore.root_peers.mark, effect.nonce)
    except StoreError as error:  # shared-root peers then fail to find this node, and report that
        context.report(Report("warning", "not_marked", str(error)))


async def _look_for_mark(context: AgentContext, effect: LookForMark) -> None:
    found = False
    with suppress(StoreError):
        found = await context.in_thread(context.blobstore.root_peers.sees_mark, effect.peer, effect.nonce)
    context.post(MarkSeen(effect.peer, effect.nonce, found))
    if found:
        await _test_locks(context, LockTest(context.store, context.core.root_peers.nonce, effect.peer, effect.nonce))


async def _test_locks(context: AgentContext, test: LockTest) -> None:
    """Hold our lock for as long as the peer may need to find our marker, and test the peer's lock meanwhile."""
    is_examined = False
    try:
        with suppress(OSError):
            await context.in_thread(test.begin)
            for _ in range(LOCK_TEST_POLLS):
                is_examined = is_examined or await context.in_thread(test.examine)
                await asyncio.sleep(LOCK_TEST_SECONDS)
    finally:
        threading.Thread(target=test.end, daemon=True).start()  # a stalled mount must not delay the agent's exit


async def _index(context: AgentContext, effect: Index) -> None:
    """Index a file that a peer wrote to the shared directory. Retries, as NFS caching may hide it for a minute."""
    place: Place | None = None
    listed = context.core.ctx.place(effect.path)  # before the file is read, so that it is no later replica
    for _ in range(INDEX_POLLS):
        with suppress(StoreError):
            place = await context.in_thread(context.blobstore.root_peers.index, effect.record, effect.path)
        if place is not None or effect.path.startswith(f"{OWN_FOLDER}/"):  # a listing has shown a private file
            break
        if effect.record.state is State.DELETED:  # each sweep asks again
            break
        await asyncio.sleep(INDEX_SECONDS)
        if effect.path.startswith(f"{PEERS_FOLDER}/") and _is_listed_at_own_path(context, effect):
            break
    if listed and place and listed.published and place.published and listed.digest != place.digest:
        context.post(Withdrawn(listed, f"{listed.path} was replaced by another node of this root"))
    context.post(Indexed(effect.record, place, effect.path))


def _is_listed_at_own_path(context: AgentContext, effect: Index) -> bool:
    place = context.core.ctx.place(context.core.policy.plain_path(effect.record))
    return place is not None and place.digest == effect.record.digest


async def _list_private(context: AgentContext, effect: ListPrivate) -> None:
    def is_known(path: str) -> bool:
        return context.manifest.thread_catalog.place(path) is not None

    places: list[Place] = []
    complete = False
    try:
        with suppress(StoreError):  # the core lists again
            peers = context.blobstore.root_peers
            places, complete = await context.in_thread(peers.private_files, effect.nodes, is_known)
    finally:
        context.post(PrivateListed(tuple(places), complete))
