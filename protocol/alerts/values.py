"""The events that spore alerts on, their thresholds, and the values that describe one alert."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import blake2b

MESSAGE_BYTES_MAX, SUBJECT_BYTES_MAX = 1_000, 200  # a record's metadata has 2,048


class Event(StrEnum):
    RUN_FINISHED = "run_finished"
    RUN_FAILED = "run_failed"
    RUN_UNSAFE = "run_unsafe"
    RUN_NOT_CONTINUED = "run_not_continued"
    RUN_MACHINE_LOST = "run_machine_lost"
    RUN_NOT_DURABLE = "run_not_durable"
    RUN_NOT_SAVING = "run_not_saving"
    RUN_WENT_BACKWARDS = "run_went_backwards"
    NO_LIVE_COPY = "no_live_copy"
    DATABASE_LAGGING = "database_lagging"
    NOT_DELIVERED = "not_delivered"
    FILE_UNREADABLE = "file_unreadable"
    HOLDER_FULL = "holder_full"
    ROOT_CHANGED = "root_changed"
    CERTIFICATE_EXPIRING = "certificate_expiring"
    TEST = "test"


# Each occurrence of these is sent once. The others are conditions, which can return after a recovery.
HAPPENINGS = frozenset({Event.RUN_FINISHED, Event.RUN_FAILED, Event.RUN_UNSAFE, Event.RUN_WENT_BACKWARDS})
WITHOUT_RECOVERY = frozenset({Event.RUN_FINISHED, Event.TEST})
_INFORMATIVE = frozenset({Event.RUN_FINISHED, Event.TEST})
_WARNINGS = frozenset({Event.RUN_NOT_SAVING, Event.RUN_NOT_CONTINUED, Event.HOLDER_FULL, Event.CERTIFICATE_EXPIRING})

Key = tuple[Event, str]  # with the subject


@dataclass(frozen=True, slots=True)
class Thresholds:
    """How long each condition lasts before it is sent."""

    not_continued_ms: int = 900_000  # a scheduler needs some minutes to find and start a machine
    machine_lost_ms: int = 120_000  # longer than a reboot
    not_durable_ms: int = 60_000  # after `runs.health` has found the run at risk
    not_saving_ms: int = 0  # since the last save; with 0, `runs.health` decides by the run's own intervals
    no_live_copy_ms: int = 120_000
    holder_full_ms: int = 120_000  # pruning frees space soon after a save


@dataclass(frozen=True, slots=True)
class Alert:
    event: Event
    subject: str  # a run or a node
    message: str
    occurrence: str = ""  # tells apart the alerts of one key, such as the failures of two attempts
    wait_ms: int = 0  # how long a node must have observed it

    @property
    def key(self) -> Key:
        return self.event, self.subject

    @property
    def run(self) -> str:
        return self.subject if self.event.startswith("run_") else ""

    @property
    def severity(self) -> str:
        if self.event in _INFORMATIVE:
            return "info"
        return "warning" if self.event in _WARNINGS else "error"


@dataclass(frozen=True, slots=True)
class Notice:
    """One message: an alert, or its recovery."""

    alert: Alert
    is_recovery: bool = False


@dataclass(slots=True)
class Observation:
    """The alerts that hold now. An `undecided` key neither holds nor has recovered."""

    alerts: list[Alert] = field(default_factory=list)
    undecided: set[Key] = field(default_factory=set)
    past: list[Alert] = field(default_factory=list)  # happenings that are over, such as an earlier attempt's failure

    def add(self, event: Event, subject: str, message: str, occurrence: str = "", wait_ms: int = 0) -> None:
        self.alerts.append(new_alert(event, subject, message, occurrence, wait_ms))


def new_alert(event: Event, subject: str, message: str, occurrence: str = "", wait_ms: int = 0) -> Alert:
    """Build an alert from any text, including a guest's."""
    return Alert(event, printable(subject, SUBJECT_BYTES_MAX), printable(message), short_hash(occurrence), wait_ms)


def printable(text: str, bytes_max: int = MESSAGE_BYTES_MAX) -> str:
    """Return one bounded line of valid UTF-8, without control characters or marks that change the text's direction."""
    cleaned = text[:bytes_max]
    if not cleaned.isprintable():
        cleaned = "".join([character if character.isprintable() else "?" for character in cleaned])
    return cleaned.encode()[:bytes_max].decode(errors="ignore")


def short_hash(text: str) -> str:
    return blake2b(text.encode(errors="replace"), digest_size=8).hexdigest()


def duration(duration_ms: int) -> str:
    """Format a duration with one unit, such as `15 min`."""
    seconds = max(0, duration_ms) // 1000
    if seconds < 120:
        return f"{seconds} s"
    if seconds < 7_200:
        return f"{seconds // 60} min"
    return f"{seconds // 3_600} h" if seconds < 172_800 else f"{seconds // 86_400} days"
