"""One incident in a small cluster with a run, while the first sender of alerts or the webhook may fail."""

from collections.abc import Callable
from random import Random

from protocol.alerts.cluster import answering_nodes
from protocol.alerts.monitor import Monitor
from protocol.alerts.outbox import TAKEOVER_MS
from protocol.alerts.records import EXPIRES, RENEWED
from protocol.alerts.sender import POLL_MS, Sender
from protocol.alerts.values import Event, Inputs, Thresholds
from protocol.events import Declare
from protocol.run_states import FAILED, FINISHED, PREEMPTED, STOPPED, UNSAFE
from protocol.runs.tracking import BLOCKED_MS
from protocol.values import NodeId, Record, State
from simulations.checks.alerts import AlertRules, Incident
from simulations.fakes.alerts import SimRuns, SimWebhook
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.alert_trainer import RUN, SAVE_MS, Trainer
from simulations.workloads.programs import Program, RefusedError, SimTimer, declare, execute, run_program

WAIT_MS = 8_000  # the threshold of most conditions; a restart takes less
SILENT_MS = 20_000  # that of a run that does not save
THRESHOLDS = Thresholds(WAIT_MS, WAIT_MS, 0, SILENT_MS, WAIT_MS, WAIT_MS)
TICK_MS = 250
PATIENCE_MS = 60_000  # for the trainer
SENDER_FAULTS = ("none", "none", "kill", "power", "stall", "egress", "outage")


