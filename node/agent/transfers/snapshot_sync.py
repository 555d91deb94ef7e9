"""Performs snapshot sync: reads pages of the manifest for peers, and commits a peer's pages in groups.

`protocol.gossip.snapshot_sync` and `protocol.maintenance.snapshot_apply` choose the pages and the rows.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from node.base.host.release import release_name
from node.context.polling import wait_at_most
from protocol.effects import ServeTable, TakeRows
from protocol.events import RowsTaken
from protocol.gossip.rumors import pages
from protocol.gossip.snapshot_sync import PAGES_MAX
from protocol.messages import BEFORE_HOLDINGS, Hello, RowsMessage, TableRows, TableWanted
from protocol.values import NodeId, Rows
from storage.manifest.snapshot_pages import read_page

if TYPE_CHECKING:
    from node.context.context import AgentContext

# Digests are random, so even a small transaction of records rewrites most of their index. A large one blocks other
# writers for some tenths of a second. The other half of the pages arrives while one group is committed.
GROUP_PAGES = PAGES_MAX // 2
GATHER_SECONDS = 0.5  # for a group to fill
READERS_MAX = 2  # pages being read at once, however many nodes join
POLL_SECONDS = 0.005  # between checks whether the committer has caught up


class SnapshotSyncDriver:
    """Sends pages of the manifest to peers that are catching up, and commits the pages that peers send."""

    def __init__(self, context: AgentContext, on_records: Callable[[], None]) -> None:
        self.context = context
        self.on_records = on_records  # called when records bypassed the group committer
        self._wanted: dict[NodeId, TableWanted] = {}  # the latest request of each peer that is being served
        self._readers = asyncio.Semaphore(READERS_MAX)
        self._waiting: list[TakeRows] = []  # pages whose result the core has not received yet
        self._gathered = asyncio.Event()

    def hello(self) -> Hello:
        """Build the handshake message, adding this agent's release."""
        return replace(self.context.core.hello(), release=release_name())

    def serve(self, effect: ServeTable) -> None:
        if effect.peer not in self._wanted:
            self.context.spawn(self._serve(effect.peer))
        self._wanted[effect.peer] = effect.wanted

    async def _serve(self, peer: NodeId) -> None:
        manifest, sessions, served = self.context.manifest, self.context.sessions, None
        try:
            while self._wanted[peer] is not served:
                served = self._wanted[peer]
                if served.after == BEFORE_HOLDINGS:
                    for rows in pages(Rows(members=manifest.members())):
                        await sessions.send_waiting(peer, RowsMessage(rows, backlog=True))
                async with self._readers:
                    page = await asyncio.to_thread(read_page, manifest.path, served)
                await sessions.send_waiting(peer, page)
        finally:
            del self._wanted[peer]

    def take(self, effect: TakeRows) -> None:
        if not self._waiting:
            self.context.spawn(self._take_all())
        self._waiting.append(effect)
        if len(self._waiting) >= GROUP_PAGES:
            self._gathered.set()

    async def _take_all(self) -> None:
        while self._waiting:
            if len(self._waiting) < GROUP_PAGES:
                self._gathered.clear()
                await wait_at_most(self._gathered, GATHER_SECONDS)
            await self._take_group([effect.rows for effect in self._waiting[:GROUP_PAGES]])

    async def _take_group(self, group: list[TableRows]) -> None:
        try:
            sifted = await self.context.manifest.take(group, more=len(self._waiting) > len(group))
        except Exception as error:  # the core waits for a result, whatever the error
            self._waiting.clear()
            self.context.post(RowsTaken(TableRows(), TableRows(), str(error) or type(error).__name__))
            return
        if any(new.records for new, _ in sifted):
            self.on_records()
        for new, known in sifted:
            self.context.post(RowsTaken(new, known))
            await asyncio.sleep(0)
            while self.context.committer.behind():  # noqa: ASYNC110 - no event signals the catch-up
                await asyncio.sleep(POLL_SECONDS)
        del self._waiting[: len(group)]
