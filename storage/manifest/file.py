"""Creates, migrates, checks and rebuilds the manifest file.

These functions block, and run before the agent serves requests or while it is stopped. A corrupt manifest is renamed,
never deleted. Its replacement lacks the `scanned` flag, which makes the agent fill it again.
"""

import os
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path

from protocol.errors import Code, SporeError
from storage import presence
from storage.files import FileLayer
from storage.manifest.lookups import BUSY_SECONDS, connect_reader
from storage.manifest.migrations import SchemaTooNewError, migrate, steps_taken
from storage.manifest.queries import PARTIAL_INDEXES
from storage.mounts import network_file_system

MODE = 0o600
PAGE_BYTES = 2048  # of a new file; a commit of a few rows writes one page of each table and index
SIDECARS = ("-shm", "-wal")  # moved in this order, before the database: a new file must never find an old log
REBUILD = "stop the agent and run `spore verify --rebuild`"
REBUILT = "rebuilt"  # a fact: the manifest may lack records, so unexplained listings and markers stay
SALVAGE = "salvage"  # a fact: the names of the files that `rebuild` has set aside since the last start
CATALOG = "catalog"  # a fact: the names of the root's journals that have nothing which this manifest lacks
CRASH_NOTICED = "crash_noticed_ns"  # a fact: when an agent last found that the one before had not closed the file
STAMP_MAX = (1 << 63) - 1  # SQLite's largest integer; a larger salvaged value is corrupt
SALVAGED_FACTS = ("boot", "last_hlc")  # peers remember these values, so a rebuild should not lower them

SET_FACT = "INSERT INTO facts (key, value) VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value"


class ManifestRejectedError(SporeError):
    """The file cannot be used as this node's manifest."""

    code = Code.MANIFEST_ERROR


class ManifestDamagedError(ManifestRejectedError):
    """SQLite reports that the file is corrupt."""


def prepare(path: Path, cluster: str, node: str) -> int:
    """Create or migrate the manifest, and return the incremented boot number (1 for a new file).

    Raises `ManifestDamagedError`, or `ManifestRejectedError` for a network file system, a newer schema, another node's
    file or an unwritable path.
    """
    kind = network_file_system(path.parent)
    if kind is not None:
        raise ManifestRejectedError(
            f"the manifest {path} would be on a network file system ({kind}), where SQLite loses data: "
            "put the agent's data directory on a local disk"
        )
    try:
        _keep_private(path)
        with closing(sqlite3.connect(path, isolation_level=None, timeout=BUSY_SECONDS)) as connection:
            return _prepare(connection, path, cluster, node)
    except SchemaTooNewError as error:
        rejection = ManifestRejectedError(str(error))
        rejection.code = error.code
        raise rejection from error
    except sqlite3.OperationalError as error:
        raise ManifestRejectedError(
            f"the manifest {path} cannot be opened ({error}): check the free disk space and the directory's permissions"
        ) from error
    except sqlite3.DatabaseError as error:
        raise ManifestDamagedError(f"the manifest {path} is damaged ({error}): {REBUILD}") from error


def _keep_private(path: Path) -> None:
    """Restrict the files to the agent's user, regardless of the umask and of the release that created them.

    The manifest lists all artifact names, and any reader can lock it. SQLite gives new sidecars the database's mode.
    """
    with suppress(OSError):  # it exists, or SQLite will report the problem
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, MODE))
    for each in _with_sidecars(path):
        with suppress(OSError):  # missing, or owned by another user
            each.chmod(MODE)


def _with_sidecars(path: Path | str) -> list[Path]:
    """Return the files of a database, with the database itself last."""
    return [Path(f"{path}{end}") for end in (*SIDECARS, "")]


def _prepare(connection: sqlite3.Connection, path: Path, cluster: str, node: str) -> int:
    known = steps_taken(connection) > 0  # first, so that a newer release's file is not modified
    connection.execute(f"PRAGMA page_size={PAGE_BYTES}")  # an existing file keeps its own
    if connection.execute("PRAGMA journal_mode=WAL").fetchone()[0] != "wal":
        raise ManifestRejectedError(f"the manifest {path} cannot use a write-ahead log: give the agent a local disk")
    connection.execute("PRAGMA synchronous=FULL")
    if known and _fact(connection, "clean") != "1":
        _check(connection, path)
    migrate(connection)
    for statement in PARTIAL_INDEXES:
        connection.execute(statement)
    _claim(connection, path, cluster, node)
    FileLayer().fsync_dir(path.parent)
    return _count_boot(connection)


