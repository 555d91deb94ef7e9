"""Applies the retention policy to one watched directory. `protocol.streams` makes the decisions."""

from collections.abc import Iterable, Sequence

from node.capture.watch.registry import Registration
from node.context.context import AgentContext
from node.streams import retiring
from node.streams.history import RetiredCounts
from node.streams.writer import StreamWriter, ask_all
from protocol import shell
from protocol.effects import Report
from protocol.holds import Cause
from protocol.retention import upkeep
from protocol.retention.space import making_space
from protocol.retention.watch_retention import Suspect, WatchPolicy
from protocol.streams import holding, order, pruning
from protocol.values import Record

FOR_SPACE = "the holders or the quota have no space for the newest save"


def blocked_message(name: str) -> str:
    listing = shell.command("spore", "restore", name, "--list")
    return (
        f"{name} has no space for its newest save, and the history that is left must stay or would not free enough; "
        f"add disk space, raise the quota, or release a hold (see `{listing}`)"
    )


class Pruner:
    """Protects and retires the snapshots of one writer. Methods run on the event loop and raise StreamError."""

    def __init__(self, context: AgentContext, writer: StreamWriter, registration: Registration) -> None:
        self._context = context
        self._writer = writer
        self._registration = registration
        self._view = context.core.streams
        self._stream = writer.stream
        self._pacing = making_space.Pacing()
        self._retired = RetiredCounts(context, writer.stream)
        self.alert = ""  # set while history that must stay keeps the newest save from its copies

    def _history(self) -> list[Record]:
        """Return the writer's newest snapshot and its ancestors, newest first."""
        head = self._writer.head
        return order.history_of(self._view, head) if head else []

    def policy(self, history: Sequence[Record] | None = None, suspects: Iterable[Suspect] = ()) -> WatchPolicy:
        """Return the retention policy for the writer's history. `suspects` are histories before a regression."""
        history = self._history() if history is None else history
        return WatchPolicy(self._view, self._stream, history, self._registration.keep_last, suspects)

    async def protect(self, cause: Cause | None = None) -> None:
        """Record the protections that are due, so that no node prunes the snapshots before a regression.

        With a `cause`, the next snapshot will be such a regression, and the current history is protected in advance.
        """
        history = self._history()
        suspects = [Suspect(history, cause)] if cause else []
        await retiring.decide(self._context, self._stream, self.policy(history, suspects).decisions())

    async def prune(self, is_last: bool = False) -> None:
        """Retire the snapshots that no retention rule keeps. The protections that are due are recorded first.

        This covers the writer's own history, then the branches that other writers have abandoned, and finally the
        snapshots that must make space for the newest save.
        """
        context = self._context
        view = self._view
        stream = self._stream
        history = self._history()
        abandoned = upkeep.abandoned(view, stream, history)
        policy = self.policy(history, upkeep.suspects_among(view, abandoned))
        if protections := policy.decisions():
            await retiring.decide(context, stream, protections)
            policy = self.policy(history)
        events = self._writer.state.prune(policy)
        await retiring.retire(context, stream, events, retiring.NO_RULE, self._writer.state.skipped, self._retired)
        self._retired.log(is_last)
        if abandoned:
            surplus = upkeep.surplus_among(view, history[0], abandoned, policy(history))
            events = pruning.retire_snapshots(view, stream, surplus, self._writer.state.acknowledged(history[0]))
            await retiring.retire(context, stream, events, retiring.ABANDONED)
        if not history or view.is_durable(history[0]):
            self.alert = ""
        else:
            await self._make_space()

    async def _make_space(self) -> None:
        """Retire older snapshots if the holders or the quota have no space for the newest one, which lacks its copies.

        `making_space` chooses them, and limits how often that happens. If all that is left must stay, alert the user.
        """
        context = self._context
        view = self._view
        stream = self._stream
        history = self._history()
        shortage = making_space.shortage_of(view, context.core.rotation, history) if history else None
        if shortage is None or not self._pacing.begin(view, history):
            return
        policy = self.policy(history)
        sacrifice = making_space.sacrifice_for(view, history, policy.explain(history), shortage)
        if sacrifice is None:
            self._raise_alert()
            return
        await ask_all(context, map(holding.released, sacrifice.protections))
        own_retirements = making_space.retirements_for(self._writer.state, policy, sacrifice)
        await retiring.retire(context, stream, own_retirements, FOR_SPACE)
        of_earlier_writers = [index for index in sacrifice.snapshots if not self._writer.state.has_written(index)]
        await retiring.retire(context, stream, pruning.retire_snapshots(view, stream, of_earlier_writers), FOR_SPACE)

    def _raise_alert(self) -> None:
        """Tell the user that the newest save has no space. It is logged once, until a snapshot is durable again."""
        if not self.alert:
            self.alert = blocked_message(self._registration.name)
            self._context.report(Report("error", "save_refused", self.alert))
