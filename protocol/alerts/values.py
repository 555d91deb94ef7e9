"""The codes of problems and alerts, their thresholds, and the values that describe one of each."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import blake2b

from protocol.values import NodeId, Record

NEAR_CAP_POINTS = 5.0  # of disk usage
MESSAGE_BYTES_MAX, SUBJECT_BYTES_MAX = 1_000, 200  # a record's metadata has 2,048


class Event(StrEnum):
    """Problems are listed in this order, which puts causes before their effects."""

    RUN_FINISHED = "run_finished"
    RUN_FAILED = "run_failed"
    RUN_UNSAFE = "run_unsafe"
    RUN_NOT_CONTINUED = "run_not_continued"
    RUN_MACHINE_LOST = "run_machine_lost"
    RUN_NOT_DURABLE = "run_not_durable"
    RUN_NOT_SAVING = "run_not_saving"
    RUN_WENT_BACKWARDS = "run_went_backwards"
    RUN_UNSEEDED = "run_unseeded"
    REJECTED = "rejected"
    NODE_DOWN = "node_down"
    LEFT_UNSENT = "left_unsent"
    LINK_BROKEN = "link_broken"
    CLOCK_DIFFERS = "clock_differs"
    TASK_STOPPED = "task_stopped"
    DISK_FAILING = "disk_failing"
    ROOT_CHANGED = "root_changed"
    HOLDER_FULL = "holder_full"
    NO_LIVE_COPY = "no_live_copy"
    CONFIG_DIFFERS = "config_differs"
    TOO_FEW_HOLDERS = "too_few_holders"
    SAVES_DO_NOT_FIT = "saves_do_not_fit"
    FILE_NOT_CAPTURED = "file_not_captured"
    FILE_UNREADABLE = "file_unreadable"
    BACKUP_FAILING = "backup_failing"
    NOT_DELIVERED = "not_delivered"
    DATABASE_LAGGING = "database_lagging"
    AT_RISK = "at_risk"
    WAL_FULL = "wal_full"
    FILES_WAITING = "files_waiting"
    OLD_MODEL = "old_model"
    EXTRA_FILE = "extra_file"
    FILES_UNPROTECTED = "files_unprotected"
    PLAYER_QUIET = "player_quiet"
    DRAINED = "drained"
    CONFIG_NOT_APPLIED = "config_not_applied"
    NOTICES_UNREADABLE = "notices_unreadable"
    CERTIFICATE_EXPIRING = "certificate_expiring"
    TEST = "test"


# Each occurrence of these is sent once. The others are conditions, which can return after a recovery.
HAPPENINGS = frozenset({Event.RUN_FINISHED, Event.RUN_FAILED, Event.RUN_UNSAFE, Event.RUN_WENT_BACKWARDS})
WITHOUT_RECOVERY = frozenset({Event.RUN_FINISHED, Event.TEST})
_INFORMATIVE = frozenset({Event.RUN_FINISHED, Event.TEST})
_WARNINGS = frozenset(
    {Event.RUN_NOT_SAVING, Event.RUN_NOT_CONTINUED, Event.RUN_UNSEEDED, Event.HOLDER_FULL, Event.CERTIFICATE_EXPIRING}
)
_URGENT = frozenset({Event.DATABASE_LAGGING, Event.FILE_UNREADABLE, Event.ROOT_CHANGED, Event.CERTIFICATE_EXPIRING})
_RANKS = {event: rank for rank, event in enumerate(Event)}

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
    problem_ms: int = 120_000  # any other problem; longer than a reboot or an upgrade

    def wait_ms(self, code: Event) -> int:
        """Return how long a problem lasts before it is sent."""
        specific = {Event.NO_LIVE_COPY: self.no_live_copy_ms, Event.HOLDER_FULL: self.holder_full_ms}
        return 0 if code in _URGENT else specific.get(code, self.problem_ms)


@dataclass(frozen=True, slots=True)
class Problem:
    """One entry of the cluster's list of problems."""

    code: Event
    node: NodeId  # "" if every node finds it by itself, so that none reports it
    message: str
    remedy: str  # a shell command
    subject: str = ""  # a path, a peer, a backup or a run
    remedy_node: NodeId = ""  # where to run the command, if not on `node`
    is_warning: bool = False  # the cluster is well in spite of it

    @property
    def severity(self) -> str:
        return "warning" if self.is_warning else "error"

    @property
    def key(self) -> Key:
        """The key of its alert. A node's problems with one code share an alert."""
        return self.code, self.node or self.subject or "the cluster"

    def rank(self) -> tuple[bool, int, NodeId]:
        return self.is_warning, _RANKS[self.code], self.node


@dataclass(slots=True)
class Inputs:
    """The facts that only the driver has. It may change them at any time."""

    thresholds: Thresholds = Thresholds()
    sends: bool = False  # this node's own settings name a webhook or a command
    suspects: Sequence[Record] | None = None  # the versions that no live node held in the last scan, if there was one
    authority_expires_ms: int = 0
    held_bytes: int = 0
    root_alert: str = ""  # this node's root is another one than before
    own: Sequence[Problem] | None = None  # newer and more complete than this node's report


@dataclass(frozen=True, slots=True)
class Alert:
    event: Event
    subject: str  # a run or a node
    message: str
    occurrence: str = ""  # tells apart the alerts of one key, such as the failures of two attempts
    wait_ms: int = 0  # how long a node must have observed it
    problem: Problem | None = None

    @property
    def key(self) -> Key:
        return self.event, self.subject

    @property
    def run(self) -> str:
        return self.subject if self.event.startswith("run_") else ""

    @property
    def severity(self) -> str:
        if self.problem is not None:
            return self.problem.severity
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
    return Alert(event, printable(subject, SUBJECT_BYTES_MAX), shortened(message), short_hash(occurrence), wait_ms)


def printable(text: str, bytes_max: int = MESSAGE_BYTES_MAX) -> str:
    """Return one bounded line of valid UTF-8, without control characters or marks that change the text's direction."""
    cleaned = text[:bytes_max]
    if not cleaned.isprintable():
        cleaned = "".join([character if character.isprintable() else "?" for character in cleaned])
    return cleaned.encode()[:bytes_max].decode(errors="ignore")


def shortened(message: str, bytes_max: int = MESSAGE_BYTES_MAX) -> str:
    """Like `printable`, but never ends inside a command, which could then do something else."""
    line = printable(message, bytes_max)
    is_inside_command = len(line) < len(message) and line.count("`") % 2
    return line.rpartition("`")[0] if is_inside_command else line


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
