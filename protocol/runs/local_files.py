"""Decides between a run's snapshot and the local data that differs from it, before an attempt starts.

A later modification time never decides, because a copy or a wrong clock makes any file look new. The rules ask instead
which attempt wrote a file. Two sources tell: this node's record of the directory, and a label in the directory itself.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from protocol.composites import Position
from protocol.steps import are_one_series, is_behind, is_called_latest, step_of

SOURCE_ENDINGS = (".py", ".sh", ".ipynb")
SETTINGS_ENDINGS = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".gin")


class Choice(Enum):
    KEEP = auto()
    KEEP_AS_OLDER = auto()  # it stays, and is dated before the run's checkpoints so that no trainer resumes from it
    SET_ASIDE = auto()


@dataclass(frozen=True, slots=True)
class Write:
    """The times of one local file."""

    modified_ns: int
    changed_ns: int  # its ctime, which no program can set


@dataclass(frozen=True, slots=True)
class Attempt:
    """The period in which a directory's last attempt ran, by the clock of its machine or its volume."""

    began_ns: int
    ended_ns: int
    stopped_ns: int = 0  # from `ended_ns` until then, a command ran that spore has stopped

    def covers(self, write: Write) -> bool:
        """Whether a file was last written before the attempt ended. A hard link or `chown` changes only its ctime."""
        return write.changed_ns <= self.ended_ns or self.began_ns <= write.modified_ns <= self.ended_ns

    def has_discarded(self, write: Write) -> bool:
        """Whether a file was last written by a command that spore has stopped."""
        return self.ended_ns < write.modified_ns <= self.stopped_ns


@dataclass(frozen=True, slots=True)
class Directory:
    """How the local directory relates to the snapshot."""

    attempt: Attempt | None = None
    continues: bool = False  # it wrote the snapshot, or was restored from it or from a descendant
    is_superseded: bool = False  # it had the run before another directory continued it, or before a rollback
    is_remembered: bool = False  # the fields above come only from its label, which an outdated copy of it has too


@dataclass(frozen=True, slots=True)
class Lineage:
    """The place of a watched directory in its run's history."""

    watch: str  # the id in the snapshots that it writes
    generation: int
    ancestors: Mapping[str, int]  # for each epoch that it descends from, the number of the last ancestor

    def continues(self, position: Position, writer: str) -> bool:
        """Whether it wrote a snapshot, or was restored from that or from a descendant."""
        return writer == self.watch or position.number <= self.ancestors.get(position.epoch, -1)

    def remembered(self, attempt: Attempt, position: Position, writer: str, generation: int) -> Directory:
        """Relate a directory with this label to a snapshot, whose `generation` is `order.required_generation`."""
        is_superseded = self.generation < generation
        continues = self.continues(position, writer) and not is_superseded
        return Directory(attempt, continues, is_superseded, is_remembered=True)


def best_informed(registered: Directory, remembered: Directory, labelled_ns: int) -> Directory:
    """Choose between this node's record of a directory and its label. Another node may have used the volume since."""
    if not remembered.continues:
        is_known = registered.continues or registered.is_superseded
        return registered if is_known else remembered
    has_last_attempt = registered.attempt is not None and registered.attempt.ended_ns >= labelled_ns
    return registered if registered.continues and has_last_attempt else remembered


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The snapshot that is restored."""

    checkpoints: Collection[str] = ()
    taken_ns: int = 0
    went_back: bool = False  # see `went_back`


@dataclass(frozen=True, slots=True)
class Local:
    """A file, a checkpoint or a whole directory that differs from the snapshot."""

    path: str
    writes: tuple[Write, ...]
    is_listed: bool  # the snapshot has other content at this path
    is_older: bool = False  # than that content


def went_back(checkpoint: str, earlier: Iterable[str]) -> bool:
    """Whether a run was once further than at `checkpoint`, as after a rollback."""
    return _lead(checkpoint, earlier) < 0


def is_own(local: Local, directory: Directory) -> bool:
    """Whether something was written here by an attempt that began from the snapshot or a descendant."""
    if directory.is_remembered and local.is_older:
        return False
    attempt = directory.attempt
    return directory.continues and attempt is not None and all(map(attempt.covers, local.writes))


def is_abandoned(local: Local, directory: Directory, snapshot: Snapshot) -> bool:
    """Whether something is left from before the run moved on without it."""
    attempt = directory.attempt
    if attempt is not None and local.writes and all(map(attempt.has_discarded, local.writes)):
        return True
    if not directory.is_superseded:
        return False
    if attempt is not None and all(map(attempt.covers, local.writes)):
        return True
    return all(write.changed_ns <= snapshot.taken_ns for write in local.writes)


def is_users(local: Local, directory: Directory, snapshot: Snapshot) -> bool:
    """Whether a file is the user's program or its settings, which the user corrects between attempts.

    A machine's set-up may bring default settings, so those stay only in the directory that continues the snapshot.
    """
    if local.path.endswith(SOURCE_ENDINGS):
        return not is_abandoned(local, directory, snapshot)
    return local.path.endswith(SETTINGS_ENDINGS) and directory.continues


def choose_file(local: Local, directory: Directory, snapshot: Snapshot) -> Choice:
    """Decide about anything that is not a checkpoint."""
    if local.is_listed:
        return Choice.KEEP if is_own(local, directory) or is_users(local, directory, snapshot) else Choice.SET_ASIDE
    if is_abandoned(local, directory, snapshot):
        return Choice.SET_ASIDE
    return Choice.KEEP


def choose_checkpoint(local: Local, directory: Directory, snapshot: Snapshot) -> Choice:
    """Decide about a whole checkpoint."""
    if is_own(local, directory):  # whatever its number, because a resumed trainer may count from 1 again
        return Choice.KEEP
    lead = _lead(local.path, snapshot.checkpoints)
    if lead < 0:  # the snapshot has a later step
        return Choice.SET_ASIDE
    if local.is_listed or is_abandoned(local, directory, snapshot):
        return Choice.SET_ASIDE
    if not snapshot.checkpoints:  # there is nothing else to resume from
        return Choice.KEEP
    if lead > 0:  # a later step is progress, unless it would undo a rollback
        return Choice.SET_ASIDE if snapshot.went_back else Choice.KEEP
    return Choice.SET_ASIDE if _invites_resuming(local.path) else Choice.KEEP_AS_OLDER


def _lead(path: str, others: Iterable[str]) -> int:
    """Return 1 if a checkpoint is ahead of all others in its series, -1 if it is behind one, and otherwise 0."""
    series = [other for other in others if are_one_series(other, path)]
    if any(is_behind(path, other) for other in series):
        return -1
    return int(bool(series) and all(is_behind(other, path) for other in series))


def _invites_resuming(path: str) -> bool:
    """Whether a trainer may prefer a checkpoint for its name. A base model or a teacher has no such name."""
    return step_of(path) is not None or is_called_latest(path)
