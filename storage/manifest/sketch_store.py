"""Maintains and persists the sketch: a compact summary of all row hashes, from which two nodes find differing rows.

Each transaction appends its added and removed hashes to the table `unsketched`, 8 bytes each. Periodically and at
shutdown, a transaction saves the whole sketch and empties that table. Startup loads the sketch and replays the table.
All rows are read only if there is no usable sketch.
"""

import sqlite3
import struct
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from protocol.sketch.cells import CELLS_MAX
from protocol.sketch.fingerprints import (
    cluster_key,
    fingerprint_of_holding,
    fingerprint_of_member,
    fingerprint_of_record,
)
from protocol.sketch.sketch import Sketch, SketchDamagedError
from storage.manifest.counters import Counts
from storage.manifest.lookups import connect_reader

TAIL_MAX = 30_000  # unsaved changes: their hashes then take as much space as the sketch that replaces them
REMOVED_MAX = 10_000  # a row that is forgotten only costs a longer search
READ_ROWS = 10_000  # batch size when the sketch is rebuilt from all rows

READ_SAVED = "SELECT frame FROM sketch"
READ_TAIL = "SELECT id, added, removed FROM unsketched ORDER BY id"
LAST_NOTE = "SELECT MAX(id) FROM unsketched"
SAVE = "INSERT INTO sketch (id, frame) VALUES (1, ?) ON CONFLICT (id) DO UPDATE SET frame = excluded.frame"
CLEAR_TAIL = "DELETE FROM unsketched"
NOTE = "INSERT INTO unsketched (id, added, removed) VALUES (?, ?, ?)"


class SketchStore:
    """Holds the set-reconciliation summary of the manifest's rows, and tracks the changes since it was saved."""

    def __init__(self, sketch: Sketch, tail: int, noted: int) -> None:
        self.sketch = sketch
        self.removed: set[int] = set()  # some recently deleted rows, for which a peer may still ask
        self._tail = tail  # changes in `unsketched`
        self._noted = noted  # the id of its last row; ids are not reused within a run

    @classmethod
    def load(cls, path: Path, cluster: str, cells: int = CELLS_MAX) -> SketchStore:
        """Load the set-reconciliation summary of a manifest, or rebuild it from the rows. Raises `sqlite3.Error`."""
        key = cluster_key(cluster)
        with closing(connect_reader(path)) as reader:
            saved = reader.execute(READ_SAVED).fetchone()
            try:
                sketch = Sketch.from_bytes(key, saved[0] if saved else b"", cells)
            except SketchDamagedError:
                sketch = Sketch(key, cells)
                for fingerprints in _every_row(reader, key):
                    sketch.apply(fingerprints)
                last = reader.execute(LAST_NOTE).fetchone()[0]
                return cls(sketch, TAIL_MAX, last or 0)  # the first transaction saves it
            tail = noted = 0
            for noted, added, removed in reader.execute(READ_TAIL):  # noqa: B007 - the last one is needed
                sketch.apply(_unpacked(added), _unpacked(removed))
                tail += (len(added) + len(removed)) // 8
        return cls(sketch, tail, noted)

    def due(self, leaving: bool = False) -> bool:
        return self._tail > 0 if leaving else self._tail >= TAIL_MAX

    def note(self, counts: Counts) -> tuple[int, bytes, bytes]:
        """Return the change-log row with a transaction's added and removed hashes. Its id identifies the commit."""
        self._noted += 1
        counts.note = self._noted
        return counts.note, _packed(counts.added), _packed(counts.removed)

    def committed(self, counts: Counts, has_saved: bool) -> None:
        """Apply a committed transaction's row hashes to the sketch in memory. It may first have saved the sketch."""
        if has_saved:
            self._tail = 0
        self.sketch.apply(counts.added, counts.removed)
        if len(self.removed) > REMOVED_MAX:
            self.removed.clear()
        self.removed |= {*counts.removed}
        self.removed -= {*counts.added}
        self._tail += len(counts.added) + len(counts.removed)


def _packed(fingerprints: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(fingerprints)}Q", *fingerprints)


def _unpacked(blob: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{len(blob) // 8}Q", blob)


def _every_row(reader: sqlite3.Connection, key: bytes) -> Iterator[list[int]]:
    tables = (
        ("SELECT name, hlc, origin, state, digest FROM records", fingerprint_of_record),
        ("SELECT node, store, digest FROM holdings WHERE present = 1", fingerprint_of_holding),
        ("SELECT node, seq FROM members", fingerprint_of_member),
    )
    for statement, fingerprint in tables:
        cursor = reader.execute(statement)
        while rows := cursor.fetchmany(READ_ROWS):
            yield [fingerprint(key, *row) for row in rows]
