"""One simulated `spore run` with its trainer, from the lease to the exit code."""

from dataclasses import dataclass, replace
from enum import Enum, auto
from random import Random
from typing import Protocol

from protocol.errors import NO_REASON
from protocol.shutdown.audits import audit_of_run
from protocol.streams import order
from protocol.streams.summary import Summary, short_name
from protocol.values import Record
from protocol.verdict import CopyReport, Evidence, FileReport, decide
from simulations.checks.runs import EMPTY, RunRules, TrueAttempt
from simulations.fakes.node import SimNode
from simulations.workloads.programs import Program, RefusedError, Step
from simulations.workloads.run_directories import (
    STEPS_PER_SAVE,
    Layout,
    newest_save,
    with_log_line,
    with_save,
    with_torn_save,
)
from simulations.workloads.run_intruders import destructive_events
from simulations.workloads.run_leases import POLL_MS, Tenure
from simulations.workloads.run_watches import RunWatch, Workspace

WAIT_MS = 3_000  # to catch up, to restore and to flush; users wait longer
LOG_CHANCE = 0.15  # of a snapshot between two saves


class Start(Enum):
    RESUMES = auto()
    IGNORES_CHECKPOINT = auto()  # it starts from step 0 beside the restored files
    CLEARS_DIRECTORY = auto()
    FAILS_TO_LOAD = auto()  # it reads the checkpoint and starts from step 0; only a test plans this


class End(Enum):
    SUCCEEDS = auto()  # it finishes or is preempted, and exits with 0 or 75
    FAILS = auto()
    TEARS_SAVE = auto()
    LOSES_POWER = auto()
    IS_CUT_OFF = auto()  # after its first save; it goes on, and tries to finish
    DESTROYS_HISTORY = auto()  # its saves are worthless, and its agent is hostile


@dataclass(frozen=True, slots=True)
class Plan:
    start: Start
    saves: int
    end: End
    command: str = "train"
    pause_ms: int = POLL_MS  # after each save
    partial_saves: int = 0  # further saves that get only partial snapshots, so that the flush fails


class Run(Protocol):
    """The services that an attempt needs from the workload."""

    rules: RunRules
    layout: Layout
    keep_last: int
    random: Random

    def pass_time(self) -> None: ...

    def cut_off(self, node: SimNode) -> None: ...

    def power_off(self, node: SimNode) -> None: ...


