"""Long-polls GCP's `instance/preempted`, and reads `instance/maintenance-event` after each poll.

The value becomes TRUE about 30 s before shutdown. Each request passes the last ETag, so no change is missed. The server
responds with 503 while it is migrated. See "View and query VM metadata" and "Preemptible VM instances".

A Spot VM with `--preemption-notice-duration=120s` gets the value that long before its shutdown begins, and any other
VM at the same time ("Create and use Spot VMs"). If no shutdown follows the value, the VM thus has the longer notice.

GPU machines cannot be live-migrated, so host maintenance stops them. They get an hour's notice and other machines 60 s
("Handling GPU host maintenance events"). The event does not say which, so its notice has no deadline.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from node.agent.preemption.metadata import Answer, Metadata
from node.agent.preemption.notice import PollResult, PreemptionNotice, SourceError

NOTICE_SECONDS = 30.0
EARLY_SECONDS = 120.0  # the only duration that GCP offers besides 0
ACPI_SECONDS_MAX = 8.0  # for a shutdown to begin; less than one long poll
WAIT_SECONDS = 10  # the long-poll timeout; short, because the maintenance check with its 60 s notice follows it
SLACK_SECONDS = 10.0  # extra time allowed for a response
HIDDEN_SECONDS = 60.0  # between polls of a hidden value, for which the server answers at once
HEADERS = {"Metadata-Flavor": "Google"}
PREEMPTED_PATH = "/computeMetadata/v1/instance/preempted"
MAINTENANCE_PATH, STOPPED = "/computeMetadata/v1/instance/maintenance-event", "TERMINATE_ON_HOST_MAINTENANCE"
PREEMPTIBLE_PATH = "/computeMetadata/v1/instance/scheduling/preemptible"


@dataclass(slots=True)
class Gcp:
    metadata: Metadata = field(default_factory=Metadata)
    interval_seconds: float = 1.0  # between long polls
    wait_seconds: int = WAIT_SECONDS
    clock: Callable[[], float] = time.time
    early_seconds: float = 0.0  # between the notice and the shutdown
    is_system_up: Callable[[], bool] = lambda: False  # whether it is certain that no shutdown has begun
    may_be_hidden: bool = False  # GKE's server for Workload Identity lacks all values; SIGTERM is the notice there
    _etag: str = ""
    _spot: str | None = None  # None until the first poll
    _noticed_at: float | None = None

    def poll(self) -> PollResult:
        """Wait up to `wait_seconds` for a change. Raises SourceError."""
        path = PREEMPTED_PATH
        if self._spot is None:
            preemptible = self._get(PREEMPTIBLE_PATH)
            self._spot = "GCP reports that it is preemptible" if preemptible.text.strip() == "TRUE" else ""
        else:
            path += f"?wait_for_change=true&timeout_sec={self.wait_seconds}"
            path += f"&last_etag={self._etag}" if self._etag else ""
        return PollResult(self._notice(self._get(path)) or self._maintenance(), self._spot)

    def _notice(self, answer: Answer) -> PreemptionNotice | None:
        self._etag = answer.headers.get("etag", "")
        if answer.status == 404:
            self.interval_seconds = HIDDEN_SECONDS
        if answer.text.strip() != "TRUE":
            return None
        now = self.clock()
        self._noticed_at = self._noticed_at or now
        if now - self._noticed_at > ACPI_SECONDS_MAX and self.is_system_up():
            self.early_seconds = self.early_seconds or EARLY_SECONDS
        seconds = self.early_seconds + NOTICE_SECONDS
        return PreemptionNotice(self._noticed_at + seconds, f"GCP will preempt this instance in about {seconds:.0f} s")

    def _maintenance(self) -> PreemptionNotice | None:
        """Return a maintenance notice, if any. Some clusters' metadata servers hide this value, which is no error."""
        answer = self.metadata.ask("GET", MAINTENANCE_PATH, HEADERS, SLACK_SECONDS)
        if answer.status != 200 or answer.text.strip() != STOPPED:
            return None
        return PreemptionNotice(None, "GCP will stop this instance for host maintenance, within an hour at most")

    def _get(self, path: str) -> Answer:
        """Read a value, and check by its `Metadata-Flavor` header that the response comes from GCP."""
        answer = self.metadata.ask("GET", path, HEADERS, self.wait_seconds + SLACK_SECONDS)
        if answer.status == 404 and self.may_be_hidden:
            return answer
        if answer.status != 200:
            raise SourceError(f"GCP answered {answer.status} for {path.partition('?')[0]}")
        if answer.headers.get("metadata-flavor") != "Google":
            raise SourceError(f"the server at {self.metadata.url} is not the metadata server of GCP")
        return answer
