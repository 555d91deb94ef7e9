"""Reads from a manifest file what the local copies are, for `spore du`. An agent may be using the file."""

# ruff: noqa: S608 - statements are put together from this package's own fragments

import sqlite3
from collections.abc import Iterator
from pathlib import Path

from storage.manifest.rows import same_digest

_COPIES = (
    "SELECT (SELECT r.name FROM records AS r "
    f"WHERE {same_digest('r.digest', 'p.digest')} AND r.state = 0 LIMIT 1), max(p.size) "
    "FROM places AS p GROUP BY p.digest"
)


class UsageReader:
    """A read-only connection, which the caller must `close`. Every method raises `sqlite3.Error`."""

    def __init__(self, path: Path) -> None:
        self.connection = sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)

    def close(self) -> None:
        self.connection.close()

    def node(self) -> str:
        """Return the name of the node that owns the manifest, or "" if no agent has opened it yet."""
        row = self.connection.execute("SELECT value FROM facts WHERE key = 'node'").fetchone()
        return str(row[0]) if row else ""

    def replica_paths(self) -> set[str]:
        """Return the paths below the root at which the agent published a replica. A directory's ends in `/`."""
        return {path for (path,) in self.connection.execute("SELECT path FROM places WHERE published")}

    def copies(self) -> Iterator[tuple[str, int]]:
        """Yield a record name and the size of each distinct content that is stored here."""
        return ((name, size) for name, size in self.connection.execute(_COPIES) if name is not None)
