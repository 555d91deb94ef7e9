"""Checks of local files that need no agent: checksums, database integrity, and comparison of two copies."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from spore import databases
from spore.connection import Location
from spore.errors import Refused
from spore.portable.sqlite_files import database_of
from spore.portable.walk import walk
from spore.values import Verdict


def checksum(path: Location, algorithm: str = "sha256") -> str:
    """Return a file's checksum in hexadecimal, as `sha256sum` prints it. `algorithm` is a `hashlib` name."""
    import hashlib

    known = sorted(name for name in hashlib.algorithms_guaranteed if not name.startswith("shake"))
    if algorithm not in known:
        raise Refused(f"unknown checksum algorithm {algorithm!r}; use one of {', '.join(known)}")
    return databases.call_safely(databases.digest, _file(path), algorithm)


def check_database(path: Location) -> Verdict:
    """Run SQLite's full integrity check on a copy of a database. The database may be in use."""
    from tempfile import TemporaryDirectory

    with TemporaryDirectory(prefix="spore-check-") as folder:
        return Verdict(tuple(databases.call_in_helper(databases.problems, _file(path), Path(folder, "copy"))))


def compare(source: Location, copy: Location) -> Verdict:
    """Check that two files or two directories have the same content, and that copied databases are not corrupt.

    SQLite databases are compared by their schema and committed rows, and may be in use. That needs space for both in
    `$TMPDIR`.
    """
    first, second = Path(source), Path(copy)
    first.stat()  # a missing source is an error, not a difference
    if not second.exists():
        return Verdict((f"{second} is missing",))
    if first.is_dir() != second.is_dir():
        return Verdict((f"only one of {first} and {second} is a directory",))
    if not first.is_dir():
        return Verdict(tuple(_differences(first, second)))
    ours, theirs = _types_below(first), _types_below(second)
    problems = [f"{second / path} is missing" for path in sorted(ours.keys() - theirs.keys())]
    problems += [f"{second / path} is not in {first}" for path in sorted(theirs.keys() - ours.keys())]
    for path in sorted(ours.keys() & theirs.keys()):
        if ours[path] != theirs[path]:
            problems.append(f"{second / path} is {theirs[path]}, not {ours[path]}")
        elif ours[path] == "a file":
            problems += _differences(first / path, second / path)
    return Verdict(tuple(problems))


def _differences(source: Path, copy: Path) -> list[str]:
    from tempfile import TemporaryDirectory

    if _is_database(source):
        with TemporaryDirectory(prefix="spore-check-") as folder:
            return databases.call_in_helper(databases.differences, source, copy, folder)
    size, copied = source.stat().st_size, copy.stat().st_size
    if size != copied:
        return [f"{copy} has {copied:,} bytes, not {size:,}"]
    return [] if checksum(source) == checksum(copy) else [f"{copy} differs from {source}"]


def _is_database(path: Path) -> bool:
    return path.is_file() and databases.call_safely(databases.is_database, path)


def _types_below(folder: Path) -> dict[str, str]:
    """Return the type of each path below a directory, as text for a message. A database includes its sidecar files."""
    found = {}
    for path, entry in walk(folder):
        if (database := database_of(path)) and _is_database(folder / database):
            continue
        if entry.is_symlink():
            found[path] = f"a link to {os.readlink(entry.path)}"
        elif entry.is_dir():
            found[path] = "a directory"
        else:
            found[path] = "a file" if entry.is_file() else "a special file"
    return found


def _file(path: Location) -> Path:
    file = Path(path).absolute()
    if not file.exists():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))
    if not file.is_file():
        raise Refused(f"{path} is not a regular file")
    return file
