"""Commits and prunes the snapshots of a simulated run's directory, as `node.capture.watch.watch` and its pruner do."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from random import Random

from protocol.holds import Cause
from protocol.retention import regressions, upkeep
from protocol.retention.space import making_space
from protocol.retention.watch_retention import Suspect, WatchPolicy
from protocol.streams import holding, order, pruning
from protocol.streams.summary import Summary
from protocol.streams.trash import OBEYS_MARK
from protocol.streams.writer import EpochWriter, MissingPartsError
from protocol.values import DIGEST_BYTES, Digest, Record
from simulations.checks.runs import EMPTY, Content, RunRules, TrueAttempt
from simulations.fakes.node import SimNode
from simulations.workloads.programs import Program, RefusedError, accepted
from simulations.workloads.run_directories import OTHER_BYTES, Layout, described, files_of, save_times
from simulations.workloads.run_intruders import exaggerated

PRUNE_MS = 700
INDEX_BYTES = 500  # it stands for the listing and the log


@dataclass(slots=True, eq=False)
class Workspace:
    """A machine's directory and the registration of its watch, which both survive a restart."""

    content: Content = EMPTY
    head: Record | None = None  # the snapshot that it continues
    terms: Summary = field(default_factory=Summary)  # the fields that the registration adds to each snapshot
    attempt: TrueAttempt | None = None  # set while it is watched
    ignores_checkpoint: bool = False  # its command has not read the restored checkpoint, and has not saved yet
    lies: bool = False  # its agent overstates the progress
    is_partial: bool = False  # its agent stores only partial snapshots


