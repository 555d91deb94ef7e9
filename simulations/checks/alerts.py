"""Checks the messages that reach the webhook against the incidents that the workload has caused."""

from dataclasses import dataclass, field

from protocol.alerts.values import Event, Notice
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle

LATE_MS = 30_000  # after an incident's threshold, or after its repair


@dataclass(slots=True)
class Incident:
    """Something that the user must be told. An empty `subject` stands for any, and for at least one."""

    event: Event
    subject: str
    earliest_ms: int
    threshold_ms: int  # when its threshold has passed for certain
    repaired_ms: int = 0
    alerts: list[str] = field(default_factory=list)  # the subject of each message
    recoveries: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{self.event} {self.subject}".rstrip()

    @property
    def is_awaited(self) -> bool:
        return not self.alerts or (self.repaired_ms > 0 and not set(self.alerts) <= set(self.recoveries))

    @property
    def deadline_ms(self) -> int:
        return LATE_MS + (self.repaired_ms if self.alerts else self.threshold_ms)


class AlertRules:
    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self.incidents: list[Incident] = []
        self.repeats_max = 0  # a sender that fails between a delivery and its record causes a duplicate

    def expect(self, event: Event, subject: str = "", after_ms: int = 0, at_most_ms: int = 0) -> Incident:
        """Note an incident that begins now, and whose threshold passes in `after_ms`, or at most in `at_most_ms`."""
        now_ms = self._oracle.schedule.now_ms
        self.incidents.append(Incident(event, subject, now_ms + after_ms, now_ms + max(after_ms, at_most_ms)))
        return self.incidents[-1]

    def received(self, notice: Notice) -> None:
        alert, now_ms = notice.alert, self._oracle.schedule.now_ms
        matching = (
            each for each in self.incidents if each.event is alert.event and each.subject in ("", alert.subject)
        )
        incident = next(matching, None)
        if incident is None or now_ms < incident.earliest_ms:
            self._oracle.violation(f"a false alert was sent: {alert.message}", Failure.NOISE)
            return
        if notice.is_recovery and not (incident.repaired_ms and alert.subject in incident.alerts):
            self._oracle.violation(f"a false recovery was sent: {incident}", Failure.WRONG_SAFE)
        if now_ms > incident.deadline_ms and incident.is_awaited:
            self._oracle.violation(f"{incident} was sent {now_ms - incident.deadline_ms} ms too late", Failure.NOISE)
        messages = incident.recoveries if notice.is_recovery else incident.alerts
        if messages.count(alert.subject) > self.repeats_max:
            self._oracle.violation(f"{incident} was sent again", Failure.NOISE)
        messages.append(alert.subject)

    def is_waiting(self) -> bool:
        now_ms = self._oracle.schedule.now_ms
        return any(incident.is_awaited and now_ms <= incident.deadline_ms for incident in self.incidents)

    def judge(self) -> None:
        for incident in self.incidents:
            if incident.is_awaited:
                self._oracle.violation(
                    f"{'the recovery from ' * bool(incident.alerts)}{incident} was never sent", Failure.WRONG_SAFE
                )
