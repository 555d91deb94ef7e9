"""Clears a node's replicated metadata when the node rejoins the cluster.

Tombstones last 120 days and certificates at most 90, so a node that was offline for longer must rejoin. Its manifest
may list artifacts whose tombstones have expired, and gossip would resurrect them. Records, holdings and members are
therefore deleted and learned again from peers.

A copied or moved data directory may rejoin under another name. The manifest then belongs to the new name, which adopts
the pending WAL entries (protocol/transfers/adoption.py).

The node keeps its WAL, its locations (so that replicas are not ingested as new files), its chunk lists, its boot number
and its last stamp.

Only a join clears the metadata, because it proves that a node with current metadata is available. Clearing after a long
absence would lose everything in a cluster that was switched off for half a year.
"""

import sqlite3
from contextlib import closing
from pathlib import Path

from storage import presence
from storage.manifest.file import CATALOG, REBUILT, SALVAGE, SET_FACT
from storage.manifest.lookups import BUSY_SECONDS
from storage.manifest.migrations import migrate

_FORGET = ("records", "holdings", "members", "totals", "sketch", "unsketched", "quarantine")
_FORGET_SCAN = "DELETE FROM facts WHERE key = 'scanned'"  # so that old files rank as pre-existing, not as new
_RENAME = "UPDATE facts SET value = ? WHERE key = 'node'"


def forget_cluster(path: Path, node: str) -> int:
    """Atomically clear the replicated rows of a stopped node's manifest, and assign the manifest to `node`.

    Return its previous number of records, 0 if there is no file. Raises `SchemaTooNewError` or `sqlite3.Error`.
    """
    if not presence.exists(path):
        return 0
    with closing(sqlite3.connect(path, isolation_level=None, timeout=BUSY_SECONDS)) as connection:
        connection.execute("PRAGMA synchronous=FULL")
        migrate(connection)
        connection.execute("BEGIN IMMEDIATE")
        known: int = connection.execute("SELECT COUNT(*) FROM records").fetchone()[0]
        for table in _FORGET:
            connection.execute(f"DELETE FROM {table}")  # noqa: S608 - our own names
        connection.execute(_FORGET_SCAN)
        connection.execute("DELETE FROM facts WHERE key IN (?, ?)", (CATALOG, SALVAGE))
        connection.execute(_RENAME, (node,))
        connection.execute(SET_FACT, (REBUILT, "1"))
        connection.execute("COMMIT")
    return known
