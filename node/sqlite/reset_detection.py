"""Detects that a database was deleted and recreated, and keeps its earlier versions under separate names.

This event is a *reset*. Retention drops old versions because newer ones contain their rows, which is false after a
reset. A snapshot *continues* an earlier version if it has enough of that version's sampled rows (`row_sample`). If it
does not, the earlier version is *discontinued*, and is kept as `NAME~<its time>`.

The earlier content may be on another node, so each record carries a *note* in its meta. The note has the version's row
sample, and lists the versions that it was already compared with.

The sample does not suffice in two cases, in which the caller opens the earlier state for a `Comparison`:

- after a crash;
- if the file was replaced by one with exactly the same sample, such as another copy of a template with a large static
  table.
"""

import math
import sqlite3
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from node.sqlite.row_sample import Sample, continues, has_half, has_lost_changed_table, sample, tables_by_size
from node.sqlite.table_comparison import lost_tables
from protocol.clock import scanned, utc_label, version_ms
from protocol.composites import Meta
from protocol.names import BEFORE_CRASH, name_apart
from protocol.retention.versions.lineage import KNOWN_HEX, NOTE, compared_with
from protocol.retention.versions.protected_copies import HALVED_MARK
from protocol.values import Digest, Record, State, text_in
from storage import presence

COMPARED_MAX = 16  # compared versions listed in a record; older ones are compared again
RESETS_MAX = 3  # this many consecutive resets within an hour mean that the application rewrites its rows
RESETS_SECONDS = 3600.0
UNCHANGED_SECONDS = 60.0  # a tiny live database is checked every second, also between two rewrites of its rows


class Loss(NamedTuple):
    """The reason for keeping a database's earlier state under a name of its own."""

    event: str  # for the log, after the database's name
    label_end: str = ""  # appended to the time in the kept version's name


RECREATED = Loss("was recreated")
CRASHED = Loss("may have lost rows in a crash")
# Programs often update the rows of smaller tables, and such an update looks like one that the crash has undone.
CHANGED_IN_CRASH = Loss("has changed or lost rows of a smaller table around a crash", BEFORE_CRASH)


class Comparison(NamedTuple):
    """A test of a database against the content of its earlier state."""

    find_loss: Callable[[sqlite3.Connection, sqlite3.Connection], Loss | None]  # takes the later state first
    in_doubt: Loss  # the result if the states cannot be compared


def _loss_in_crash(later: sqlite3.Connection, earlier: sqlite3.Connection) -> Loss | None:
    lost = lost_tables(later, earlier)
    if not lost:
        return None
    is_largest_lost = any(table.name in lost for table in tables_by_size(earlier)[:1])
    return CRASHED if is_largest_lost else CHANGED_IN_CRASH


def _loss_in_replacement(later: sqlite3.Connection, earlier: sqlite3.Connection) -> Loss | None:
    return RECREATED if has_lost_changed_table(later, earlier) else None


AFTER_CRASH = Comparison(_loss_in_crash, CRASHED)
AFTER_REPLACEMENT = Comparison(_loss_in_replacement, RECREATED)


@dataclass(frozen=True, slots=True)
class ResetCheck:
    """The result of checking whether a database was recreated."""

    note: Meta = ()  # for the new version's record: "<row sample>/<the versions that it was compared with>"
    apart: tuple[tuple[Record, str], ...] = ()  # the earlier versions to keep, each with the suffix of its new name
    message: str = ""  # for the log, if there are such versions
    is_last: bool = False  # further resets will get no copies
    has_sample: bool = False  # a database without rows has none
    is_undecided: bool = False  # another file has the same sample, so the caller must compare and `conclude`

    def keeping(self, versions: Sequence[Record], loss: Loss) -> ResetCheck:
        """Return a copy of this result that also keeps these versions, which are given newest first."""
        apart = tuple((version, label_of(version) + loss.label_end) for version in versions)
        newest, label = apart[0]
        message = f"{newest.name} {loss.event}; its previous content is kept as {name_apart(newest.name, label)}"
        return replace(self, apart=apart + self.apart, message=message)


