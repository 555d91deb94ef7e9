"""A program that writes every form of data into its root and a watched directory, and never syncs.

    careless_writer.py FIRST ROUNDS [IDLE]   writes the rounds from FIRST, and keeps its files open for IDLE seconds
    careless_writer.py read DIRECTORY...     prints the intact data below these directories

Each round has a number, which every row, line and file of that round contains.
"""

import json
import os
import re
import sqlite3
import sys
import time
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path

ROUND_SECONDS = 0.2
FILE_ROUNDS = 5  # every fifth round also writes files
DIRECTORY_ROUNDS = 20  # rarer, because spore syncs a directory together with all other files of its disk
STREAM_BYTES = 9 << 20  # a log or a database of this size takes the code paths for large files
KINDS = {
    "game": {"paths": ["games/*.db"], "namespace": "node", "snapshot": "sqlite", "roles": ["training"]},
    "log": {"paths": ["logs/*.jsonl"], "namespace": "node", "roles": ["training"]},
    "model": {"paths": ["models/*.data"], "namespace": "node", "roles": ["training"]},
    "shard": {"paths": ["shards/**"], "folders": ["shards/*"], "namespace": "node", "roles": ["training"]},
}
DATABASES = {  # the journal mode and the value of `synchronous`
    "large": ("WAL", "NORMAL"),
    "unsynced": ("WAL", "OFF"),
    "reopened": ("WAL", "OFF"),
    "journaled": ("DELETE", "OFF"),
}


def content_of(number: int, repeats: int) -> bytes:
    return b"%09d\n" % number * repeats


def write_by_rename(path: Path, content: bytes) -> None:
    temporary = path.with_name(f".{path.name}.tmp")
    temporary.write_bytes(content)
    temporary.rename(path)


def write_directory(path: Path, number: int) -> None:
    temporary = Path.home() / f"unfinished-{number}"
    temporary.mkdir()
    (temporary / "small.data").write_bytes(content_of(number, 10))
    (temporary / "large.data").write_bytes(content_of(number, 10_000))
    temporary.rename(path)


def connect(path: Path, journal_mode: str, synchronous: str) -> sqlite3.Connection:
    database = sqlite3.connect(path, isolation_level=None, timeout=60)
    database.execute(f"PRAGMA synchronous={synchronous}")
    database.execute(f"PRAGMA journal_mode={journal_mode}")
    database.execute("CREATE TABLE IF NOT EXISTS games(number, moves)")
    return database


def delete_if_damaged(path: Path) -> None:
    """SQLite does not protect a database with `synchronous=OFF` from a power cut, so its program starts a new one."""
    with suppress(sqlite3.DatabaseError), closing(sqlite3.connect(path)) as database:
        if database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]:
            return
    print(f"{path} is damaged")
    for file in path.parent.glob(f"{path.name}*"):
        file.unlink()


def write(first: int, rounds: int, idle_seconds: int = 0) -> None:
    outputs = Path.home() / "outputs"
    for folder in ("games", "logs", "models", "shards", outputs):
        os.makedirs(folder, exist_ok=True)
    settings = {Path(f"games/{name}.db"): modes for name, modes in DATABASES.items()}
    settings[outputs / "watched.db"] = ("WAL", "NORMAL")
    for path in filter(Path.exists, settings):
        delete_if_damaged(path)
    databases = {path.stem: connect(path, *modes) for path, modes in settings.items()}
    databases.pop("reopened").close()
    logs = [path.open("a", buffering=1) for path in (Path("logs/small.jsonl"), Path("logs/large.jsonl"))]
    logs.append((outputs / "watched.jsonl").open("a", buffering=1))
    if first == 0:
        databases["large"].execute("INSERT INTO games VALUES (-1, zeroblob(?))", (STREAM_BYTES,))
        logs[1].write(f"{' ' * 1023}\n" * (STREAM_BYTES // 1024))
    for log in logs:
        log.write("\n")  # ends a line that a power cut has torn

    print("ready")
    for number in range(first, first + rounds):
        with closing(connect(Path("games/reopened.db"), *DATABASES["reopened"])) as reopened:
            for database in (*databases.values(), reopened):
                database.execute("INSERT INTO games VALUES (?, ?)", (number, os.urandom(1500)))
        for log in logs:
            log.write(f"[{number}]\n")
        if number % FILE_ROUNDS == 0:
            Path(f"logs/closed-{number}.jsonl").write_text(f"[{number}]\n")
            write_by_rename(Path(f"models/small-{number}.data"), content_of(number, 10))
            write_by_rename(Path(f"models/large-{number}.data"), content_of(number, 10_000))
            write_by_rename(Path("models/latest.data"), content_of(number, 10))
        if number % DIRECTORY_ROUNDS == 0:
            write_directory(Path(f"shards/shard-{number}"), number)
            write_directory(outputs / f"part-{number}", number)
        time.sleep(ROUND_SECONDS)
    print("done")
    time.sleep(idle_seconds)


def numbers_in(path: Path) -> list[int]:
    """Return the numbers of the rounds that a file has intact."""
    if path.suffix == ".db":
        with closing(sqlite3.connect(path, timeout=60)) as database:
            return [number for (number,) in database.execute("SELECT number FROM games")]
    content = path.read_bytes()
    if path.suffix == ".jsonl":
        return [int(number) for number in re.findall(rb"\[(\d+)\]\n", content)]
    is_whole = content and content in (content[:10] * 10, content[:10] * 10_000)
    return [int(content[:10])] if is_whole else []


def read(tops: list[str]) -> None:
    """Print the numbers by file name. The copy `NAME~label` of a database counts for its original."""
    found: dict[str, list[int]] = {}
    for folder, subfolders, names in chain.from_iterable(map(os.walk, tops)):
        subfolders[:] = [name for name in subfolders if not name.startswith(".")]
        for path in (Path(folder, name) for name in names if name.endswith((".db", ".jsonl", ".data"))):
            name = path.stem.partition("~")[0] + path.suffix if path.suffix == ".db" else path.name
            with suppress(OSError, sqlite3.Error):
                found.setdefault(name, []).extend(numbers_in(path))
    print(json.dumps(found))


if __name__ == "__main__":
    if sys.argv[1] == "read":
        read(sys.argv[2:])
    else:
        write(*map(int, sys.argv[1:]))
