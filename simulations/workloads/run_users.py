"""Users who hold and release the snapshots of a run, roll it back and delete it, between its attempts."""

from collections.abc import Callable
from random import Random

from protocol.events import Declare
from protocol.holds import Hold
from protocol.leases.procedures import catch_up
from protocol.leases.tenure import spread
from protocol.retention import cleanup, confirmation, deleting
from protocol.retention.confirmation import HoldOutcome
from protocol.streams import holding, order, pruning
from protocol.streams.summary import short_name
from protocol.values import Record
from simulations.checks.runs import RunRules, RunSnapshot
from simulations.fakes.node import SimNode
from simulations.workloads.options import GIB
from simulations.workloads.programs import Program, RefusedError, SimTimer, accepted, declare, execute, run_program
from simulations.workloads.run_attempts import WAIT_MS
from simulations.workloads.run_leases import Tenure

ACT_CHANCE = 0.3
CLEAN_CHANCE = 0.1
UNDELETE_CHANCE = 0.6
UNDELETE_MS = 12 * 3_600_000  # within a day by every clock


class RunUsers:
    def __init__(self, nodes: list[SimNode], rules: RunRules, random: Random, skip: Callable[[int], None]) -> None:
        """`skip` lets time pass."""
        self._skip = skip
        self.deleted: list[RunSnapshot] = []  # the first snapshots of the lines that stay deleted
        self.members = [node for node in nodes if node.scope is None]
        self.guests = [node for node in nodes if node.scope is not None]
        self.rules, self.random = rules, random
        self._holds: dict[str, tuple[Hold, RunSnapshot]] = {}  # by label, until they are released
        self._labels = 0
        self._command: tuple[SimNode, int] | None = None  # the node and the process in which a user's command runs

    def act(self) -> bool:
        """Perhaps let a user do something on a member. Returns whether one did."""
        node = self.random.choice(self.members)
        chance = self.random.random()
        if chance >= 1 - CLEAN_CHANCE and node.is_ready() and not node.core.members.is_ephemeral(node.name):
            run_program(node, self._clean_up(node))  # the next attempt does not wait for this
        if chance >= ACT_CHANCE or not node.is_ready():
            return False
        view = node.core.streams
        available = list(filter(view.is_available, order.snapshots_of(view, self.rules.stream)))
        if not available:
            return False
        act = self.random.choices((self._hold, self._release, self._roll_back, self._delete), (3, 1, 3, 2))[0]
        act(node, self.random.choice(available))
        return True

    def is_waiting(self) -> bool:
        """Whether a user waits for a command before the run may go on."""
        return self._command is not None and self._command[0].is_running(self._command[1])

    # --- holds ---

    def _hold(self, node: SimNode, index: Record) -> None:
        snapshot = self.rules.snapshots[index.name]
        if all(snapshot is not held for _, held in self._holds.values()):
            self._labels += 1
            hold = holding.user_hold(index, f"label{self._labels}")
            self._holds[hold.label] = hold, snapshot
            self.rules.wanted.append(snapshot)
            run_program(node, self._place(node, hold, index))

    def _place(self, node: SimNode, hold: Hold, index: Record) -> Program:
        """Promise the hold of a durable snapshot as soon as `spore restore --hold` would confirm it."""
        view = node.core.streams
        was_durable = view.is_durable(index)
        try:
            outcome = yield from execute(node, confirmation.place(view, SimTimer(node), [hold], [index]))
        except RefusedError:
            node.count_hit("run_write_refused")
            return
        if outcome is HoldOutcome.CONFIRMED and was_durable:
            node.count_hit("run_held")
            self.rules.held[hold.label] = self.rules.snapshots[index.name]

    def _release(self, node: SimNode, _: Record) -> None:
        for label in list(self.rules.held)[:1]:
            node.count_hit("run_hold_released")
            del self.rules.held[label]
            run_program(node, declare([holding.released(self._holds.pop(label)[0])]))

    # --- rollbacks ---

    def _roll_back(self, node: SimNode, index: Record) -> None:
        self._command = node, node.process_id
        run_program(node, self._make_current(node, index))

    def _make_current(self, node: SimNode, index: Record) -> Program:
        tenure = Tenure(node, short_name(self.rules.stream), self.random.randbytes(8).hex())
        known = tenure.lease()
        self.rules.replaced[tenure.token] = known.token if known else ""

        def on_term() -> list[Declare]:
            self.rules.began(tenure.token, node.name, True, "")
            return []

        try:
            if (yield from tenure.roll_back(index, on_term)):
                node.count_hit("run_rolled_back")
                self.rules.succeeded(self.rules.attempts[tenure.token], index, node.core.streams.is_durable(index))
        except RefusedError:
            node.count_hit("run_write_refused")
        self._command = None

    # --- deletions ---

    def _clean_up(self, node: SimNode) -> Program:
        """Delete the run's older saves, as `spore rm --history` does."""
        view, stream = node.core.streams, self.rules.stream
        if not (yield from execute(node, catch_up(view, SimTimer(node), WAIT_MS))):
            return
        is_writing = not view.newest_durable.keys().isdisjoint(view.epochs(stream))
        plan = cleanup.plan(view, stream, cleanup.Request(history=True), [stream] * is_writing)
        if plan.leaving:
            node.count_hit("run_history_deleted")
            self.rules.cleaning(plan.leaving, view.snapshots(stream))
            yield cleanup.retirements(view, plan.leaving)

    def _delete(self, node: SimNode, _: Record) -> None:
        """Delete the run unless `spore rm` would refuse. Full disks may purge a deleted run at once."""
        view = node.core.streams
        has_writer = any(pruning.is_active(view, e) for e in deleting.remaining_epochs(view, self.rules.stream))
        is_tight = node.store.capacity_bytes < GIB or any(
            guest.scope and guest.scope.quota_bytes < GIB for guest in self.guests
        )
        if not (has_writer or self._holds or is_tight or view.members.is_ephemeral(node.name)):
            self._command = node, node.process_id
            run_program(node, self._delete_and_perhaps_undo(node))

    def _delete_and_perhaps_undo(self, node: SimNode) -> Program:
        view, stream = node.core.streams, self.rules.stream
        earlier = deleting.deleted_runs(view)
        roots = self.rules.deleting(view.snapshots(stream))
        try:
            accepted((yield deleting.delete(view, stream, ())))
            node.count_hit("run_deleted")
            if self.random.random() < UNDELETE_CHANCE:
                yield WAIT_MS // 6
                self._skip(UNDELETE_MS)
                yield WAIT_MS // 6
                runs = [run for run in deleting.deleted_runs(view) if all(run.at_ms != e.at_ms for e in earlier)]
                accepted((yield [event for run in runs for event in deleting.undelete(run)]))
                names = [name for run in runs for name in run.deletions]
                while not (yield from execute(node, spread(view, SimTimer(node), names))):
                    node.count_hit("run_undelete_unconfirmed")  # the error tells the user to wait
                node.count_hit("run_undeleted")
                self.rules.undeleted(roots)
            else:
                self.deleted += roots
        except RefusedError:
            node.count_hit("run_write_refused")
        self._command = None