@dataclass(slots=True)
class ResetStreak:
    """Counts consecutive resets. An application that always rewrites its rows must not fill the disks with copies."""

    is_routine: bool = False  # further resets get no copies
    _times: list[float] = field(default_factory=list)

    def admit(self, now: float) -> bool:
        """Count a reset, and return whether it gets a copy."""
        if self.is_routine:
            return False
        self._times = [at for at in self._times if now - at < RESETS_SECONDS]
        self._times.append(now)
        self.is_routine = len(self._times) >= RESETS_MAX
        return True

    def end(self) -> None:
        """End the streak, so that the next reset gets a copy again."""
        self.is_routine = False
        self._times = []


class _CrashCheck(Enum):
    DUE = auto()
    PASSED = auto()  # since this agent started, the file has had the rows of its newest version


@dataclass(slots=True)
class ResetDetector:
    """Detects that one database was deleted and recreated. `check` runs in a thread, one call at a time."""

    private_path: Callable[[Digest], Path]  # returns the path that a version's private copy would have
    clock: Callable[[], float] = time.monotonic
    _resets: ResetStreak = field(default_factory=ResetStreak)
    # Counts the file's replacements that pass `continues` but lose rows. They do not use up the limit of `_resets`.
    _replacements: ResetStreak = field(default_factory=ResetStreak)
    _discontinued_at: float = -math.inf  # the time of the last reset, by `clock`
    _crash_check: _CrashCheck | Record = _CrashCheck.DUE  # after a failed check: the version whose rows were lost

    def needs_crash_comparison(self, version: Record) -> bool:
        """Whether the caller must compare the file with `version`, because a crash may have lost rows.

        After a loss, a version whose note lists the lost version was read after the crash, and needs no comparison.
        """
        if isinstance(self._crash_check, Record):
            return _short_digest(self._crash_check) not in compared_with(version)
        return self._crash_check is _CrashCheck.DUE

    def note_crash_loss(self, version: Record) -> None:
        self._crash_check = version

    def note_no_crash_loss(self) -> None:
        self._crash_check = _CrashCheck.PASSED

    def check(
        self,
        copy: Path,
        versions: Sequence[Record],
        stop: Callable[[], bool] = lambda: False,
        *,
        is_live: bool = False,
        is_replaced: bool = False,
    ) -> ResetCheck:
        """Compare a snapshot's rows with `versions` (newest first), and return those to keep under separate names.

        - `copy` is the file to query, and `stop` cancels the queries.
        - `is_live`: a program is writing that file, and it is replicated as a stream.
        - `is_replaced`: the file is not the one from which the newest version was read.

        After RESETS_MAX resets in a row, no more are kept until a snapshot continues its predecessors again. Otherwise
        an application that always rewrites its rows would fill the disks.

        A failed query of a copy counts as a reset, because the database may be damaged. With `is_live`, this raises the
        sqlite3.Error instead, because any checkpoint can fail a query of the file that a program is writing.
        """
        earlier = [version for version in versions if version.state is State.LIVE]  # without tombstones
        rows = _try_sample(copy, stop)  # first, because a live file may be reset between the two queries
        discontinued = self._discontinued(copy, earlier, stop, is_live)
        newest = earlier[0] if earlier else None
        earlier_rows = noted_sample(newest) if newest else None

        # The stricter test: the snapshot must have half of the newest version's sampled rows. A replaced file that
        # fails it is a reset. Any other file only gets HALVED_MARK, in case its replacement went unnoticed. A stream
        # needs no such mark, because it measures its overwritten pages.
        streak = self._resets
        marks: Meta = ()
        needs_half = (is_replaced or not is_live) and newest not in discontinued
        if needs_half and earlier_rows and self._lacks_half(copy, earlier_rows, stop, is_live):
            if is_replaced:
                if not discontinued:  # only the stricter test has failed
                    self._resets.end()
                    streak = self._replacements
                discontinued.insert(0, earlier[0])
            else:
                marks = (HALVED_MARK,)

        if discontinued:
            self._discontinued_at = self.clock()
            return self._admit(_check_with(rows, earlier, marks), discontinued, streak)

        rows = rows or earlier_rows  # a failed query must not make the database look empty
        check = _check_with(rows, earlier, marks)
        is_unchanged = rows == earlier_rows
        if is_unchanged and is_replaced:  # both files may be copies of one template
            return replace(check, is_undecided=check.has_sample)

        # The snapshot continues its predecessors, which ends the streaks. An unchanged live file proves that only after
        # a delay, because it may be between two rewrites of its rows.
        may_be_between_rewrites = is_live and is_unchanged
        if earlier and (not may_be_between_rewrites or self.clock() - self._discontinued_at > UNCHANGED_SECONDS):
            self._end_streaks()
        return check

    def conclude(self, check: ResetCheck, replaced: Record, loss: Loss | None) -> ResetCheck:
        """Complete an undecided check. `loss` is the result of AFTER_REPLACEMENT for the version `replaced`."""
        if loss:
            return self._admit(check, [replaced], self._replacements)
        self._end_streaks()
        return check

    def _end_streaks(self) -> None:
        self._resets.end()
        self._replacements.end()

    def _admit(self, check: ResetCheck, versions: Sequence[Record], streak: ResetStreak) -> ResetCheck:
        """Count a reset, and keep its versions unless resets have become routine."""
        if not streak.admit(self.clock()):
            return check
        check = check.keeping(versions, RECREATED)
        if not streak.is_routine:
            return check
        why = f"after {RESETS_MAX} resets in an hour, its rows are being rewritten, so no more such copies are kept"
        return replace(check, message=f"{check.message}; {why}", is_last=True)

    def _lacks_half(self, copy: Path, rows: Sample, stop: Callable[[], bool], is_live: bool) -> bool:
        try:
            return not has_half(copy, rows, scan=not self._replacements.is_routine, stop=stop)
        except sqlite3.Error:
            if is_live:
                raise
            return True

    def _discontinued(
        self, copy: Path, versions: Sequence[Record], stop: Callable[[], bool], is_live: bool
    ) -> list[Record]:
        """Return the versions whose rows the snapshot lacks. Skip those that a later one was compared with.

        Retention must keep these versions, because no newer one has their rows. A skipped version was already kept, or
        found to be continued, by that earlier comparison.
        """
        discontinued = []
        already_compared: set[str] = set()
        for version in versions:
            is_newest = version is versions[0]
            is_unchecked = _short_digest(version) not in already_compared
            try:
                if is_unchecked and self._is_discontinued(version, is_newest, copy, stop):
                    discontinued.append(version)
            except sqlite3.Error:
                if is_live:
                    raise
                discontinued.append(version)
            already_compared.update(compared_with(version))
        return discontinued

    def _is_discontinued(self, version: Record, is_newest: bool, copy: Path, stop: Callable[[], bool]) -> bool:
        """Whether the snapshot `copy` may lack an earlier version's rows, so that the version must be kept.

        The rows to look for come from the version's record, or else from its local content.
        """
        private_copy = self.private_path(version.digest)
        rows = noted_sample(version) or _try_sample(private_copy, stop)
        if rows is not None:
            return not continues(copy, rows, scan=not self._resets.is_routine, stop=stop)
        # A version from an older release that is stored elsewhere cannot be compared, and may be the only data.
        is_from_older_release = not text_in(version.meta, NOTE)
        return is_newest and is_from_older_release and not presence.exists(private_copy)


