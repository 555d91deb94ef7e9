"""Warns while the root lacks content that an earlier root of this node had.

The node uses the root that it finds. When the earlier one returns, the agent restarts and imports its journal.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from node.capture.context.polling import next_poll
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason
from protocol.maintenance.former_stores import names_without_copy
from protocol.values import Digest, Place
from storage.manifest.manifest import ManifestFailedError

if TYPE_CHECKING:
    from node.capture.context.context import AgentContext

FACT = "absent_content"  # digests; the locations are withdrawn, so the next start could not find them again
DIGESTS_MAX = 200  # per start; a disk returns as a whole, so a sample tells whether it has
NAMED_MAX = 3
POLL_SECONDS = 5.0
NEW_STORE_SECONDS = 3600.0  # of the warning if nothing is lost; the new store may fill the disk below a mount point


class AbsentContent:
    """Call `open` before the core starts, and `follow` as a task."""

    def __init__(self, context: AgentContext) -> None:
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
        earlier = [bytes.fromhex(word) for word in stated.split()]
        new = [place.digest for place in missing if is_new_store or place.private]
        absent = await context.in_thread(self._absent_among, [*earlier, *new])
        self._digests = absent[: len(earlier) + DIGESTS_MAX]
        if earlier != self._digests:
            with suppress(ManifestFailedError):  # an agent must start on a full disk
                await context.manifest.set_fact(FACT, " ".join(digest.hex() for digest in self._digests))

    async def follow(self) -> None:
        while self._digests or self.alert:
            await next_poll(POLL_SECONDS)
            self._digests = await self._context.in_thread(self._absent_among, self._digests)
            self.refresh()

    def refresh(self) -> None:
        context = self._context
        root = f"the root of {context.node}, {context.store.root},"
        alert = NO_REASON
        if names := names_without_copy(context.core.streams, self._digests):
            message = (
                f"{root} has changed, and lacks the only copy of data such as {', '.join(names[:NAMED_MAX])}; "
                "mount the earlier disk there, import it with `spore adopt PATH`, or give the data up with `spore rm`"
            )
            alert = Reason(Code.LOST, message)
        elif time.monotonic() < self._warn_until:
            message = (
                f"{root} is another one than before; its data exists elsewhere, but check that its disk is mounted"
            )
            alert = Reason(Code.STORE_UNAVAILABLE, message)
        if alert and alert != self.alert:
            context.report(Report("warning", "root_changed", alert))
        self.alert = alert

    def _absent_among(self, digests: Sequence[Digest]) -> list[Digest]:
        """Return the recorded content that neither this root nor another persistent node has. Blocks."""
        context = self._context
        catalog = context.manifest.thread_catalog
        persistent = {row.store for row in catalog.members() if not row.ephemeral and row.node != context.node}
        absent = []
        for digest in dict.fromkeys(digests):
            is_elsewhere = any(held.store in persistent for held in catalog.holdings(digest))
            is_here = any(os.path.exists(context.store.root / place.path) for place in catalog.places(digest))
            if catalog.sharers(digest) and not (is_here or is_elsewhere):
                absent.append(digest)
        return absent
