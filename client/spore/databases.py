"""Reads files that may be SQLite databases, in a helper process.

A process loses all its locks on a file when it closes any descriptor of that file ("How To Corrupt An SQLite Database
File", 2.2). The calling program may have the database open, so it must never open the file itself.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar, cast

from spore.portable.sqlite_files import SQLITE_MAGIC, DatabaseFiles, remove_database

if TYPE_CHECKING:
    import sqlite3

SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3")  # another thread may open such a file at any moment
BUSY_SECONDS = 30.0  # how long to wait for a writer's transaction
COPIES_MAX = 3  # attempts to copy a database that keeps changing
PROBLEMS_MAX = 100  # reported by one integrity check
# With -I -S, Python finds this package only through the path in the first argument.
_HELPER = "import sys; sys.path.append(sys.argv[1]); from spore.databases import _main; _main(*sys.argv[2:])"

Result = TypeVar("Result")


def may_be_open(path: Path) -> bool:
    """Return whether this process may hold locks on a file, without opening the file."""
    if path.suffix.lower() in SUFFIXES:
        return True
    status = path.stat()
    for number in os.listdir("/proc/self/fd" if os.path.isdir("/proc/self/fd") else "/dev/fd"):
        with suppress(OSError):
            if os.path.samestat(os.fstat(int(number)), status):
                return True
    return False


def call_safely(function: Callable[..., Result], path: Path, *arguments: str) -> Result:
    """Call a function of this module on a path, in the helper process if this process may hold locks on it."""
    return call_in_helper(function, path, *arguments) if may_be_open(path) else function(str(path), *arguments)


def call_in_helper(function: Callable[..., Result], *arguments: object) -> Result:
    """Call a function of this module in a helper process. Raises OSError or SporeError."""
    import subprocess

    from spore.errors import SporeError

    site = os.path.dirname(os.path.dirname(__file__))
    command = [sys.executable, "-I", "-S", "-c", _HELPER, site, function.__name__, *map(str, arguments)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if done.returncode:
        why = done.stderr.decode(errors="replace").strip().rpartition("\n")[2] or f"exit {done.returncode}"
        raise SporeError(f"{arguments[0]} cannot be read ({why})", code="io_error")
    result, problem = json.loads(done.stdout)
    if problem:
        raise OSError(*problem)
    return cast(Result, result)


def is_database(path: str) -> bool:
    with open(path, "rb") as file:
        return file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC


def digest(path: str, algorithm: str) -> str:
    import hashlib

    hasher = hashlib.new(algorithm)
    with open(path, "rb") as file:
        while block := file.read(1 << 20):
            hasher.update(block)
    return hasher.hexdigest()


def snapshot(path: str, copy: str) -> str:
    """Copy the committed state of a database. Return "plain" if the copy is byte-identical, else "snapshot"."""
    source = Path(path).resolve()
    for _ in range(COPIES_MAX):
        if how := _try_snapshot(source, Path(copy)):
            return how
    raise TimeoutError("cannot copy the database: a program on another host keeps writing it; put it from that host")


def problems(path: str, copy: str) -> list[str]:
    """Run `PRAGMA integrity_check` on a copy, so that the original is not locked for long and gets no sidecar files."""
    import sqlite3

    from spore.sqlite_checks import findings

    if not is_database(path):
        return ["it is not an SQLite database"]
    try:
        snapshot(path, copy)
        with closing(_connect(Path(copy), "rw")) as database:
            return findings(database, "integrity_check", PROBLEMS_MAX)
    except sqlite3.DatabaseError as error:
        if isinstance(error, sqlite3.OperationalError):  # locked, or disk full: not evidence of damage
            raise
        return [str(error)]


def differences(source: str, copy: str, scratch: str) -> list[str]:
    """Compare the committed rows of two databases, and check the second. SQLite opens only copies in `scratch`."""
    import sqlite3

    from spore.sqlite_checks import have_same_rows

    ours = Path(scratch, "source")
    theirs = Path(scratch, "copy")
    if found := problems(copy, str(theirs)):
        return [f"{copy}: {problem}" for problem in found]
    try:
        snapshot(source, str(ours))
        with closing(_connect(ours, "rw")) as first, closing(_connect(theirs, "rw")) as second:
            first.text_factory = second.text_factory = os.fsdecode  # a text column may hold invalid UTF-8
            return [] if have_same_rows(first, second) else [f"the rows of {copy} differ from those of {source}"]
    except sqlite3.OperationalError:  # locked, or disk full: not evidence of a difference
        raise
    except sqlite3.DatabaseError as error:
        return [f"{source}: {error}"]


def _try_snapshot(source: Path, copy: Path) -> str:
    """Try once to copy a database. Return "plain" (byte-identical), "snapshot", or "" if it changed meanwhile."""
    import shutil

    from spore.sqlite_checks import execute

    remove_database(copy)
    with source.open("rb") as file:
        is_wal = file.read(20)[18:19] == b"\2"  # write version 2 in the file header means WAL mode
    files = DatabaseFiles(str(source))
    before = files.stat()
    if not is_wal:
        with closing(_connect(source, "ro")) as reader:
            reader.execute("BEGIN")
            # takes the shared lock, which blocks writers
            execute(reader, "SELECT 1 FROM sqlite_master LIMIT 1").fetchall()
            shutil.copyfile(source, copy)
        return "plain"
    if "-wal" in before and _is_locked_here(source):
        with closing(_connect(source, "ro")) as reader, closing(_connect(copy, "rwc")) as writer:
            reader.backup(writer)
    else:  # closed, crashed, or in use on another host: SQLite must not open the original
        if not files.copy(copy, before):
            return ""
        if "-wal" not in before:
            return "plain"
    with closing(_connect(copy, "rw")) as writer:
        execute(writer, "PRAGMA journal_mode=DELETE").fetchall()
    return "snapshot"


def _connect(path: Path, mode: str) -> sqlite3.Connection:
    import sqlite3

    return sqlite3.connect(f"{path.as_uri()}?mode={mode}", uri=True, timeout=BUSY_SECONDS, isolation_level=None)


def _is_locked_here(source: Path) -> bool:
    """Whether a process on this host has a WAL-mode database open, according to /proc/locks. True without /proc."""
    try:
        return f":{source.stat().st_ino} " in Path("/proc/locks").read_text()
    except FileNotFoundError:
        return True


def _main(function: str, *arguments: str) -> None:
    try:
        print(json.dumps([globals()[function](*arguments), None]))
    except OSError as error:
        if error.errno is None:
            raise
        print(json.dumps([None, [error.errno, error.strerror, error.filename]]))
