"""Detects that a database was deleted and recreated, and keeps its earlier versions under separate names.

Retention drops old versions because newer ones contain their rows, which is false after a reset. Each record therefore
carries a row sample (`row_sample`), which a replacement machine can read too. An earlier version whose sampled rows
the new one lacks is kept as `NAME~<its time>`. The record also lists the versions already compared.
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

KNOWN_MAX = 16  # compared versions listed in a record; older ones are compared again
APART_MAX = 3  # this many consecutive resets within an hour mean that the application rewrites its rows
APART_SECONDS = 3600.0

Apart = tuple[tuple[Record, str], ...]


@dataclass(frozen=True, slots=True)
class ResetCheck:
    """The result of checking if a database was recreated: new metadata, old versions to preserve, and a log message."""

    note: tuple[tuple[str, str], ...] = ()
    apart: Apart = ()
    message: str = ""

    @property
    def has_sample(self) -> bool:
        return any(not text.startswith("/") for _, text in self.note)


@dataclass(slots=True)
class ResetDetector:
    """Detects that one database was deleted and recreated. `judge` runs in a thread, one call at a time."""

    private: Callable[[Digest], Path]  # returns the path that a version's private copy would have
    clock: Callable[[], float] = time.monotonic
    _made_seconds: list[float] = field(default_factory=list)  # the times of the consecutive resets
    _rewritten: bool = False

    def judge(self, copy: Path, versions: Sequence[Record], stop: Callable[[], bool] = lambda: False) -> ResetCheck:
        """Check whether the database was recreated, by comparing a snapshot's rows with `versions` (newest first)."""
        live = [version for version in versions if version.state is State.LIVE]
        left = self._discontinued(copy, live, not self._rewritten, stop)
        note = _note(_sampled(copy, stop), live)
        if live and not left:
            self._made_seconds, self._rewritten = [], False
        if self._rewritten or not left:
            return ResetCheck(note)
        now_seconds = self.clock()
        self._made_seconds = [made for made in self._made_seconds if now_seconds - made < APART_SECONDS] + [now_seconds]
        self._rewritten = len(self._made_seconds) >= APART_MAX
        apart = tuple((version, label_of(version)) for version in left)
        stays = name_apart(left[0].name, apart[0][1])
        why = f"; after {APART_MAX} resets in an hour, its rows are being rewritten, so no more such copies are kept"
        message = f"{left[0].name} was recreated; its previous content is kept as {stays}{why * self._rewritten}"
        return ResetCheck(note, apart, message)

    def _discontinued(
        self, copy: Path, versions: Sequence[Record], scan: bool, stop: Callable[[], bool]
    ) -> list[Record]:
        """Return the versions whose sampled rows the snapshot lacks, skipping those already checked by a later
        version.
        """
        left: list[Record] = []
        looked_at: set[str] = set()
        for version in versions:
            if _short(version) not in looked_at:
                private = self.private(version.digest)
                noted = _read(version)[0] or _sampled(private, stop)
                if noted is not None and not _continues(copy, noted, scan, stop):
                    left.append(version)
                elif noted is None and version is versions[0] and not _has_note(version) and not private.exists():
                    left.append(version)  # from an older release and stored elsewhere: it may be the only data
            looked_at.update(_read(version)[1])
        return left


def _continues(copy: Path, earlier: Sample, scan: bool, stop: Callable[[], bool]) -> bool:
    try:
        return continues(copy, earlier, scan=scan, stop=stop)
    except sqlite3.Error:
        return False  # keeping an extra version is harmless


def _sampled(copy: Path, stop: Callable[[], bool]) -> Sample | None:
    try:
        return sample(copy, stop)
    except sqlite3.Error:
        return None  # the copy is missing or is not a database


def _note(rows: Sample | None, versions: Sequence[Record]) -> tuple[tuple[str, str], ...]:
    known = ",".join(map(_short, versions[:KNOWN_MAX]))
    return ((NOTE, f"{rows.text() if rows else ''}/{known}"),)


def _read(version: Record) -> tuple[Sample | None, list[str]]:
    """Return a record's row sample (None for old releases or no rows) and the versions it was checked against."""
    note = next((value for key, value in version.meta if key == NOTE and isinstance(value, str)), "")
    return Sample.read(note.partition("/")[0]), compared_with(version)


def noted_sample(version: Record) -> Sample | None:
    return _read(version)[0]


def _has_note(version: Record) -> bool:
    return any(key == NOTE for key, _ in version.meta)


def _short(version: Record) -> str:
    return version.digest.hex()[:KNOWN_HEX]


def label_of(version: Record) -> str:
    """Return the timestamp suffix for a version preserved after a reset. A pre-existing file uses its mtime."""
    seconds = version.hlc if version.hlc < SCANNED_MAX else stamp_ms(version.hlc) / 1000
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(seconds))
