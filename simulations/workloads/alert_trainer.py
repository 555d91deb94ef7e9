"""A simulated `spore run` that saves regularly and reports on its attempt. The workload changes its attributes."""

from random import Random

from protocol.runs.progress import progress_of, why_waiting
from protocol.runs.reports import Report, reports_of
from protocol.runs.tracking import Tracker
from protocol.streams import lease_record as leases
from protocol.streams import order
from protocol.streams.summary import Summary, stream_of
from simulations.checks.runs import RunRules
from simulations.fakes.node import SimNode
from simulations.workloads.programs import Program, run_program
from simulations.workloads.run_directories import STEPS_PER_SAVE, Layout, with_save
from simulations.workloads.run_leases import Tenure
from simulations.workloads.run_watches import RunWatch, Workspace

RUN = "run7"
POLL_MS, SAVE_MS = 1_000, 6_000
CATCH_UP_MS = 10_000
LAYOUT = Layout(numbered=True, saves_kept=1, save_bytes=100_000)


class Trainer:
    def __init__(self, node: SimNode, random: Random) -> None:
        self.node, self._random = node, random
        self._rules = RunRules(node.env.oracle, stream_of(RUN), 0)
        self.space = Workspace()
        self.step = 10 * STEPS_PER_SAVE
        self.is_saving = True
        self.saved_ms = 0
        self.ending = ""  # set this to end the attempt in that state; it is cleared once the attempt has ended

    def start(self) -> None:
        run_program(self.node, self._attempt())

    def _attempt(self) -> Program:
        node, view, space = self.node, self.node.core.streams, self.space
        tenure = Tenure(node, RUN, self._random.randbytes(8).hex())
        while not (yield from tenure.acquire((yield from tenure.catch_up(CATCH_UP_MS)))):
            yield POLL_MS
        space.attempt = self._rules.began(tenure.token, node.name, bool(tenure.term), "")
        generation = order.next_generation(view, self._rules.stream, tenure.term)
        space.terms = Summary(tenure.token, "", generation, "train", path="/out")
        watch = RunWatch(node, space, LAYOUT, self._rules, self._random)
        report = Report(0, tenure.token, started_ms=node.clock_ms())
        tracker = Tracker.begin(RUN, reports_of(view.ctx, RUN), progress_of(view, RUN, view.is_durable), report)
        save_due_ms = 0
        while not (self.ending and watch.is_durable()):
            if self.is_saving and not self.ending and node.env.schedule.now_ms >= save_due_ms:
                self.step += STEPS_PER_SAVE
                self.saved_ms = node.env.schedule.now_ms
                space.content = with_save(space.content, LAYOUT, self.step, self._random)
                save_due_ms = self.saved_ms + SAVE_MS
            yield from watch.update()
            yield from self._report(tracker)
            yield POLL_MS
        yield from watch.close()
        tracker.end(self.ending, 1, node.clock_ms())
        yield from self._report(tracker)
        yield [leases.written(view.ctx, RUN, tenure.token, self.ending, 1)]
        self.ending = ""

    def _report(self, tracker: Tracker) -> Program:
        view, now_ms = self.node.core.streams, self.node.clock_ms()
        progress = progress_of(view, RUN, view.is_durable)
        tracker.observe(progress, why_waiting(view, progress.waiting), now_ms)
        event = tracker.due(now_ms)
        if event is not None:
            yield [event]
