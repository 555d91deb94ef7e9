"""Schedules the shutdown from the preemption notices received.

On a notice, the core prioritizes under-replicated data and keeps ingesting. The final flush starts shortly before the
deadline, so that late writes are saved too. SIGTERM starts it at once, with the time that remains.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from node.agent.preemption.notice import PreemptionNotice
from protocol.errors import Code, Reason

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import Notice

LAST_SHARE = 0.25  # the share of the notice period reserved for the final flush
LAST_SECONDS_MIN, LAST_SECONDS_MAX = 4.0, 30.0  # its bounds; some notices come an hour ahead
OVERDUE_SECONDS = 60.0  # a machine that still runs this long after its deadline was hibernated or spared
SPARE_SECONDS = 1.0  # between the agent's exit and the deadline
HURRY_SECONDS = 60.0  # the time to push pending data after a notice without a deadline


@dataclass(slots=True)
class ShutdownSchedule:
    """Schedules the agent's final flush and exit from all sources' preemption notices. Deadlines are in Unix time."""

    clock: Callable[[], float]
    begin_plan: Callable[[float, str], None]
    hurry: Callable[[float, str], None]
    withdrawn: Callable[[str], None]
    go_in: Callable[[float | None], None]
    _notices: dict[str, PreemptionNotice] = field(default_factory=dict)  # by source

    def noticed(self, source: str, notice: PreemptionNotice | None) -> None:
        """Handle a source's new or changed notice, or with None its withdrawal."""
        if notice is None:
            self._gone(source)
            return
        if notice.at is not None and notice.at < self.clock() - OVERDUE_SECONDS:
            notice = replace(notice, at=None)
        self._notices[source] = notice
        if notice.at is None:
            self.hurry(HURRY_SECONDS, notice.why)
            return
        self._schedule_earliest()

    def _schedule_earliest(self) -> None:
        """Plan the uploads and the final flush for the earliest deadline, whichever notice came last."""
        end = self.end
        assert end is not None, "a notice has a deadline"
        why = next(notice.why for notice in self._notices.values() if notice.at == end)
        left = max(0.0, end - self.clock())
        self.begin_plan(max(0.0, left - SPARE_SECONDS), f"{why}; {left:.0f} s are left")
        self.go_in(max(0.0, left - SPARE_SECONDS - min(LAST_SECONDS_MAX, max(LAST_SECONDS_MIN, left * LAST_SHARE))))

    def _gone(self, source: str) -> None:
        before = self._notices.pop(source, None)
        if before is None or before.at is None:
            return
        if self.end is None:
            self.withdrawn(f"the preemption notice from {source} was withdrawn")
            self.go_in(None)
        else:
            self._schedule_earliest()

    @property
    def end(self) -> float | None:
        """The earliest known deadline."""
        return min((notice.at for notice in self._notices.values() if notice.at is not None), default=None)

    @property
    def sources(self) -> set[str]:
        """The sources whose notices have a deadline."""
        return {source for source, notice in self._notices.items() if notice.at is not None}

    def budget_seconds(self, flush_seconds: float) -> float:
        """Return how long the final flush may take if it starts now."""
        if self.end is None:
            return flush_seconds
        return max(0.5, min(flush_seconds, self.end - SPARE_SECONDS - self.clock()))

    def facts(self) -> list[Notice]:
        notices = sorted(self._notices.items())
        return [{"source": name, "at": each.at, "why": Reason(Code.PREEMPTED, each.why)} for name, each in notices]
