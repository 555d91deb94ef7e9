"""Recognizes the empty objects with which some programs mark directories in a bucket."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing

from node.copying.bucket_jobs.jobs import TransferError
from node.objectstore.values import Info
from protocol.errors import Code

_TABLES = """
CREATE TABLE empty (key PRIMARY KEY, size, etag, modified, md5, generation) WITHOUT ROWID;
CREATE TABLE folders (path PRIMARY KEY) WITHOUT ROWID;
"""
_FILES = """
SELECT * FROM empty WHERE NOT EXISTS (SELECT 1 FROM folders WHERE path >= key || '/' AND path < key || '0') ORDER BY key
"""


def without_markers(objects: Iterable[Info]) -> Iterator[Info]:
    """Omit directory markers: empty objects whose key ends in a slash, or is the directory of another object.

    Empty objects come last, because only the whole listing shows which of them are markers. Until then they are in a
    temporary database, which moves to disk above 2 MB. Raises TransferError.
    """
    try:
        with closing(sqlite3.connect("", check_same_thread=False)) as database:
            database.executescript(_TABLES)
            previous = ""
            for info in objects:
                if (folder := info.key.rpartition("/")[0]) != previous:
                    database.execute("INSERT OR IGNORE INTO folders VALUES (?)", (f"{folder}/",))
                    previous = folder
                if info.size:
                    yield info
                elif not info.key.endswith("/"):
                    row = info.key, info.size, info.etag, info.modified, info.md5, info.generation
                    database.execute("INSERT OR REPLACE INTO empty VALUES (?, ?, ?, ?, ?, ?)", row)
            yield from (Info(*row) for row in database.execute(_FILES))
    except sqlite3.OperationalError as error:
        message = f"the bucket's listing cannot be stored: {error}; set TMPDIR to a directory with free space"
        raise TransferError(message, Code.IO_ERROR) from None
