"""Retires the old snapshots of one live file, by the rules in `protocol.retention.live_retention`."""

import math
import random
from collections.abc import Sequence

from node.capture.live.resets import ResetGuard
from node.context.context import AgentContext
from node.streams import history
from node.streams.registry import Streams
from node.streams.writer import StreamWriter, ask_all
from protocol.effects import Report
from protocol.retention import live_retention, predecessors
from protocol.retention.shrinking import data_bytes
from protocol.retention.space import making_space
from protocol.retention.versions.protected_copies import has_halved
from protocol.values import Record

PRUNE_SECONDS = 30.0
FIRST_PRUNE_SECONDS = 4.0  # doubles each time, so that a short-lived machine prunes too
POLICY = live_retention.LivePolicy()


class Pruner:
    """Prunes the stream of one name. Runs on the event loop."""

    def __init__(self, context: AgentContext, name: str, resets: ResetGuard) -> None:
        self._context = context
        self._name = name
        self._resets = resets
        self._retired = history.RetiredCounts(context, name)
        self._pruned_at = -math.inf
        self._hurried_at = -math.inf
        self._interval_seconds = FIRST_PRUNE_SECONDS / 2

    def is_due(self, now: float) -> bool:
        """Whether the interval has passed since the last pruning, or a loss of data has brought it forward."""
        return now - self._pruned_at >= self._interval_seconds

    def schedule_next(self, now: float) -> None:
        """Start the interval until the next pruning. It is jittered, so that a node's files do not prune at once."""
        self._pruned_at = now + random.uniform(-2, 2)
        self._interval_seconds = min(PRUNE_SECONDS, 2 * self._interval_seconds)

    def hurry_after_loss(self, before: Record | None, after: Record) -> None:
        """Make pruning due at once if a snapshot has lost half of the data, because pruning reports such a loss.

        This happens at most once in PRUNE_SECONDS, so a file that keeps shrinking causes little extra work.
        """
        if before is None or not has_halved(data_bytes(before), data_bytes(after)):
            return
        now = self._context.loop.time()
        if now - self._hurried_at > PRUNE_SECONDS:
            self._pruned_at = -math.inf
            self._hurried_at = now

    async def prune(self, streams: Streams, writer: StreamWriter, *, end_epoch: bool = False) -> None:
        """Retire the snapshots that no rule keeps, and log how many.

        Besides those that the policy keeps by age and space, the snapshots stay that have data which the newer ones may
        lack: the last one before a loss of data, and the last one before a reset.
        """
        context = self._context
        view = context.core.streams
        protected = await history.protect(context, self._name)
        exempt = [*protected, *self._resets.snapshots_to_keep()]
        epochs = view.epochs(self._name)
        now_ms = context.now_ms()
        stored = view.snapshots(self._name)
        kept_by_age = {index.key for index in POLICY.by_age(stored, now_ms)}
        needed = [*exempt, *live_retention.last_compared(stored)]
        blocking = making_space.blocking_rewrites(view, context.core.rotation, stored, needed)

        def choose_kept(snapshots: Sequence[Record]) -> list[Record]:
            return [index for index in POLICY.kept(snapshots, epochs, now_ms) if index not in blocking] + exempt

        if end_epoch:
            await streams.close(writer, choose_kept)
        else:
            await writer.prune(choose_kept)
        await ask_all(context, predecessors.retire_history(view, self._name, POLICY))
        for index in history.retired_among(context, self._name, stored):
            is_for_space = index.key in kept_by_age or index in blocking
            self._retired.add(live_retention.TOO_LARGE if is_for_space else live_retention.THINNED)
            if index in blocking:
                message = f"a snapshot of {self._name} from before a rewrite was retired to make space for the newest"
                context.report(Report("warning", "snapshot_released", message))
        self._retired.log(end_epoch)
