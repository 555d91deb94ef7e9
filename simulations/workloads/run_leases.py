"""One simulated attempt's use of a run's lease, with the procedures of `protocol.leases.tenure`."""

from collections.abc import Callable

from protocol.events import Declare
from protocol.leases import tenure
from protocol.leases.procedures import catch_up_with_listings
from protocol.leases.quorum import Quorum
from protocol.leases.tenure import Granted
from protocol.run_states import RUNNING, STOPPED
from protocol.streams import lease_record as leases
from protocol.streams import order
from protocol.streams.lease_record import Lease
from protocol.values import Hlc, Record
from simulations.fakes.node import SimNode
from simulations.workloads.programs import Program, SimTimer, Step, accepted, execute

POLL_MS = 200


class Tenure:
    """Its programs raise RefusedError if the disk takes no writes."""

    def __init__(self, node: SimNode, run: str, token: str) -> None:
        self.node, self.run, self.token = node, run, token
        self.view, self.timer = node.core.streams, SimTimer(node)
        self.term: Hlc = 0  # stays 0 if the node had not caught up

    def lease(self) -> Lease | None:
        return leases.current_lease(self.view.ctx, self.run)

    def count_absent(self) -> int:
        return len(Quorum.of(self.view).absent)

    def catch_up(self, patience_ms: int) -> Step[bool]:
        return execute(self.node, catch_up_with_listings(self.view, self.timer, patience_ms, self.run))

    def acquire(self, has_caught_up: bool) -> Step[bool]:
        procedure = tenure.acquire(self.view, self.timer, self.run, self.token, has_caught_up)
        outcome = yield from execute(self.node, procedure)
        if isinstance(outcome, Granted):
            self.term = outcome.term
        return isinstance(outcome, Granted)

    def roll_back(self, index: Record, on_term: Callable[[], list[Declare]]) -> Step[bool]:
        procedure = tenure.roll_back(self.view, self.timer, self.run, self.token, index, on_term)
        outcome = yield from execute(self.node, procedure)
        return isinstance(outcome, Granted)

    def taken_by(self) -> str:
        """Return the token of the attempt that has taken the lease over, or ""."""
        lease = self.lease()
        return lease.token if lease is not None and lease.token != self.token else ""

    def answer_claim(self) -> Program:
        if not self.taken_by() and tenure.is_claimed(self.view, self.run):
            accepted((yield [leases.written(self.view.ctx, self.run, self.token, RUNNING)]))

    def conclude(self) -> Step[bool]:
        """Whether the attempt may call its durable snapshot safe, because no other attempt can have replaced it."""
        why = yield from execute(self.node, tenure.conclude(self.view, self.timer, self.run, self.token, False))
        return not why

    def end(self, final: Record | None) -> Program:
        """Release the lease, and make `final` the run's current snapshot."""
        if not self.taken_by():
            result = order.result_for(self.view, self.run, final, self.term) if final else None
            accepted((yield [leases.written(self.view.ctx, self.run, self.token, STOPPED, result=result)]))
