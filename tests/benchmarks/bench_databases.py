"""The `database` part of `bench_peers`: replicates changes to a SQLite database over 200 Mbit/s."""

import shutil
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

from tests.benchmarks import peers
from tests.benchmarks.bench_peers import Table, agents, moved_in
from tests.benchmarks.peers import Link, run_checked, synced


def database(table: Table, base: Path, rounds: int, size: int) -> None:
    with Link("200mbit") as link:
        for number in range(rounds):
            for change in (_append, _update):
                folder = base / f"db{number}{change.__name__}"
                folder.mkdir()
                _rsync_database(table, folder, link, size, change, number)
                _our_database(table, folder, link, size, change, number)
                shutil.rmtree(folder)


def _rsync_database(
    table: Table, folder: Path, link: Link, size: int, change: Callable[[Path, int], None], seed: int
) -> None:
    source, target = folder / "rsync.db", folder / "rsync-copy.db"
    _made(source, size)
    shutil.copy(source, target)
    change(source, seed)
    synced(target)
    with peers.sshd(folder / "sshd", link) as daemon:
        wire, began = link.transferred_bytes(), time.perf_counter()
        ssh = peers.ssh_command(daemon)
        run_checked(
            [*link.near, "rsync", "-I", "--no-whole-file", "-e", ssh, str(source), f"{link.addresses[1]}:{target}"]
        )
        synced(target)
        seconds = time.perf_counter() - began
        table.add(
            f"database{change.__name__}: rsync over ssh",
            seconds=seconds,
            wire_mb=(link.transferred_bytes() - wire) / 1e6,
        )


def _our_database(
    table: Table, folder: Path, link: Link, size: int, change: Callable[[Path, int], None], seed: int
) -> None:
    with agents(folder / "agents", link) as fleet:
        copy = folder / "work.db"
        _made(copy, size)
        moved_in(fleet, shutil.copy(copy, folder / "saved"), "games.db")
        change(copy, seed)
        wire = link.transferred_bytes()
        figures = moved_in(fleet, shutil.copy(copy, folder / "saved"), "games.db")
        carried = (link.transferred_bytes() - wire) / 1e6
        received = fleet.nodes["b"].root / "checkpoints/games.db"
        with sqlite3.connect(received) as connection:
            assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        assert received.read_bytes() == copy.read_bytes()
        table.add(f"database{change.__name__}: spore agents", wire_mb=carried, **figures)


def _made(path: Path, size: int) -> None:
    """Create a database with 4 KiB pages and rows of 1,000 bytes."""
    chance = Random(1)
    with sqlite3.connect(path) as connection:
        connection.execute("PRAGMA journal_mode=off")
        connection.execute("PRAGMA synchronous=off")
        connection.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, moves BLOB)")
        rows = ((number, chance.randbytes(1_000)) for number in range(1, size // 1_030))
        connection.executemany("INSERT INTO games VALUES (?, ?)", rows)
    connection.close()
    synced(path)


def _append(path: Path, seed: int) -> None:
    """Append 1% more rows."""
    chance = Random(seed + 2)
    with sqlite3.connect(path) as connection:
        (count,) = connection.execute("SELECT max(id) FROM games").fetchone()
        rows = ((count + 1 + number, chance.randbytes(1_000)) for number in range(count // 100))
        connection.executemany("INSERT INTO games VALUES (?, ?)", rows)
    connection.close()


def _update(path: Path, seed: int) -> None:
    """Overwrite a random 0.5% of the rows with values of the same length."""
    chance = Random(seed + 3)
    with sqlite3.connect(path) as connection:
        (count,) = connection.execute("SELECT max(id) FROM games").fetchone()
        chosen = chance.sample(range(1, count + 1), count // 200)
        rows = ((chance.randbytes(1_000), number) for number in chosen)
        connection.executemany("UPDATE games SET moves = ? WHERE id = ?", rows)
    connection.close()
