"""What is done with a file that may be an SQLite database, in a process of its own: this file is its program.

A process loses all its locks on a file when it closes any descriptor of it ("How To Corrupt An SQLite Database File",
2.2). So the program that writes games must never open their database as a file, not even to read a byte.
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

ENDINGS = (".db", ".db3", ".sqlite", ".sqlite3")  # another thread may open one of these at any moment
BUSY_SECONDS = 30.0  # for a writer's transaction
COPIES_MAX = 3  # of a database that changes meanwhile
PROBLEMS_MAX = 100  # that a check names
# With -I -S, Python finds this package only through the path in the first argument.
_HELPER = "import sys; sys.path.append(sys.argv[1]); from spore.databases import _main; _main(*sys.argv[2:])"

Result = TypeVar("Result")


def may_be_open(path: Path) -> bool:
    """Whether this process may hold locks on a file. It is not opened for that."""
    if path.suffix.lower() in ENDINGS:
        return True
    status = path.stat()
    for number in os.listdir("/proc/self/fd" if os.path.isdir("/proc/self/fd") else "/dev/fd"):
        with suppress(OSError):
            if os.path.samestat(os.fstat(int(number)), status):
                return True
    return False


def gently(function: Callable[..., Result], path: Path, *arguments: str) -> Result:
    """What a function of this file says of a path: in another process only where that is needed."""
    return apart(function, path, *arguments) if may_be_open(path) else function(str(path), *arguments)


def apart(function: Callable[..., Result], *arguments: object) -> Result:
    """What a function of this file returns in another process. Raises OSError, and SporeError."""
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
    """Copy all that was committed, as of one moment. Returns how: `plain`, the very bytes, or `snapshot`."""
    source = Path(path).resolve()
    for _ in range(COPIES_MAX):
        if how := _copied(source, Path(copy)):
            return how
    raise TimeoutError("it is written all the time by a program that is not on this host; put it where that runs")


def problems(path: str, copy: str) -> list[str]:
    """What `PRAGMA integrity_check` finds in a copy: the database itself gets no lock for so long, and no sidecar."""
    import sqlite3

    from spore.sqlite_checks import findings

    if not is_database(path):
        return ["it is no SQLite database"]
    try:
        snapshot(path, copy)
        with closing(_connect(Path(copy), "rw")) as database:
            return findings(database, "integrity_check", PROBLEMS_MAX)
    except sqlite3.DatabaseError as error:
        if isinstance(error, sqlite3.OperationalError):  # locked, or no room: that says nothing of the database
            raise
        return [str(error)]


def _copied(source: Path, copy: Path) -> str:
    """Nothing where it changed meanwhile."""
    import shutil

    from spore.sqlite_checks import execute

    remove_database(copy)
    with source.open("rb") as file:
        logged = file.read(20)[18:19] == b"\2"  # the write version, in the header of the file format
    files = DatabaseFiles(str(source))
    before = files.stat()
    if not logged:
        with closing(_connect(source, "ro")) as reader:
            reader.execute("BEGIN")
            execute(reader, "SELECT 1 FROM sqlite_master LIMIT 1").fetchall()  # takes the lock that keeps writers out
            shutil.copyfile(source, copy)
        return "plain"
    if "-wal" in before and _is_locked_here(source):
        with closing(_connect(source, "ro")) as reader, closing(_connect(copy, "rwc")) as writer:
            reader.backup(writer)
    else:  # at rest, left by a crash, or in use on another host: SQLite is not to open it here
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
    """Whoever uses a write-ahead log holds a lock all the time; see proc_locks(5). Without that list, we trust."""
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
