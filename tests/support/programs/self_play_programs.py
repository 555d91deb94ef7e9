"""The programs of a self-play fleet. They know nothing about spore, and only find and open files.

This script needs only the standard library of Python 3.9, so it can be copied to any host:

    python3 self_play_programs.py PROGRAM PATH [ARGUMENT ...]

`PROGRAMS` lists the programs. `PATH` is a database or the project's root, and the result is printed as JSON.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import random
import select
import sqlite3
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

GAMES = "data/games/selfplay.db"
MERGED = "data/games/canonical.db"
SYNCED = "data/games/synced"
TRAINING = "data/training"
MODEL = "models/canonical.pth"
BEST = "models/best.pth"  # each node's own symlink
DATABASE_GLOBS = (GAMES, MERGED, f"{SYNCED}/**/*.db")
SIDECARS = ("-wal", "-shm", "-journal")
MIGRATIONS = (
    "CREATE TABLE games(game_id TEXT PRIMARY KEY, moves BLOB)",
    "ALTER TABLE games ADD COLUMN quality REAL",
)
OLD_SCHEMA = 1
NEW_SCHEMA = len(MIGRATIONS)
GAME_BYTES = 20_000
BUSY_SECONDS = 30
INSERT = "INSERT OR IGNORE INTO games(game_id, moves) VALUES (?, ?)"


# --- games ---


@contextmanager
def connect(path: Path, schema: int = NEW_SCHEMA) -> Iterator[sqlite3.Connection]:
    """Open a database for one operation. Readers also switch it to WAL mode, and migrate an older schema."""
    with closing(sqlite3.connect(path, timeout=BUSY_SECONDS)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        if _schema_of(database) < schema:
            database.execute("BEGIN IMMEDIATE")
            for statement in MIGRATIONS[_schema_of(database) : schema]:
                database.execute(statement)
            database.execute(f"PRAGMA user_version={schema}")
            database.commit()
        with database:
            yield database


def _schema_of(database: sqlite3.Connection) -> int:
    return int(database.execute("PRAGMA user_version").fetchone()[0])


def store(path: Path, count: int, schema: int = NEW_SCHEMA, game_bytes: int = GAME_BYTES) -> list[str]:
    """Commit random games, and return their ids."""
    path.parent.mkdir(parents=True, exist_ok=True)
    games = [os.urandom(16).hex() for _ in range(count)]
    with connect(path, schema) as database:
        database.executemany(INSERT, ((game, os.urandom(game_bytes)) for game in games))
    return games


def play(path: Path, pause_seconds: float) -> None:
    """Print each game's id and the monotonic time of its commit, until standard input is closed. Migrates nothing."""
    while not select.select([0], [], [], random.uniform(0, 2) * pause_seconds)[0]:
        (game,) = store(path, 1, OLD_SCHEMA)
        os.write(1, f"{game} {time.monotonic()}\n".encode())


def crash(path: Path) -> None:
    """Commit and print one game, then exit in a transaction that has already written pages."""
    with connect(path, OLD_SCHEMA) as database:
        game = os.urandom(16).hex()
        database.execute(INSERT, (game, os.urandom(GAME_BYTES)))
        database.commit()
        print(json.dumps([game]), flush=True)
        database.execute("PRAGMA cache_size=1")
        database.execute(INSERT, ("uncommitted", os.urandom(10 * GAME_BYTES)))
        os._exit(1)


def read(path: Path) -> list[str]:
    """Return the ids of a database's games."""
    with connect(path) as database:
        return [game for (game,) in database.execute("SELECT game_id FROM games")]


def hold(path: Path, mode: str, activity: str) -> None:
    """Keep a connection open until standard input is closed, and check what it reads then.

    `mode` is `wal`, `rw` or `ro`. `activity` is `idle`, or `scan` for one long read transaction.
    """
    uri = f"{path.as_uri()}?mode={'ro' if mode == 'ro' else 'rw'}"
    query = "SELECT game_id, length(hex(moves)) FROM games"
    with closing(sqlite3.connect(uri, uri=True, timeout=BUSY_SECONDS)) as database:
        if mode == "wal":
            database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA cache_size=1")  # so that the second query reads the file again
        if activity == "scan":
            database.execute("BEGIN")
        before = set(database.execute(query))
        print("open", flush=True)
        sys.stdin.read()
        after = set(database.execute(query))
        assert activity != "scan" or after == before, "the rows changed during a transaction"
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def discover(root: Path) -> list[Path]:
    """Find the databases. Other trainers' merged databases are skipped, because they would hide a missing replica."""
    found = sorted(path for pattern in DATABASE_GLOBS for path in root.glob(pattern))
    return [path for path in found if path == root / MERGED or path.name != Path(MERGED).name]