class RunWatch:
    """The watch of one directory during one process of its agent."""

    def __init__(self, node: SimNode, space: Workspace, layout: Layout, rules: RunRules, random: Random) -> None:
        self.node, self.space, self.layout, self.rules, self.random = node, space, layout, rules, random
        self.view, self.stream = node.core.streams, rules.stream
        self.writer = EpochWriter(self.view, self.stream, random, space.head)
        known = [Summary.of(index) for index in order.snapshots_of(self.view, self.stream)]
        self._last_save = max((each.save for each in known), default=0)
        self._last_change = max((each.change for each in known), default=0)
        is_own = space.head is not None and Summary.of(space.head).watch == space.terms.watch
        self._must_commit = not is_own and order.snapshots_of(self.view, self.stream)[:1] != [space.head]
        self._is_pruned = False  # since the newest snapshot became durable
        self._pacing = making_space.Pacing()
        self._prune_ms = node.env.schedule.now_ms + PRUNE_MS

    def is_durable(self) -> bool:
        """Whether a durable snapshot has the directory's content."""
        head = self.space.head
        return head is not None and not (self._needs_commit() or self._is_deleted()) and self.view.is_durable(head)

    def _is_deleted(self) -> bool:
        head = self.space.head
        return head is not None and self.view.trash.is_line_deleted(self.stream, Summary.of(head).line)

    def update(self) -> Program:
        """Commit the directory if it has changed, and prune. After a refusal, the next update tries again."""
        if self._is_deleted():
            return
        try:
            if self._needs_commit():
                yield from self._commit()
            elif not self._is_pruned and self.node.env.schedule.now_ms >= self._prune_ms:
                self._prune_ms = self.node.env.schedule.now_ms + PRUNE_MS
                is_final = self.is_durable()
                yield from self.prune()
                self._is_pruned = is_final
        except RefusedError, MissingPartsError:
            self.node.count_hit("run_write_refused")

    def _stored(self) -> Content:
        return self.rules.snapshots[self.space.head.name].content if self.space.head else EMPTY

    def _needs_commit(self) -> bool:
        if self._must_commit or self.space.content != self._stored():
            return True
        try:
            return bool(self.writer.lost())
        except MissingPartsError:
            return True

    # --- snapshots ---

    def _commit(self) -> Program:
        space, writer, content = self.space, self.writer, self.space.content
        assert space.attempt is not None
        before = Summary.of(space.head) if space.head else Summary(line=space.terms.watch)
        cause = self._regression(content)
        if cause is not None:
            yield from self.protect(cause)
        sizes = {digest: size for save in content.saves for digest, size in files_of(save, self.layout).items()}
        if content.other_files:
            sizes[content.other_files] = OTHER_BYTES
        for digest, size in sizes.items():
            if not writer.reuse(digest):
                self.rules.parts.digests.add(digest)
                accepted((yield [writer.add(digest, digest, size, self.node.spool(digest, size), True)]))
        accepted((yield writer.prepare(sizes)))
        summary = self._summary(before, content, cause)
        index: Digest = self.random.randbytes(DIGEST_BYTES)
        meta = (*summary.meta(), OBEYS_MARK)
        put = writer.index(index, index, INDEX_BYTES, self.node.spool(index, INDEX_BYTES), sizes, meta)
        self.rules.committing(put.name, space.attempt, content, (*sizes, index), space.head)
        self.rules.snapshots[put.name].is_partial = space.is_partial
        record = accepted((yield [put]))[0].record
        assert record is not None
        writer.committed(record)
        space.ignores_checkpoint &= summary.save == before.save
        if space.head is not None and space.head.origin == self.node.name and self.view.is_durable(space.head):
            self.rules.counted_as_durable(space.head)
        space.head = record
        self._must_commit = self._is_pruned = False
        if regressions.cause_between(before, summary) is not None:
            yield from self.protect(None)

    def _has_saved(self, content: Content) -> bool:
        return any(save not in self._stored().saves for save in content.saves)

    def _regression(self, content: Content) -> Cause | None:
        if self.space.ignores_checkpoint and self._has_saved(content):
            return Cause.NOT_RESUMED
        if regressions.saved_lower_step(save_times(self._stored()), save_times(content)):
            return Cause.STEP_FELL
        return None

    def _summary(self, before: Summary, content: Content, cause: Cause | None) -> Summary:
        terms, has_edits = self.space.terms, content.digests != self._stored().digests
        summary = replace(
            described(content, self.layout),
            line=before.line,
            save=max(before.save, self._last_save) + 1 if self._has_saved(content) else before.save,
            change=max(before.change, self._last_change) + 1 if has_edits else before.change or 1,
            watch=terms.watch,
            generation=terms.generation,
            command=terms.command,
            path=terms.path,
            keep_last=terms.keep_last,
            partial=int(self.space.is_partial),
        )
        summary = replace(summary, trained=regressions.trained_after(before, summary, cause))
        summary = summary.in_attempt(terms.attempt_ms, before)
        return exaggerated(summary) if self.space.lies else summary

    # --- pruning ---

    def _history(self) -> list[Record]:
        return order.history_of(self.view, self.space.head) if self.space.head else []

    def _policy(self, history: Sequence[Record], suspects: Sequence[Suspect] = ()) -> WatchPolicy:
        return WatchPolicy(self.view, self.stream, history, self.space.terms.keep_last, suspects)

    def protect(self, cause: Cause | None) -> Program:
        history = self._history()
        decisions = self._policy(history, [Suspect(history, cause)] if cause else []).decisions()
        if decisions:
            self.node.count_hit("run_protected")
            accepted((yield decisions))

    def prune(self) -> Program:
        view, stream, history = self.view, self.stream, self._history()
        durable = next(filter(view.is_durable, history[:2]), None)
        if durable is not None and durable.origin == self.node.name:
            self.rules.counted_as_durable(durable)
        branches = upkeep.abandoned(view, stream, history)
        policy = self._policy(history, upkeep.suspects_among(view, branches))
        if decisions := policy.decisions():
            accepted((yield decisions))
            policy = self._policy(history)
        accepted((yield self.writer.prune(policy)))
        if branches:
            self.node.count_hit("run_branch_abandoned")
            surplus = upkeep.surplus_among(view, history[0], branches, policy(history))
            accepted((yield pruning.retire_snapshots(view, stream, surplus, self.writer.acknowledged(history[0]))))
        if history and not view.is_durable(history[0]):
            yield from self._make_space()

    def _make_space(self) -> Program:
        view, history = self.view, self._history()
        shortage = making_space.shortage_of(view, self.node.core.rotation, history) if history else None
        if shortage is None or not self._pacing.begin(view, history):
            return
        policy = self._policy(history)
        sacrifice = making_space.sacrifice_for(view, history, policy.explain(history), shortage)
        if sacrifice is None:
            return
        self.node.count_hit("run_made_space")
        leaving = sacrifice.snapshots
        self.rules.giving_way(leaving, self.layout.save_bytes, self.node.scope.quota_bytes if self.node.scope else None)
        accepted((yield [holding.released(hold) for hold in sacrifice.protections]))
        accepted((yield making_space.retirements_for(self.writer, policy, sacrifice)))
        earlier = [index for index in leaving if not self.writer.has_written(index)]
        accepted((yield pruning.retire_snapshots(view, self.stream, earlier)))

    def close(self) -> Program:
        """End the watch. As in the agent, a failure of the last pruning is ignored."""
        self.space.attempt = None
        try:
            yield from self.prune()
        except RefusedError:
            self.node.count_hit("run_write_refused")
        yield self.writer.prune(self._policy(self._history()), ended=True)
