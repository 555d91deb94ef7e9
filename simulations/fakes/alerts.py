"""A simulated webhook, and the list of runs that an agent gives to `protocol.alerts`."""

from collections.abc import Callable, Sequence
from random import Random

from protocol.alerts.outbox import DELIVERY_MS_MAX
from protocol.alerts.sender import Failure
from protocol.alerts.values import Notice
from protocol.composites import EPOCH_RECORDS_MAX
from protocol.runs.health import RunHealth, health_of, is_recent
from protocol.streams.lease_record import LEASES
from protocol.streams.view import StreamView
from protocol.values import NodeId
from simulations.engine.schedule import Schedule


class SimWebhook:
    def __init__(self, schedule: Schedule, random: Random, received: Callable[[Notice], None]) -> None:
        self._schedule, self._random, self._received = schedule, random, received
        self.down_until_ms = 0
        self.unreachable_from: NodeId = ""  # this node's requests time out

    def post(self, node: NodeId, notice: Notice) -> tuple[int, Failure | None]:
        """Take a request. Returns how long the node waits for the response, and the failure."""
        if node == self.unreachable_from:
            return DELIVERY_MS_MAX, Failure("timeout")
        latency_ms = self._random.randint(20, 800)
        if self._schedule.now_ms < self.down_until_ms:
            return latency_ms, Failure("unavailable", self._random.choice((0, 3_000)))
        self._received(notice)
        return latency_ms, None


class SimRuns:
    def __init__(self, view: StreamView) -> None:
        self._view = view

    def recent(self) -> Sequence[RunHealth]:
        found = [health_of(self._view, run) for run in run_names(self._view) if is_recent(self._view, run)]
        return [health for health in found if health is not None]


def run_names(view: StreamView) -> list[str]:
    """Return the names that have a lease, including those of deleted runs."""
    leases = view.ctx.catalog.below(LEASES.rstrip("/"), EPOCH_RECORDS_MAX)
    names = {record.name.removeprefix(LEASES) for record in leases}
    return sorted(name for name in names if "/" not in name)
