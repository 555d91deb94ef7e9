"""Warns while the root lacks content that an earlier root of this node had.

The node uses the root that it finds. When the earlier one returns, the agent restarts and imports its journal.
"""

import os
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from node.context.polling import next_poll
from node.ingest.root import vacancies
from protocol import shell
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason
from protocol.maintenance.former_stores import names_without_copy
from protocol.retention.survivors import Standing
from protocol.values import Batch, Digest, Place, StoreId
from storage.manifest.manifest import ManifestFailedError

if TYPE_CHECKING:
    from node.agent.recovery.survivors import Survivors
    from node.base.ipc.json_types.commands import AdoptionRow
    from node.context.context import AgentContext

FACT = "absent_content"  # digests; the locations are withdrawn, so the next start could not find them again
DIGESTS_MAX = 200  # per start; a disk returns as a whole, so a sample tells whether it has
NAMED_MAX = 3
POLL_SECONDS = 5.0
NEW_STORE_SECONDS = 3600.0  # of the warning if nothing is lost; the new store may fill the disk below a mount point


class AbsentContent:
    """Call `open` before the core starts, and `follow` as a task."""

    def __init__(self, context: AgentContext, survivors: Survivors) -> None:
        self._survivors = survivors
        self._unchecked: list[Digest] = []  # missing content whose other copies may be gone too
        self._context = context
        self._digests: list[Digest] = []
        self._warn_until = 0.0
        self.alert = NO_REASON

    async def open(self, missing: Sequence[Place]) -> None:
        """Remember which of these locations had the last copy. A user may delete files, but not private ones."""
        context = self._context
        before = context.manifest.member(context.node)
        is_new_store = before is not None and before.store != context.store.uuid
        if is_new_store and missing:
            self._warn_until = time.monotonic() + NEW_STORE_SECONDS
        stated = context.manifest.fact(FACT) or ""
        self._digests = [bytes.fromhex(word) for word in stated.split()]
        self._unchecked = [place.digest for place in missing if is_new_store or place.private]
        rows = context.manifest.members()
        await self._sample({row.store for row in rows if not row.ephemeral and row.node != context.node})
        await self._survivors.open(is_new_store=is_new_store)
        if is_new_store:
            await self._forget_deletions(missing)

    async def _forget_deletions(self, missing: Sequence[Place]) -> None:
        """Files that vanished with the store are no user's clean-up: replicas return, and no deletion spreads."""
        context = self._context
        replicas = (place for place in missing if place.is_visible_replica)
        paths = tuple(place.path for place in replicas if not context.pending.protects(place.digest))
        with suppress(ManifestFailedError):
            await context.manifest.set_fact(vacancies.FACT, None)
            await context.manifest.set_fact(vacancies.SUSPECT_FACT, context.manifest.fact(vacancies.SPREAD_FACT))
            await context.manifest.apply([Batch(forget_places=paths)])

    async def _sample(self, stores: Collection[StoreId]) -> None:
        """Keep a sample of the missing content that these stores lack too."""
        context = self._context
        absent = await context.in_thread(self._absent_among, [*self._digests, *self._unchecked], stores)
        del absent[len(self._digests) + DIGESTS_MAX :]
        if absent != self._digests:
            self._digests = absent
            with suppress(ManifestFailedError):  # an agent must start on a full disk
                await context.manifest.set_fact(FACT, " ".join(digest.hex() for digest in absent))

    async def follow(self) -> None:
        """Check again with the stores that live nodes have now, because the others may have been deleted too."""
        members = self._context.core.members
        while self._digests or self._unchecked or self.alert or self._survivors.paths():
            await next_poll(POLL_SECONDS)
            connected = (row for node, row in members.alive.items() if node in members.sessions)
            await self._sample({row.store for row in connected if not (row.ephemeral or row.failed)})
            self._unchecked = []
            self.refresh()

    @property
    def remedy(self) -> str:
        return shell.command("spore", "adopt", self._context.store.root.absolute())

    async def adopt_root(self) -> list[AdoptionRow]:
        """Accept this root as the node's own, and store its surviving replicas."""
        self._warn_until = 0.0
        with suppress(ManifestFailedError):
            await self._context.manifest.set_fact(vacancies.SUSPECT_FACT, None)
        return await self._survivors.adopt(Standing.ONLY_COPY, Standing.IN_THE_WAY)

    def refresh(self) -> None:
        context = self._context
        root = f"the root of {context.node}, {context.store.root},"
        alert = NO_REASON
        if names := sorted(self._survivors.only_copies):
            message = (
                f"{root} has lost its store, and its plain files may be the only copies of data such as "
                f"{', '.join(names[:NAMED_MAX])}; make them durable with `{self.remedy}`"
            )
            alert = Reason(Code.LOST, message)
        elif names := names_without_copy(context.core.streams, self._digests):
            message = (
                f"{root} has changed, and lacks the only copy of data such as {', '.join(names[:NAMED_MAX])}; "
                "mount the earlier disk there, import it with `spore adopt PATH`, or give the data up with `spore rm`"
            )
            alert = Reason(Code.LOST, message)
        elif time.monotonic() < self._warn_until:
            message = f"{root} is another one than before; mount its disk, or accept it with `{self.remedy}`"
            alert = Reason(Code.STORE_UNAVAILABLE, message)
        if alert and alert != self.alert:
            context.report(Report("warning", "root_changed", alert))
        self.alert = alert

    def _absent_among(self, digests: Sequence[Digest], stores: Collection[StoreId]) -> list[Digest]:
        """Return the recorded content that neither this root nor one of these stores has. Blocks."""
        context = self._context
        catalog = context.manifest.thread_catalog
        absent = []
        for digest in dict.fromkeys(digests):
            is_elsewhere = any(held.store in stores for held in catalog.holdings(digest))
            is_here = any(os.path.exists(context.store.root / place.path) for place in catalog.places(digest))
            if catalog.sharers(digest) and not (is_here or is_elsewhere):
                absent.append(digest)
        return absent
