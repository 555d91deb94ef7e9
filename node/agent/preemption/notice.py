"""The values that sources of preemption notices return."""

from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

from protocol.errors import Code, SporeError


class SourceError(SporeError):
    """A source could not be read. The poller retries it."""

    code = Code.METADATA_UNAVAILABLE


@dataclass(frozen=True, slots=True)
class PreemptionNotice:
    """A preemption notice. `at` is the deadline in Unix time, or None if preemption is only more likely."""

    at: float | None
    why: str


@dataclass(frozen=True, slots=True)
class PollResult:
    """The result of one poll: the current notice, if any, and whether the machine is a spot instance."""

    notice: PreemptionNotice | None = None
    spot: str = ""  # the evidence that it is one; empty if it is not or the source cannot tell


def read_time(text: str) -> float | None:
    """Parse an ISO 8601 or HTTP date to Unix time. Return None if it is neither."""
    for read in (datetime.fromisoformat, parsedate_to_datetime):
        try:
            moment = read(text.strip())
        except ValueError, TypeError:
            continue
        return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()
    return None