class Attempt:
    def __init__(self, run: Run, node: SimNode, space: Workspace, plan: Plan) -> None:
        self.run, self.node, self.space, self.plan = run, node, space, plan
        self.rules, self.view, self.process_id = run.rules, node.core.streams, node.process_id
        self.tenure = Tenure(node, short_name(run.rules.stream), run.random.randbytes(8).hex())
        self.has_exited = False
        self.is_cut_off = False

    def is_running(self) -> bool:
        return not self.has_exited and self.node.is_running(self.process_id)

    def program(self) -> Program:
        try:
            attempt = yield from self._acquire()
            if attempt is not None:
                final = yield from self._supervise(attempt)
                yield from self.tenure.end(final)
        except RefusedError:
            self.node.count_hit("run_write_refused")
        self.has_exited = True

    def _acquire(self) -> Step[TrueAttempt | None]:
        tenure = self.tenure
        has_caught_up = yield from tenure.catch_up(WAIT_MS)
        known = tenure.lease()
        wrote_last = known is not None and known.is_held_by(self.node.name)
        if not (has_caught_up or (wrote_last and tenure.count_absent())):
            return None
        self.rules.replaced[tenure.token] = known.token if known else ""
        if not (yield from tenure.acquire(has_caught_up)):
            return None
        self.node.count_hit("run_started" if tenure.term else "run_started_offline")
        return self.rules.began(tenure.token, self.node.name, bool(tenure.term), known.token if known else "")

    def _supervise(self, attempt: TrueAttempt) -> Step[Record | None]:
        """Restore, train and flush. Returns the snapshot that `spore run` calls safe."""
        if not (yield from self._restore(attempt)):
            return None
        watch = yield from self._watch(attempt)
        yield from self._train(watch)
        if self.space.is_partial:
            yield from watch.close()
            return None
        final = yield from self._flush(watch)
        if self.space.lies:
            yield from self._destroy_history()
            return None
        if token := self.tenure.taken_by():
            self.node.count_hit("run_taken_over")
            self.rules.displaced(attempt, token)
        if final is not None and self.plan.end in (End.SUCCEEDS, End.IS_CUT_OFF):
            self.node.count_hit("run_succeeded")
            self.rules.succeeded(attempt, final)
        elif final is not None:
            self.rules.failed(attempt, final)
        if final is not None or token:  # otherwise the watch goes on
            yield from watch.close()
        return final

    def _destroy_history(self) -> Program:
        self.node.count_hit("run_attacked")
        self.space.attempt = None
        for _ in range(2):  # the second round answers what the members wrote after the first
            yield destructive_events(self.view, self.rules.stream, self.run.random)
            yield 2 * WAIT_MS

    def _restore(self, attempt: TrueAttempt) -> Step[bool]:
        view, space = self.view, self.space
        for _ in range(WAIT_MS // POLL_MS):
            snapshots = order.complete_among(order.snapshots_of(view, self.rules.stream))
            absent = self.tenure.count_absent()
            chosen = next(filter(view.is_available, snapshots), None)
            if snapshots and snapshots[0] == space.head:
                return True  # the directory is as this node left it
            has_checkpoint = chosen is not None and bool(Summary.of(chosen).checkpoint)
            if not snapshots or chosen == snapshots[0] or not absent or (absent == 1 and has_checkpoint):
                if attempt.has_caught_up and not absent:
                    self.rules.chose(self.node.name, chosen)
                space.head = chosen
                space.content = self.rules.snapshots[chosen.name].content if chosen else EMPTY
                return True
            yield from self.tenure.answer_claim()
            yield POLL_MS
        return False

    def _watch(self, attempt: TrueAttempt) -> Step[RunWatch]:
        run, space, command = self.run, self.space, self.plan.command
        generation = order.next_generation(self.view, self.rules.stream, self.tenure.term)
        space.terms = Summary(attempt.token, "", generation, command, path="/out", keep_last=run.keep_last)
        space.terms = replace(space.terms, attempt_ms=self.node.clock_ms())
        space.attempt, space.ignores_checkpoint = attempt, False
        space.is_partial = False
        space.lies = self.plan.end is End.DESTROYS_HISTORY
        watch = RunWatch(self.node, space, run.layout, self.rules, run.random)
        if space.head is not None and Summary.of(space.head).command != command:
            self.node.count_hit("run_name_reused")
        if space.content != EMPTY:
            yield from watch.update()
        return watch

    def _train(self, watch: RunWatch) -> Program:
        run, space, plan = self.run, self.space, self.plan
        resumes = plan.start is Start.RESUMES
        restored = newest_save(space.content)
        step = restored.step if restored and resumes else 0
        is_blind = run.layout.numbered and run.random.random() < 0.5  # some file systems report no reads
        is_blind |= plan.start is Start.FAILS_TO_LOAD
        space.ignores_checkpoint = bool(space.content.saves) and not resumes and not is_blind
        self.node.count_hit(f"run_{plan.start.name.lower()}")
        if plan.start is Start.CLEARS_DIRECTORY:
            space.content = EMPTY
            yield from self._wait(watch, run.random.choice((0, POLL_MS)))
        for number in range(plan.saves + plan.partial_saves):
            if self.tenure.taken_by():
                return
            space.is_partial = number >= plan.saves
            step += 0 if space.lies else STEPS_PER_SAVE
            space.content = with_save(space.content, run.layout, step, run.random)
            yield from self._wait(watch, plan.pause_ms)
            if run.random.random() < LOG_CHANCE:
                space.content = with_log_line(space.content)
                yield from self._wait(watch, POLL_MS)
            run.pass_time()
            if plan.end is End.IS_CUT_OFF and not number:
                self.is_cut_off = True
                run.cut_off(self.node)
        if plan.end is End.TEARS_SAVE:
            self.node.count_hit("run_save_torn")
            space.content = with_torn_save(space.content)
        if plan.end is End.LOSES_POWER:
            space.content = with_save(space.content, run.layout, step + STEPS_PER_SAVE, run.random)
            run.power_off(self.node)
            yield WAIT_MS

    def _wait(self, watch: RunWatch, duration_ms: int) -> Program:
        for _ in range(0, duration_ms, POLL_MS):
            yield from self.tenure.answer_claim()
            yield from watch.update()
            yield POLL_MS
            yield from watch.update()

    def _confirm(self, head: Record) -> Step[bool]:
        """Have the holders or the bucket confirm every part of a snapshot."""
        (answer,) = yield [audit_of_run(self.view.whole(head) or (), self.node.clock_ms() + WAIT_MS)]
        backed_up = frozenset(self.rules.oracle.bucket)
        evidence = Evidence(answer.audit or CopyReport(), FileReport(complete=True), NO_REASON, backed_up)
        return decide(evidence).safe and self.view.is_durable(head)

    def _flush(self, watch: RunWatch) -> Step[Record | None]:
        for _ in range(WAIT_MS // POLL_MS):
            head = self.space.head
            if self.tenure.taken_by():
                break
            if head is not None and watch.is_durable():
                if head.origin == self.node.name:
                    self.rules.counted_as_durable(head)
                if (yield from self._confirm(head)) and (yield from self.tenure.conclude()):
                    return head
            yield from self._wait(watch, POLL_MS)
        return None