class Alerts:
    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], seed: int) -> None:
        """`nodes` includes the guests. The run is on the last node that is not persistent."""
        self._env, self._random = env, Random(f"{seed}/alerts")
        everybody = [nodes[name] for name in sorted(nodes)]
        rented = [node for node in everybody if node.scope is not None or env.fleet.host(node.name).ephemeral]
        self._senders = [node for node in everybody if node not in rented]
        self._trainer = Trainer((rented or everybody)[-1], self._random)
        self._rules = AlertRules(env.oracle)
        self._webhook = SimWebhook(env.schedule, self._random, self._rules.received)
        self._process_ids: dict[NodeId, int] = {}  # the process of each agent whose sender has been started
        self._has_ended = False

    def run(self) -> None:
        """Cause an incident, wait for its alert, repair it, and wait for the recovery and for late duplicates."""
        self._pass(1_000)
        self._trainer.start()
        self._pass(self._random.randint(3_000, 5_000))
        incidents = (self._nothing, self._end, self._preempt, self._lose_machine, self._stop_saving, self._go_back)
        incidents_of_nodes = (self._fill_all, self._fill_one, self._lose_copies, self._expire)
        self._random.choice((self._nothing, self._end, *incidents, *incidents_of_nodes))()
        self._await_messages()
        self._pass(self._random.choice((2_000, 2_000, TAKEOVER_MS + 3_000)))
        self._rules.judge()
        self._has_ended = True
        self._trainer.ending = STOPPED

    # --- the agents ---

    def _pass(self, duration_ms: int) -> None:
        schedule = self._env.schedule
        end_ms = schedule.now_ms + duration_ms
        while schedule.now_ms < end_ms:
            for node in self._senders:
                if node.is_ready() and self._process_ids.get(node.name) != node.process_id:
                    self._process_ids[node.name] = node.process_id
                    run_program(node, self._send(node))
            schedule.run_until(min(end_ms, schedule.now_ms + TICK_MS))

    def _send(self, node: SimNode) -> Program:
        view, inputs = node.core.streams, Inputs(THRESHOLDS, sends=True)
        sender = Sender(view, SimTimer(node), inputs, Monitor(view, inputs, SimRuns(view)))
        while not self._has_ended:
            try:
                yield from execute(node, sender.publish())
            except RefusedError:
                node.count_hit("alert_not_recorded")
            inputs.suspects = _without_live_holder(node)
            notice = yield from execute(node, sender.poll())
            if notice is None or self._has_ended:
                yield POLL_MS
                continue
            wait_ms, failure = self._webhook.post(node.name, notice)
            node.count_hit(
                f"alert_{'failed' if failure else 'recovered' if notice.is_recovery else notice.alert.event}"
            )
            yield wait_ms
            sender.conclude(notice, failure)

    def _until(self, condition: Callable[[], bool]) -> None:
        for _ in range(PATIENCE_MS // TICK_MS):
            if condition():
                return
            self._pass(TICK_MS)

    def _await_messages(self) -> None:
        while self._rules.is_waiting():
            self._pass(TICK_MS)

    def _repair(self, incidents: list[Incident], repair: Callable[[], None]) -> None:
        self._await_messages()
        self._pass(self._random.randint(0, 2_000))
        for incident in incidents:
            incident.repaired_ms = self._env.schedule.now_ms
        repair()

    def _fail_sender(self, threshold_ms: int) -> None:
        """Break the first sender or the webhook, either now or at about the time of the alert."""
        fault, first = self._random.choice(SENDER_FAULTS), self._senders[0]
        delay_ms = self._random.choice((0, threshold_ms + self._random.randint(0, 2_000)))
        self._rules.repeats_max = int(fault != "none" and (delay_ms > 0 or fault == "outage"))
        first.count_hit(f"alert_sender_{fault}")
        if fault == "outage":
            self._webhook.down_until_ms = self._env.schedule.now_ms + threshold_ms + self._random.randint(1_000, 7_000)
        elif fault == "egress":
            self._webhook.unreachable_from = first.name
        elif fault == "stall":
            self._env.schedule.after(delay_ms, first.stall, self._random.randint(5_000, 30_000), False)
        elif fault != "none" and first is not self._trainer.node:
            self._env.schedule.after(delay_ms, first.crash, fault == "power")

    # --- the incidents ---

    def _end_attempt(self, state: str) -> None:
        self._trainer.ending = state
        self._until(lambda: not self._trainer.ending)

    def _nothing(self) -> None:
        """Only things that a healthy cluster goes through: restarts, a brief peak on a disk, and a quick resumption."""
        self._senders[0].count_hit("alert_healthy")
        for _ in range(3):
            node, what = self._random.choice(self._senders), self._random.choice(("restart", "peak", "preemption"))
            if what == "preemption":
                self._end_attempt(PREEMPTED)
                self._env.schedule.after(self._random.randint(0, 2_000), self._trainer.start)
            elif what == "peak":
                self._fill([node], 0.68)
            elif node is not self._trainer.node:
                node.crash(power=self._random.random() < 0.5)
            self._pass(self._random.randint(500, 2_500))
            self._fill([node], 0.0)
            node.start()
            self._pass(WAIT_MS)

    def _end(self) -> None:
        state = self._random.choice((FINISHED, FAILED, FAILED, UNSAFE))
        event = {FINISHED: Event.RUN_FINISHED, FAILED: Event.RUN_FAILED, UNSAFE: Event.RUN_UNSAFE}[state]
        incident = self._rules.expect(event, RUN, at_most_ms=2_000)
        self._fail_sender(1_000)
        self._end_attempt(state)
        if state == FAILED and self._random.random() < 0.5:  # before any sender may have seen the failure
            self._trainer.start()
            self._repair_now(incident)
        elif state != FINISHED:
            self._repair([incident], self._trainer.start)

    def _repair_now(self, incident: Incident) -> None:
        """The recovery is due after the alert, although the repair came first."""
        self._until(lambda: bool(incident.alerts))
        incident.repaired_ms = self._env.schedule.now_ms

    def _preempt(self) -> None:
        incident = self._rules.expect(Event.RUN_NOT_CONTINUED, RUN, WAIT_MS - 1_000, WAIT_MS + 2_000)
        self._fail_sender(WAIT_MS)
        self._end_attempt(PREEMPTED)
        self._repair([incident], self._trainer.start)

    def _lose_machine(self) -> None:
        node = self._trainer.node
        incident = self._rules.expect(Event.RUN_MACHINE_LOST, RUN, WAIT_MS - 1_000, WAIT_MS)
        self._fail_sender(WAIT_MS)
        node.crash(power=self._random.random() < 0.7)
        self._repair([incident], node.start)
        self._trainer.start()

    def _stop_saving(self) -> None:
        trainer = self._trainer
        left_ms = trainer.saved_ms + SILENT_MS - self._env.schedule.now_ms
        incident = self._rules.expect(Event.RUN_NOT_SAVING, RUN, left_ms - 1_000, left_ms)
        self._fail_sender(left_ms)
        trainer.is_saving = False
        self._repair([incident], lambda: None)
        trainer.is_saving = True

    def _go_back(self) -> None:
        trainer, incident = self._trainer, self._rules.expect(Event.RUN_WENT_BACKWARDS, RUN, at_most_ms=SAVE_MS)
        self._fail_sender(SAVE_MS)
        earlier_step, trainer.step = trainer.step, 0
        self._await_messages()
        trainer.step = earlier_step
        self._until(lambda: trainer.step > earlier_step)
        self._repair_now(incident)

    def _fill_all(self) -> None:
        incidents = [
            self._rules.expect(Event.RUN_NOT_DURABLE, RUN, BLOCKED_MS, SAVE_MS + BLOCKED_MS),
            self._rules.expect(Event.HOLDER_FULL, "", WAIT_MS - 1_000, WAIT_MS),
        ]
        self._webhook.unreachable_from = self._random.choice(("", self._senders[0].name))
        self._fill(self._senders, 0.8)
        self._repair(incidents, lambda: self._fill(self._senders, 0.0))

    def _fill_one(self) -> None:
        node = self._senders[-1]
        incident = self._rules.expect(Event.HOLDER_FULL, node.name, WAIT_MS - 1_000, WAIT_MS)
        self._fail_sender(WAIT_MS)
        self._fill([node], self._random.choice((0.66, 0.68)))
        self._repair([incident], lambda: self._fill([node], 0.0))

    def _fill(self, nodes: list[SimNode], share: float) -> None:
        for node in nodes:
            node.store.other_bytes = int(node.store.capacity_bytes * share)
            node.report_usage_soon()

    def _lose_copies(self) -> None:
        self._end_attempt(STOPPED)
        self._pass(1_000)
        digest = self._trainer.space.content.saves[-1].digest
        holders = [node for node in self._senders if node.store.holds(digest)]
        if len(holders) == len(self._senders):
            return
        incident = self._rules.expect(Event.NO_LIVE_COPY, "", WAIT_MS - 1_000, WAIT_MS)
        for node in (*holders, self._trainer.node):
            node.crash(power=self._random.random() < 0.5)
        self._repair([incident], lambda: None)
        for node in (*holders, self._trainer.node):
            node.start()

    def _expire(self) -> None:
        node = self._random.choice((self._senders[-1], self._trainer.node))
        incident, name = self._rules.expect(Event.CERTIFICATE_EXPIRING, node.name), f"{RENEWED}/{node.name}"
        self._fail_sender(0)
        run_program(node, declare([Declare(0, name, ((EXPIRES, node.clock_ms() // 1000 + 86_400),))]))
        self._repair([incident], lambda: run_program(node, declare([Declare(0, name)])))


def _without_live_holder(node: SimNode) -> list[Record]:
    """Scan the manifest as the agent's query does."""
    catalog, alive = node.disk.catalog, answering_nodes(node.core.streams)
    records = [record for record in catalog.tables.records.values() if record.size and record.state is State.LIVE]
    return [each for each in records if not any(held.node in alive for held in catalog.holdings(each.digest))]
