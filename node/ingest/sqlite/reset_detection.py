"""Whether a database goes on or was begun anew, and which earlier versions therefore stay under names of their own.

Versions of a database are dropped since each holds what the older ones held. One that was deleted and made anew does
not. So every version notes some of its rows (`rows`) in its record, where a new machine with the old one's name finds
them too; an earlier version of which the new one has no row at all is set apart as `NAME~<its time>`. Each version is
looked at once: the record also notes which ones were known by then.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from node.ingest.sqlite.row_sample import Sample, continues, sample
from protocol.clock import SCANNED_MAX, stamp_ms
from protocol.names import name_apart
from protocol.replication.lineage import KNOWN_HEX, NOTE, compared_with
from protocol.values import Digest, Record, State

KNOWN_MAX = 16  # versions in a record's note; a kind that keeps more versions has the older ones looked at again
APART_MAX = 3  # names made within an hour without one version that goes on: the rows themselves are being rewritten
APART_SECONDS = 3600.0

Apart = tuple[tuple[Record, str], ...]


@dataclass(frozen=True, slots=True)
class Judged:
    """What a new version's record and its put say of those before it; `sentence` is for the log, if there is news."""

    note: tuple[tuple[str, str], ...] = ()
    apart: Apart = ()
    message: str = ""


@dataclass(slots=True)
class Lineage:
    """Of one database. `judge` runs in a thread, one call at a time."""

    private: Callable[[Digest], Path]  # where a version's own copy would lie
    clock: Callable[[], float] = time.monotonic
    _made_seconds: list[float] = field(default_factory=list)  # when names were made, since a version last went on
    _rewritten: bool = False

    def judge(self, copy: Path, versions: Sequence[Record], stop: Callable[[], bool] = lambda: False) -> Judged:
        """Compare a copy at rest with the versions that this writer made before, the newest first."""
        live = [version for version in versions if version.state is State.LIVE]
        left = self._left(copy, live, not self._rewritten, stop)
        note = _note(_sampled(copy, stop), live)
        if live and not left:
            self._made_seconds, self._rewritten = [], False
        if self._rewritten or not left:
            return Judged(note)
        now_seconds = self.clock()
        self._made_seconds = [made for made in self._made_seconds if now_seconds - made < APART_SECONDS] + [now_seconds]
        self._rewritten = len(self._made_seconds) >= APART_MAX
        apart = tuple((version, _label(version)) for version in left)
        stays = name_apart(left[0].name, apart[0][1])
        why = f"; its rows are being rewritten, for it is time {APART_MAX} within an hour: no more such names are made"
        message = f"{left[0].name} was begun anew, and what it held before stays as {stays}{why * self._rewritten}"
        return Judged(note, apart, message)

    def _left(self, copy: Path, versions: Sequence[Record], scan: bool, stop: Callable[[], bool]) -> list[Record]:
        """The versions of which the copy has nothing, without those that a later one of them has looked at."""
        left: list[Record] = []
        looked_at: set[str] = set()
        for version in versions:
            if _short(version) not in looked_at:
                private = self.private(version.digest)
                noted = _read(version)[0] or _sampled(private, stop)
                if noted is not None and not _goes_on(copy, noted, scan, stop):
                    left.append(version)
                elif noted is None and version is versions[0] and not _has_note(version) and not private.exists():
                    left.append(version)  # of an older release, and its bytes lie elsewhere: it may be all there was
            looked_at.update(_read(version)[1])
        return left


def _goes_on(copy: Path, earlier: Sample, scan: bool, stop: Callable[[], bool]) -> bool:
    try:
        return continues(copy, earlier, scan=scan, stop=stop)
    except sqlite3.Error:
        return False  # one name too many is no loss


def _sampled(copy: Path, stop: Callable[[], bool]) -> Sample | None:
    try:
        return sample(copy, stop)
    except sqlite3.Error:
        return None  # no such copy, or no database


def _note(rows: Sample | None, versions: Sequence[Record]) -> tuple[tuple[str, str], ...]:
    known = ",".join(map(_short, versions[:KNOWN_MAX]))
    return ((NOTE, f"{rows.text() if rows else ''}/{known}"),)


def _read(version: Record) -> tuple[Sample | None, list[str]]:
    """The note in a record. Empty for a version of an older release, or of a database without rows."""
    note = next((value for key, value in version.meta if key == NOTE and isinstance(value, str)), "")
    return Sample.read(note.partition("/")[0]), compared_with(version)


def _has_note(version: Record) -> bool:
    return any(key == NOTE for key, _ in version.meta)


def _short(version: Record) -> str:
    return version.digest.hex()[:KNOWN_HEX]


def _label(version: Record) -> str:
    """The time of a version, as it stands in the name that it gets; of a file that a scan found, of its last write."""
    seconds = version.hlc if version.hlc < SCANNED_MAX else stamp_ms(version.hlc) / 1000
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(seconds))
