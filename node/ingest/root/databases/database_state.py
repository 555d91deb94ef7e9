"""The scheduler's state for one watched database: its last snapshot, its next attempt, and its failures."""

import asyncio
import math
import time
from dataclasses import dataclass, field

from node.ingest.root.found import Found
from node.sqlite.snapshot import SnapshotFacts
from protocol.errors import NO_REASON, Reason
from protocol.shared_roots.group import Turn
from protocol.values import Digest, NodeId, RecordKey

SLOW_SECONDS = 1.0  # a database whose copy takes longer must not delay the quick ones
SHARE_MAX = 0.1  # the share of time spent on snapshots of one database; the interval is stretched to keep it


@dataclass(slots=True)
class LastSnapshot:
    """The newest whole snapshot that this process has taken of a database."""

    facts: SnapshotFacts | None = None  # None makes the next attempt copy the database even if it is unchanged
    digest: Digest = b""
    taken_at: float = 0.0  # wall-clock time

    @property
    def time_of_day(self) -> str:
        """The local time of the snapshot, for messages."""
        return time.strftime("%H:%M:%S", time.localtime(self.taken_at))

    @property
    def copy_seconds(self) -> float:
        """How long the copy took, which is the estimate for the next one. 0 if that is not known."""
        return self.facts.seconds if self.facts is not None else 0.0


@dataclass(slots=True)
class Schedule:
    """Decides when the next attempt at a snapshot begins. Times are those of the event loop."""

    is_wanted: bool = True  # a change was reported, or an attempt failed, since the last attempt began
    is_running: bool = False
    is_cancelled: bool = False  # a stream has made the running attempt needless
    due_at: float = 0.0
    requested_at: float = 0.0  # when a caller last asked for all earlier commits to be saved
    attempted_at: float = -1.0  # when the last finished attempt began; negative before the first
    saved_at: float = -1.0  # when the last successful one began
    cost_seconds: float = 0.0  # the duration of the last attempt, without the time spent waiting for writers

    def begin_attempt(self) -> None:
        """Note that an attempt starts. A change that is reported from now on calls for another one."""
        self.is_wanted = False
        self.is_running = True
        self.is_cancelled = False

    def cancel_attempt(self) -> None:
        """Undo `begin_attempt` for an attempt that has read nothing."""
        self.is_wanted = True
        self.is_running = False

    def end_attempt(self, began: float, now: float, pause_seconds: float) -> None:
        """Schedule the next attempt after a pause, which is stretched so that copies take SHARE_MAX of the time."""
        share_pause_seconds = self.cost_seconds * (1 / SHARE_MAX - 1)
        self.due_at = now + max(pause_seconds, share_pause_seconds)
        self.is_running = False
        self.attempted_at = began


@dataclass(slots=True)
class Failures:
    """Why the changes since the last snapshot are not saved."""

    reason: Reason = NO_REASON
    was_locked: bool = False  # the writers had the database locked at the last attempt
    outpaced_since: float | None = None  # when the first attempt began that failed because commits came too fast

    def clear(self) -> None:
        """Note that an attempt has succeeded."""
        self.reason = NO_REASON
        self.outpaced_since = None


@dataclass(frozen=True, slots=True)
class Observation:
    """One check of a database in the root of an NFS group. Times are those of the event loop."""

    turn: Turn | None
    stamp_ns: int
    has_wal: bool
    is_writing: bool  # a program on this host has just written it
    may_claim: bool  # that was recent enough to take the turn
    began: float
    unchanged_since: float  # when a check first returned this stamp

    @property
    def reader(self) -> NodeId:
        """The member that has the turn, or ""."""
        return self.turn.reader if self.turn else ""

    @property
    def writer(self) -> NodeId:
        """The member whose programs are known to write the database, or ""."""
        return self.turn.writer if self.turn else ""


@dataclass(slots=True)
class Sharing:
    """The state of one database in `turns`."""

    due_at: float = 0.0
    changed_at: float = -math.inf  # when a check last found a new stamp
    last: Observation | None = None
    pending: Observation | None = None  # the oldest one whose stamp the records may not have reached
    is_writer_down: bool = False
    name: str = ""  # under which this member copies it
    predecessor: RecordKey | None = None  # the newest state when this member began to copy it


@dataclass(slots=True, eq=False)
class Database:
    """One watched database. `path` is relative to the root."""

    kind: str
    path: str
    live: bool  # it has appeared or changed while the agent was watching
    first_mtime_ns: int = 0  # at its first report
    last: LastSnapshot = field(default_factory=LastSnapshot)
    schedule: Schedule = field(default_factory=Schedule)
    failures: Failures = field(default_factory=Failures)
    sharing: Sharing = field(default_factory=Sharing)
    is_copied_elsewhere: bool = False  # it is not this member's turn
    report: Found | None = None  # the watcher's last one
    changed_at: float | None = None  # the loop time of the first report of a change since the last snapshot
    unoffered: Found | None = None  # the last report, until it is offered to the streams again before a whole copy
    # Held from reading a state until it has its timestamp, so that an older state never becomes the newer version.
    snapshot_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def is_due(self, now: float) -> bool:
        """Whether to begin an attempt: at once for an unanswered request, and otherwise only after the pause."""
        schedule = self.schedule
        if self.is_copied_elsewhere:
            return False
        return schedule.attempted_at < schedule.requested_at or (schedule.is_wanted and schedule.due_at <= now)

    @property
    def is_slow(self) -> bool:
        """Whether the next attempt is expected to occupy a thread for long, by waiting for a lock or by copying."""
        return self.failures.was_locked or self.last.copy_seconds > SLOW_SECONDS
