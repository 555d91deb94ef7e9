"""What a receiver has put into its place, file by file. It tells a file that may be replaced from somebody's work.

Losing it, or its last lines, loses no file: what it does not know is compared by digest, and kept if it differs.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import Any, Mapping, NamedTuple

from node.mirror.endpoint.folder import READING, joined

NAME = "ledger"
SPARE_ROWS = 10_000  # beyond twice the rows that count, before it is written anew
_WRITING = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW


class Row(NamedTuple):
    """One path as it was verified: who sent it, its stat in that source (see `Entry`), and its `stamp` here."""

    writer: str
    digest: str
    size: int = 0
    mtime_ns: int = 0
    mark: str = ""
    stamp: str = ""
    found: bool = False  # this source did not bring it, so it may be the original

    def fits(self, status: os.stat_result) -> bool:
        """Whether a file has the size and time with which it was sent."""
        return (self.size, self.mtime_ns) == (status.st_size, status.st_mtime_ns)


class Ledger:
    """Lines of JSON in the folder `state`. Whoever writes holds the lock of the place."""

    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}
        self.coming: dict[str, list[str]] = {}  # writer and digest of what may or may not have been renamed
        self.by_stat: dict[tuple[int, int], str] = {}  # size and time survive a move
        self.disks: dict[str, int] = {}  # see `Tree.disks`
        self._first = b""  # line: each ledger has its own
        self._read_bytes = self._written_rows = 0

    def catch_up(self, state: int) -> None:
        """Read what was added: other receivers may serve the same place."""
        with suppress(FileNotFoundError), open(os.open(NAME, READING, dir_fd=state), "rb") as file:
            first = file.readline()
            if first != self._first:
                self.rows, self.coming, self.by_stat = {}, {}, {}
                self._first, self._read_bytes, self._written_rows = first, 0, 0
            file.seek(self._read_bytes)
            for line in file:
                with suppress(ValueError, TypeError, AttributeError):  # a line that a crash has cut off
                    self._apply(json.loads(line))
            self._read_bytes = file.tell()

    def announce(self, state: int, coming: Mapping[str, list[str]]) -> None:
        if coming:
            self._append(state, {"coming": coming})

    def note(self, state: int, rows: Mapping[str, Row | None]) -> None:
        """None forgets a path. What was announced is settled by this."""
        if rows or self.coming:
            self._append(state, {"rows": rows})
        if self._written_rows > 2 * len(self.rows) + SPARE_ROWS:
            self._write_anew(state)

    def follow_disks(self, state: int, disks: dict[str, int]) -> None:
        """What came from a disk that is unmounted now, or from a source that was replaced, may be the last of it."""
        if disks != self.disks:
            away = tuple(joined(folder, "") for folder, inode in self.disks.items() if disks.get(folder) != inode)
            rows = {path: row._replace(found=True) for path, row in self.rows.items() if path.startswith(away)}
            self._append(state, {"rows": rows, "disks": disks})

    def _apply(self, line: Mapping[str, Any]) -> None:
        self.coming, self.disks = line.get("coming", {}), line.get("disks", self.disks)
        for path, fields in line.get("rows", {}).items():
            before = self.rows.pop(path, None)
            if before and self.by_stat.get((before.size, before.mtime_ns)) == path:
                del self.by_stat[before.size, before.mtime_ns]
            if fields:
                row = self.rows[path] = fields if isinstance(fields, Row) else Row(*fields[:7])
                self.by_stat[row.size, row.mtime_ns] = path
            self._written_rows += 1

    def _append(self, state: int, line: Mapping[str, Any]) -> None:
        if not self._first:
            self._write_anew(state)
        with open(os.open(NAME, _WRITING | os.O_APPEND, 0o600, dir_fd=state), "ab") as file:
            file.write(b"\n" + json.dumps(line, separators=(",", ":")).encode())
            self._read_bytes = file.tell()
        self._apply(line)

    def _write_anew(self, state: int) -> None:
        first = json.dumps({"format": 1, "id": os.urandom(8).hex()}).encode() + b"\n"
        with open(os.open(f"{NAME}.new", _WRITING | os.O_TRUNC, 0o600, dir_fd=state), "wb") as file:
            size = file.write(
                first + json.dumps({"rows": self.rows, "disks": self.disks}, separators=(",", ":")).encode()
            )
            file.flush()
            if self.rows:
                os.fsync(file.fileno())
        os.rename(f"{NAME}.new", NAME, src_dir_fd=state, dst_dir_fd=state)
        self._first, self._read_bytes, self._written_rows = first, size, len(self.rows)