def _check(connection: sqlite3.Connection, path: Path) -> None:
    """Check every page. This takes seconds for a large file, so it runs only after an unclean shutdown."""
    (finding,) = connection.execute("PRAGMA quick_check(1)").fetchone()
    if finding != "ok":
        raise ManifestDamagedError(f"the manifest {path} is damaged ({' '.join(finding.split())}): {REBUILD}")


def _claim(connection: sqlite3.Connection, path: Path, cluster: str, node: str) -> None:
    """Bind the file to one cluster and node, because its fingerprints and sequence numbers depend on them."""
    for key, ours in (("cluster", cluster), ("node", node)):
        theirs = _fact(connection, key)
        if theirs is None:
            connection.execute(SET_FACT, (key, ours))
        elif theirs != ours:
            raise ManifestRejectedError(
                f"the manifest {path} belongs to {key} {theirs!r}, not {ours!r}: use that name or another --dir"
            )


def _count_boot(connection: sqlite3.Connection) -> int:
    """Increment the count of starts and clear the clean-shutdown flag, in one transaction."""
    boot = int(_fact(connection, "boot") or 0) + 1
    facts = [("boot", str(boot)), ("clean", "0")]
    if _fact(connection, "clean") == "0":
        facts.append((CRASH_NOTICED, str(time.time_ns())))
    connection.execute("BEGIN IMMEDIATE")
    connection.executemany(SET_FACT, facts)
    connection.execute("COMMIT")
    return boot


def _fact(connection: sqlite3.Connection, key: str) -> str | None:
    row = connection.execute("SELECT value FROM facts WHERE key = ?", (key,)).fetchone()
    return None if row is None else str(row[0])


def rebuild(path: Path) -> Path | None:
    """Rename the manifest and create an empty one, which the next start fills from the WAL, the root and peers.

    The agent must be stopped. Return the old file's new path, or None if there was no file. Raises `OSError`.
    """
    files = FileLayer()
    salvaged = _salvage(path) if presence.exists(path) else {}
    aside = _move_aside(path, files)
    if aside is not None:
        salvaged[SALVAGE] = f"{salvaged.get(SALVAGE, '')} {aside.name}"
    _keep_private(path)
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(f"PRAGMA page_size={PAGE_BYTES}")
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")
        migrate(connection)
        connection.executemany(SET_FACT, sorted({**salvaged, REBUILT: "1"}.items()))
    files.fsync_dir(path.parent)
    return aside


def _salvage(path: Path) -> dict[str, str]:
    """Read the count of starts and the last timestamp from a corrupt manifest, as far as possible."""
    try:
        # Read-only: a writing connection would checkpoint the log into the corrupt file when it closes.
        with closing(connect_reader(path)) as connection:
            facts = {key: _fact(connection, key) for key in SALVAGED_FACTS}
            unread = {SALVAGE: _fact(connection, SALVAGE) or ""}
    except sqlite3.Error, UnicodeDecodeError:
        return {}
    return unread | {key: text for key, text in facts.items() if text and text.isascii() and _plausible(text)}


def _plausible(text: str) -> bool:
    return text.isdigit() and len(text) <= 19 and int(text) <= STAMP_MAX


def _move_aside(path: Path, files: FileLayer) -> Path | None:
    """Rename the files, the log first, so that a crash never leaves an old log beside a new database."""
    number = 1
    while any(presence.exists(part) for part in _with_sidecars(f"{path}.damaged-{number}")):
        number += 1
    aside = Path(f"{path}.damaged-{number}")
    for part, target in zip(_with_sidecars(path), _with_sidecars(aside), strict=True):
        if presence.exists(part):
            files.rename(part, target)
            files.fsync_dir(path.parent)
    return aside if presence.exists(aside) else None
