"""Polls Azure's Scheduled Events every second. See "Scheduled Events for Linux VMs" in the Azure documentation.

The notice is at least 30 s for `Preempt`, 5 to 15 min for `Terminate`, and 10 min to days for `Redeploy`, which loses
the temporary disk. `Freeze` and `Reboot` keep the disks. A machine's first request enables the service and may take two
minutes. Events are never approved, because that would only start them sooner.
"""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from node.agent.preemption.metadata import Answer, Metadata
from node.agent.preemption.notice import PollResult, PreemptionNotice, SourceError, read_time

ENDS = {
    "Preempt": "Azure will evict this machine",
    "Redeploy": "Azure will move this machine to other hardware, without its temporary disk",
    "Terminate": "Azure will delete this machine",
}
NOTICE_SECONDS = 30.0  # assumed if the event has no time
NEAR_SECONDS = 120.0  # a more distant event is reported without a deadline
FIRST_SECONDS_MAX = 150.0
ASK_SECONDS_MAX = 5.0
HEADERS = {"Metadata": "true"}
EVENTS_PATH = "/metadata/scheduledevents?api-version=2020-07-01"
NAME_PATH = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
PRIORITY_PATH = "/metadata/instance/compute/priority?api-version=2021-02-01&format=text"


@dataclass(slots=True)
class Azure:
    metadata: Metadata = field(default_factory=Metadata)
    interval_seconds: float = 1.0
    clock: Callable[[], float] = time.time
    _name: str = ""  # this machine's name in events
    _spot: str = ""
    _answered: bool = False
    _at: dict[str, float] = field(default_factory=dict)  # the deadline of each event

    def poll(self) -> PollResult:
        if not self._name:
            self._name = self._get(NAME_PATH, ASK_SECONDS_MAX).text.strip()
            priority = self._get(PRIORITY_PATH, ASK_SECONDS_MAX).text.strip()
            self._spot = "Azure reports that it is a spot VM" if priority.lower() in ("spot", "low") else ""
        answer = self._get(EVENTS_PATH, ASK_SECONDS_MAX if self._answered else FIRST_SECONDS_MAX)
        self._answered = True
        return PollResult(self._notice(answer), self._spot)

    def _notice(self, answer: Answer) -> PreemptionNotice | None:
        try:
            events = json.loads(answer.text)["Events"]
            ours = [event for event in events if event["EventType"] in ENDS and self._name in event["Resources"]]
        except (ValueError, KeyError, TypeError) as error:
            raise SourceError("the scheduled events of Azure cannot be read") from error
        self._at = {_key(event): self._time(event) for event in ours}
        first = min(ours, key=lambda event: self._at[_key(event)], default=None)
        if first is None:
            return None
        at, kind = self._at[_key(first)], first["EventType"]
        near = at - self.clock() <= NEAR_SECONDS
        return PreemptionNotice(at if near else None, f"{ENDS[kind]}: its {kind} event is scheduled")

    def _time(self, event: dict[str, Any]) -> float:
        """Return an event's deadline. Azure omits it once the event starts: use the last one seen, or 30 s from now."""
        stated = read_time(str(event.get("NotBefore", "")))
        return stated or self._at.get(_key(event)) or self.clock() + NOTICE_SECONDS

    def _get(self, path: str, seconds_max: float) -> Answer:
        answer = self.metadata.ask("GET", path, HEADERS, seconds_max)
        if answer.status != 200:
            raise SourceError(f"Azure answered {answer.status} for {path.partition('?')[0]}")
        return answer


def _key(event: dict[str, Any]) -> str:
    return str(event.get("EventId", ""))[:100]
