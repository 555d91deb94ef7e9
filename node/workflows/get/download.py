"""What `spore get` brings: a file, a folder, or all that lies below a name, under its name once it is verified."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from node.host.atomic_files import fsync_folder
from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.render.text import plain
from node.workflows.get.folders import beside, get_folder, unpack
from node.workflows.get.stream import Incoming
from node.workflows.get.untar import mode_of

MISSED_SECONDS = 60.0  # the fleet agrees that a machine is dead within a part of this
AGAIN_SECONDS = 1.0
SQLITE_HEADER = b"SQLite format 3\0"


def fetch(asked: dict[str, Any], output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    with Client(directory) as client:
        incoming = Incoming(client, asked)
        target = Path(output or incoming.facts["name"].rpartition("/")[2])
        facts = {key: incoming.facts[key] for key in ("name", "digest", "size", "blake3")}
        if output == "-":
            for block in incoming.blocks():
                _write(sys.stdout.buffer, block)
            sys.stdout.buffer.flush()
        elif incoming.facts.get("folder"):
            facts["files"] = unpack(incoming, target)
        else:
            with _beside(target) as file:
                receive(incoming, file, target)
    return facts, target


def fetch_newest(asked: dict[str, Any], output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    """A machine that died just now counts as a holder for some seconds more, and what it took along as the newest."""
    until, told = time.monotonic() + MISSED_SECONDS, False
    while True:
        try:
            return fetch(asked, output, directory)
        except AgentResponseError as refused:  # this one comes before the first byte
            if " could not be fetched: " not in refused.message or time.monotonic() > until:
                raise
            if not told:
                said = f"waiting until its holder is back, or known to be down: {plain(refused.message)}"
                print(f"spore: {said}", file=sys.stderr)
        told = True
        time.sleep(AGAIN_SECONDS)


def fetch_below(name: str, output: str | None, directory: Path) -> tuple[dict[str, Any], Path]:
    if output == "-":
        raise CommandError(f"{name} is many files: -o names a new folder for them", EXIT_USAGE)
    target = Path(output or name.rstrip("/").rpartition("/")[2])
    with Client(directory) as client:
        return {"name": name, **get_folder(client, name, target, receive)}, target


def receive(incoming: Incoming, file: BinaryIO, target: Path | None = None) -> None:
    """Write the bytes as they come. Raises CommandError; the file is then worth nothing.

    `target` is the path that the file will get, if that is in an existing directory.
    """
    database = None
    for number, block in enumerate(incoming.blocks()):
        if number == 0 and block.startswith(SQLITE_HEADER):
            database = target
            _refuse_leftover_log(database)
        _write(file, block, hole=block == bytes(len(block)))
    _refuse_leftover_log(database)  # a program may have opened the old database during the download
    os.fchmod(file.fileno(), mode_of(incoming.facts["mode"]))


def _refuse_leftover_log(database: Path | None) -> None:
    """Raise CommandError if SQLite would apply another database's log or journal to a new file at this path."""
    if database is None:
        return
    wal, journal = f"{database}-wal", f"{database}-journal"
    leftover = wal if os.path.lexists(wal) else ""  # even an empty one may belong to a running program
    with suppress(OSError):
        leftover = leftover or (journal if os.path.getsize(journal) else "")
    if leftover:
        raise CommandError(
            f"{database} was not written: SQLite would apply {leftover} to it, which belongs to another database; "
            f"name a new file with -o, or stop its program and move {database.name} and {database.name}-* away",
            EXIT_USAGE,
        )


def _write(file: BinaryIO, block: bytes, *, hole: bool = False) -> None:
    try:
        if hole:
            file.truncate(file.seek(len(block), os.SEEK_CUR))
        else:
            file.write(block)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise CommandError(f"the bytes cannot be written ({error.strerror}); make room, or use -o") from error


@contextmanager
def _beside(target: Path) -> Iterator[BinaryIO]:
    """A temporary file beside the target that takes its place, durably, if the body ends well."""
    if target.is_dir():
        raise CommandError(f"{target} is a folder; name the file to write with -o", EXIT_USAGE)
    if target.exists() and not target.is_file():  # root could rename over /dev/null
        raise CommandError(f"{target} is no regular file and is not replaced; use -o - and redirect that", EXIT_USAGE)
    temporary = beside(target)
    try:
        with _created(temporary, target) as file:
            yield file
            _finish(file, temporary, target)
    finally:
        with suppress(FileNotFoundError, NotADirectoryError):
            temporary.unlink()


def _created(temporary: Path, target: Path) -> BinaryIO:
    try:
        descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise CommandError(
            f"{target} cannot be written ({error.strerror}); name another place with -o", EXIT_USAGE
        ) from error
    return open(descriptor, "wb")


def _finish(file: BinaryIO, temporary: Path, target: Path) -> None:
    try:
        file.flush()
        os.fsync(file.fileno())
        temporary.rename(target)
        fsync_folder(target.parent)
    except OSError as error:
        raise CommandError(f"{target} cannot be written ({error.strerror}); make room, or use -o") from error