def _try_sample(copy: Path, stop: Callable[[], bool]) -> Sample | None:
    """Sample the rows of a copy. Return None if it has no rows, is missing, or is not a database."""
    try:
        return sample(copy, stop)
    except sqlite3.Error:
        return None


def _check_with(rows: Sample | None, compared: Sequence[Record], marks: Meta) -> ResetCheck:
    """Return a result that keeps no versions, and has the note and the marks for the new version's record."""
    rows_text = rows.text() if rows else ""
    digests = ",".join(map(_short_digest, compared[:COMPARED_MAX]))
    return ResetCheck(((NOTE, f"{rows_text}/{digests}"), *marks), has_sample=rows is not None)


def noted_sample(version: Record) -> Sample | None:
    """Return the row sample in a version's record. None if it had no rows, or an older release recorded it."""
    rows_text, _, _ = text_in(version.meta, NOTE).partition("/")
    return Sample.read(rows_text)


def _short_digest(version: Record) -> str:
    """Return the prefix of a version's digest by which a note lists it as compared."""
    return version.digest.hex()[:KNOWN_HEX]


def label_of(version: Record) -> str:
    """Return the UTC time of a version, as the suffix of the name under which it is kept after a reset."""
    return utc_label(scanned(version_ms(version) // 1000))
