"""Lists the runs without reading them all, and reuses the descriptions of those that have ended with their copies.

A description is dropped when a row of its run is committed, and when the cluster changes. Each listing also renews a
few at random, so a wrong one does not last. Only listings, metrics and alerts use them: no deletion, restore or "safe".
"""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from protocol.catalog import SHARERS_MAX
from protocol.clock import age_ms
from protocol.composites import EPOCH_RECORDS_MAX
from protocol.gossip.removed_nodes import revoked_name
from protocol.names import called
from protocol.retention.backup_controls import stream_or_run_of
from protocol.run_states import FINISHED, INTERRUPTED, RUNNING
from protocol.runs.health import RECENT_MS, Protection, RunHealth, is_recent
from protocol.runs.progress import progress_of
from protocol.streams.lease_record import LEASES
from protocol.streams.summary import short_name
from protocol.values import Batch, NodeId, Record, RecordKey

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import RunRow
    from node.context.context import AgentContext

RENEWED = 10  # descriptions per listing of all runs, on average
TURN_SECONDS = 0.005  # that a listing keeps the event loop


@dataclass(slots=True)
class Description:
    health: RunHealth | None  # None if the run is unknown or deleted
    row: RunRow | None = None  # for `spore runs`, which fills it in
    node: NodeId = ""
    circumstances: object = None


class RunIndex:
    """Call `names` or `active` before `describe`, with no `await` between. Pass every commit to `on_committed`."""

    def __init__(self, context: AgentContext, health: Callable[[str], RunHealth | None]) -> None:
        self._context = context
        self._health = health
        self._names: set[str] = set()
        self._active: set[str] = set()
        self._vanished: dict[NodeId, list[str]] = {}  # old runs that count as live again if their node returns
        self._ended: dict[str, Description] = {}
        self._resets = -1  # the catalog's count when the names were read
        self._conditions: object = None

    def names(self) -> list[str]:
        """Return the names that have a lease, including those of deleted runs."""
        self._refresh()
        return sorted(self._names)

    def active(self) -> list[str]:
        """Return the runs that may be live or recent. At first, that includes all unfinished ones."""
        self._refresh()
        for node in [*filter(self._context.core.members.is_alive, self._vanished)]:
            self._active.update(self._vanished.pop(node))
        return sorted(self._active)

    def if_recent(self, run: str) -> RunHealth | None:
        """Describe a run if it is live, or was within a day. Any other run ceases to be active."""
        known = self._ended.get(run)
        if (known and self._is_young(known)) or is_recent(self._context.core.streams, run):
            return self.describe(run).health
        self._active.discard(run)
        lease = self._context.core.ctx.current(LEASES + run)
        if lease and ("state", RUNNING) in lease.meta:
            self._vanished.setdefault(lease.origin, []).append(run)
        return None

    async def in_turns(self, runs: Sequence[str]) -> AsyncIterator[str]:
        """Yield runs for the caller to describe. Other tasks run meanwhile, and may change the cluster."""
        until = time.monotonic() + TURN_SECONDS
        for run in runs:
            yield run
            if time.monotonic() >= until:
                await asyncio.sleep(0)
                self._refresh()
                until = time.monotonic() + TURN_SECONDS

    def describe(self, run: str) -> Description:
        known = self._ended.get(run)
        if known and known.circumstances == self._circumstances(known) and random.random() * len(self._ended) > RENEWED:
            return known
        self._ended.pop(run, None)
        described = Description(self._health(run))
        lease = self._ended_lease(run)
        if lease and (described.health is None or self._is_settled(described.health)):
            described.node = lease.origin
            described.circumstances = self._circumstances(described)
            self._ended[run] = described
        return described

    def on_committed(self, batches: Sequence[Batch]) -> None:
        for batch in batches:
            for record in batch.rows.records:
                self._note(record)
            if self._ended:
                self._drop_changed(batch)

    def _drop_changed(self, batch: Batch) -> None:
        changed: list[Record | RecordKey] = [*batch.rows.records, *batch.forget_records]
        for holding in batch.rows.holdings:
            sharers = self._context.core.ctx.catalog.sharers(holding.digest)
            changed += sharers
            if len(sharers) >= SHARERS_MAX:
                self._ended = {}
        for each in changed:
            stream = stream_or_run_of(each.name) or called(each.name)
            self._ended.pop(short_name(stream).partition("/")[0], None)

    def _refresh(self) -> None:
        core = self._context.core
        conditions = core.members.copy_conditions()
        if conditions != self._conditions:
            self._conditions = conditions
            self._ended = {}
        if self._resets != core.ctx.catalog.resets:
            for record in core.ctx.catalog.below(LEASES[:-1], EPOCH_RECORDS_MAX):
                self._note(record)
            self._resets = core.ctx.catalog.resets

    def _note(self, record: Record) -> None:
        if not record.name.startswith(LEASES):
            return
        run, _, below = record.name.removeprefix(LEASES).partition("/")
        if not below:
            self._names.add(run)
        may_continue = not below and ("state", FINISHED) not in record.meta
        if may_continue or age_ms(record.hlc, self._context.core.ctx.now_ms) < RECENT_MS:
            self._active.add(run)

    def _ended_lease(self, run: str) -> Record | None:
        """Return the lease of a run that has ended, or whose node has been gone for a day."""
        lease = self._context.core.ctx.current(LEASES + run)
        may_be_live = lease and ("state", RUNNING) in lease.meta and is_recent(self._context.core.streams, run)
        return None if may_be_live else lease

    def _is_settled(self, health: RunHealth) -> bool:
        """Whether a run is protected without a bucket. A bucket's loss of a copy is not committed as a row."""
        if health.protection is not Protection.PROTECTED or health.went_backwards:
            return False
        core = self._context.core
        if not core.ctx.routing.allowed_external_storage:
            return True
        return not (core.backlog.is_alone or progress_of(core.streams, health.name, core.streams.is_durable).waiting)

    def _circumstances(self, described: Description) -> object:
        """Return the facts about an ended run that change without a commit of its own rows."""
        core = self._context.core
        is_interrupted = described.health and described.health.state == INTERRUPTED
        revocation = is_interrupted and core.ctx.current(revoked_name(described.node))
        return core.members.is_alive(described.node), self._is_young(described), revocation

    def _is_young(self, described: Description) -> bool:
        health = described.health
        return health is not None and self._context.core.ctx.now_ms - health.seen_ms < RECENT_MS
