"""Decides when a node reports that the commits of its databases are not becoming durable."""

from collections.abc import Iterable
from dataclasses import dataclass

from protocol.alerts.values import printable
from protocol.copies import possible_copies
from protocol.names import kind_in
from protocol.streams.view import StreamView

ADVICE_SECONDS = 5.0  # above this lag, `status` and `doctor` say what to do
ALERT_SECONDS = 60.0
RECOVERY_MS = 70_000  # a lag that falls with each snapshot and then grows again thus causes only one alert
TEXT_BYTES_MAX = 700  # shares a record's 2,048 bytes of metadata with the node's other problems
INTERVAL_FACTOR = 1.5  # a periodic copy needs some time beyond its interval


@dataclass(frozen=True, slots=True)
class DatabaseLag:
    name: str
    seconds: float
    interval_seconds: float  # the configured time between its copies or snapshots, or 0
    advice: str

    def exceeds(self, limit_seconds: float) -> bool:
        """Whether the lag is above a limit, and above the lag that the settings ask for."""
        return self.seconds > max(limit_seconds, INTERVAL_FACTOR * self.interval_seconds)


@dataclass(slots=True)
class LagReport:
    """The text that a node publishes, or "". It stays the same during an incident, because a change costs a record."""

    text: str = ""
    _until_ms: int = 0

    def update(self, view: StreamView, lags: Iterable[DatabaseLag], has_bucket: bool) -> None:
        if view.ctx.now_ms > self._until_ms:
            self.text = ""
        for lag in lags:
            if lag.exceeds(ALERT_SECONDS) and _can_become_durable(view, lag.name, has_bucket):
                self.text = self.text or printable(f"{lag.name[:200]}: {lag.advice}", TEXT_BYTES_MAX)
                self._until_ms = view.ctx.now_ms + RECOVERY_MS


def _can_become_durable(view: StreamView, name: str, has_bucket: bool) -> bool:
    """Whether the cluster has enough stores for a database's copies, counting those that are down or full."""
    ctx = view.ctx
    possible = possible_copies(ctx.fleet, view.members.holders(), ctx.node, kind_in(name))
    return possible >= ctx.policy_copies(ctx.kind(name), ctx.node) or (has_bucket and view.backlog.is_alone)
