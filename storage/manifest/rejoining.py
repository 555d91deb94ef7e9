"""What a node forgets when it joins anew: whatever it knew of the cluster. What lies on its own disk it keeps.

A tombstone lives for 120 days, a certificate for at most 90: whoever was away for longer has to join. Its manifest may
have rows of artifacts that were deleted meanwhile and whose tombstones are gone; told to the others they would rise
from their graves. So records, holdings and members go, and are learnt anew from the others.

It may join under another name: its folder was copied, or moved to another machine. From then on the manifest is that
node's, and what the log still owes is adopted from the one before (protocol/transfers/adoption.py).

What stays: the WAL, whose entries are still to be delivered; the places, so that a file which was published here is not
taken for a user's new one; chunk lists; the boot number and the last stamp, above which everything new is said.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from storage.manifest.file import REBUILT, SET_FACT
from storage.manifest.lookups import BUSY_SECONDS
from storage.manifest.migrations import migrate

_FORGET = ("records", "holdings", "members", "totals", "sketch", "unsketched", "quarantine")
_FORGET_SCAN = "DELETE FROM facts WHERE key = 'scanned'"  # a file without a place is no news: old never beats new
_RENAME = "UPDATE facts SET value = ? WHERE key = 'node'"


def forget_cluster(path: Path, node: str) -> int:
    """Drop the rows of a manifest that no agent uses, and let it be this node's.

    Returns how many records it had, 0 when there is no file.
    All or nothing. Raises `SchemaTooNewError`, and `sqlite3.Error` as SQLite reports it.
    """
    if not path.exists():
        return 0
    with closing(sqlite3.connect(path, isolation_level=None, timeout=BUSY_SECONDS)) as connection:
        connection.execute("PRAGMA synchronous=FULL")
        migrate(connection)
        connection.execute("BEGIN IMMEDIATE")
        known = int(connection.execute("SELECT COUNT(*) FROM records").fetchone()[0])
        for table in _FORGET:
            connection.execute(f"DELETE FROM {table}")  # noqa: S608 - our own names
        connection.execute(_FORGET_SCAN)
        connection.execute(_RENAME, (node,))
        connection.execute(SET_FACT, (REBUILT, "1"))  # private files whose rows are gone are nobody's orphans
        connection.execute("COMMIT")
    return known