def games(root: Path) -> list[str]:
    """Return the id of every game that can be found, once."""
    return sorted({game for path in discover(root) for game in read(path)})


def delete(path: Path) -> None:
    """Delete a file with its SQLite sidecars."""
    for suffix in ("", *SIDECARS):
        Path(f"{path}{suffix}").unlink(missing_ok=True)


def merge_and_clean_up(root: Path) -> list[Path]:
    """Copy the games of the synced databases into this trainer's own, then delete and return those databases."""
    sources = [path for path in discover(root) if root / SYNCED in path.parents]
    for path in sources:
        with connect(path) as source, connect(root / MERGED) as merged:
            merged.executemany(INSERT, source.execute("SELECT game_id, substr(moves, 1, 100) FROM games"))
        delete(path)
    return sources


# --- training sets ---


def export(root: Path, name: str, check_seconds: float) -> list[str]:
    """Write all games to `tmpXXXX.npz`, take some time to check that file, and rename it. Return the games."""
    exported = games(root)
    folder = root / TRAINING
    folder.mkdir(parents=True, exist_ok=True)
    fd, temp_file = tempfile.mkstemp(suffix=".npz", dir=folder)
    os.close(fd)
    with zipfile.ZipFile(temp_file, "w") as archive:
        archive.writestr("games.npy", json.dumps(exported))
    time.sleep(check_seconds)
    os.replace(temp_file, folder / f"{name}.npz")
    return exported


def training_sets(root: Path) -> dict[str, list[str]]:
    """Return the games in each training set that a recursive glob finds."""
    found = {}
    for path in (root / TRAINING).glob("**/*.npz"):
        try:
            with zipfile.ZipFile(path) as archive:
                found[str(path.relative_to(root / TRAINING))] = json.loads(archive.read("games.npy"))
        except FileNotFoundError:
            continue
    return found


# --- models ---


def train(label: str, size_bytes: int) -> bytes:
    """Return an incompressible model in the container format of `torch.save`."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr("archive/label", label)
        archive.writestr("archive/data/0", os.urandom(size_bytes))
    return content.getvalue()


def promote(root: Path, label: str, size_bytes: int = 300_000, name: str = MODEL) -> float:
    """Replace a model, then its checksum file. Return the monotonic time at which the model got its name."""
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    content = train(label, size_bytes)
    checksum = hashlib.sha256(content).hexdigest()
    temp_file = Path(f"{path}.tmp")
    temp_file.write_bytes(content)
    promoted_at = time.monotonic()
    temp_file.replace(path)
    Path(f"{path}.sha256").write_text(f"{checksum}  {path.name}\n")
    return promoted_at


def link_best(root: Path, name: str = MODEL) -> None:
    """Recreate this node's link to the best model."""
    link = root / BEST
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(Path(name).name)


def copy_cut_off(root: Path) -> None:
    """Copy half of a model onto the best model's path, as an interrupted set-up script does."""
    content = train("cut off", 300_000)
    (root / BEST).write_bytes(content[: len(content) // 2])


def load(root: Path, name: str = BEST) -> str | None:
    """Return a model's label, or None if the model is missing or does not match its checksum file."""
    path = (root / name).resolve()
    try:
        checksum = Path(f"{path}.sha256").read_text().partition(" ")[0]
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    if hashlib.sha256(content).hexdigest() != checksum:
        return None
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        return archive.read("archive/label").decode()


PROGRAMS = {
    program.__name__: program
    for program in (
        *(store, play, crash, read, hold, discover, games, merge_and_clean_up),
        *(export, training_sets, promote, link_best, copy_cut_off, load),
    )
}


def main(program: str, path: str, *words: str) -> None:
    """Run a program. Arguments that begin with a digit are numbers."""
    arguments = [json.loads(word) if word[0].isdigit() else word for word in words]
    result = PROGRAMS[program](Path(path).absolute(), *arguments)
    if result is not None:
        print(json.dumps(result, default=str))


if __name__ == "__main__":
    main(*sys.argv[1:])
