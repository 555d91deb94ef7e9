"""Short hashes that identify the content of a file, a checkpoint directory or an SQLite database."""

import os
import sqlite3
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path

from blake3 import blake3

SQLITE_MAGIC = b"SQLite format 3\0"
CHECKPOINT_MARKER = "trainer_state.json"
NOT_REPLICAS = {"staging", "quarantine", "trash"}  # directories whose content does not count as a copy


def of_bytes(content: bytes) -> str:
    """Every audit hashes all disks, for which SHA-256 is too slow on a CPU without SHA instructions."""
    return blake3(content).hexdigest()[:12]


def of_files(files: Mapping[str, bytes]) -> str:
    return of_bytes("".join(f"{path} {of_bytes(files[path])}\n" for path in sorted(files)).encode())


def of_rows(rows: Iterable[bytes]) -> str:
    """A database is identified by its rows, because a snapshot need not have the same bytes as its source."""
    return of_bytes(b"".join(rows))


def of_path(path: Path) -> str | None:
    """Return the fingerprint of a file or directory, or None if it does not exist."""
    try:
        if path.is_dir():
            files = filter(Path.is_file, path.rglob("*"))
            return of_files({str(file.relative_to(path)): file.read_bytes() for file in files})
        content = path.read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return None
    return _of_database(content) if content.startswith(SQLITE_MAGIC) else of_bytes(content)


def below(root: Path, skip: Iterable[Path] = ()) -> dict[Path, str]:
    """Return the fingerprint of every file and checkpoint below `root`. An agent may change them meanwhile."""
    skipped, found = set(skip), {}
    for directory, subdirectories, files in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if name not in NOT_REPLICAS]
        paths = [Path(directory)] if CHECKPOINT_MARKER in files else [Path(directory, name) for name in files]
        for path in paths:
            with suppress(OSError):
                if skipped.isdisjoint([path, path.parent]) and (fingerprint := of_path(path)):
                    found[path] = fingerprint
    return found


def _of_database(content: bytes) -> str:
    """Open a private copy, so that SQLite creates no files beside a replica."""
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, "copy.db")
        copy.write_bytes(content)
        try:
            with closing(sqlite3.connect(copy)) as database:
                (verdict,) = database.execute("PRAGMA integrity_check").fetchone()
                if verdict != "ok":
                    return f"a damaged database ({verdict})"
                if not database.execute("SELECT name FROM sqlite_master").fetchall():
                    return of_rows([])
                return of_rows(moves for (moves,) in database.execute("SELECT moves FROM games ORDER BY id"))
        except sqlite3.Error as error:
            return f"a damaged database ({error})"
