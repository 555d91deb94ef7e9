"""Looks up objects in a bucket's listing, whatever its order. SeaweedFS and rclone do not list in byte order."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager

from node.objectstore.values import Info
from node.transfer.jobs import TransferError
from protocol.errors import Code

_COLUMNS = "key, size, etag, modified, md5, generation"


class Listing:
    """Objects by key, in a temporary database that moves to disk above 2 MB. One thread at a time may use it.

    Raises TransferError.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.execute(f"CREATE TABLE objects ({_COLUMNS}, PRIMARY KEY (key)) WITHOUT ROWID")
        self._is_empty = True

    def close(self) -> None:
        self._database.close()

    def add(self, info: Info) -> None:
        row = info.key, info.size, info.etag, info.modified, info.md5, info.generation
        with _on_disk():
            self._database.execute("INSERT OR REPLACE INTO objects VALUES (?, ?, ?, ?, ?, ?)", row)
        self._is_empty = False

    def get(self, key: str) -> Info | None:
        if self._is_empty:
            return None
        try:
            return next(self._select("key = ?", key), None)
        except UnicodeEncodeError:  # no object has such a name
            return None

    def has_below(self, key: str) -> bool:
        return next(self._select("key >= ? AND key < ?", f"{key}/", f"{key}0"), None) is not None

    def __iter__(self) -> Iterator[Info]:
        return self._select("1")

    def _select(self, condition: str, *values: str) -> Iterator[Info]:
        with _on_disk():
            for row in self._database.execute(f"SELECT * FROM objects WHERE {condition}", values):  # noqa: S608
                yield Info(*row)


def without_markers(objects: Iterable[Info]) -> Iterator[Info]:
    """Omit directory markers: empty objects whose key ends in a slash, or is the directory of another object.

    Empty objects come last, because only the whole listing shows which of them are markers.
    """
    with closing(Listing()) as empty, closing(Listing()) as folders:
        previous = ""
        for info in objects:
            if (folder := info.key.rpartition("/")[0]) != previous:
                folders.add(Info(f"{folder}/", 0, ""))
                previous = folder
            if info.size:
                yield info
            elif not info.key.endswith("/"):
                empty.add(info)
        yield from (info for info in empty if not folders.has_below(info.key))


@contextmanager
def _on_disk() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        message = f"the bucket's listing cannot be stored: {error}; set TMPDIR to a directory with free space"
        raise TransferError(message, Code.IO_ERROR) from None
