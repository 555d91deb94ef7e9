"""Runs mixed writes on a machine, asks `spore safe`, and then kills the machine and deletes its disk.

If the answer was yes, other nodes must have everything that was written before the request.
"""

import os
import shutil
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from random import Random

from blake3 import blake3

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from storage.portable.framing import request_line
from tests.support.clusters.final_flushes import held_by
from tests.support.clusters.vanishing import newcomer

DATABASE = "games/live.db"


@dataclass(slots=True)
class Written:
    """The data written on one machine: content hashes and committed games."""

    contents: list[str] = field(default_factory=list)
    games: int = 0


def ended(fleet: LocalFleet, name: str, random: Random, seconds: float) -> tuple[bool, list[str]]:
    """Run and destroy one machine. Return whether it was reported safe, and the data that was lost nevertheless."""
    newcomer(fleet, name)
    written, stop = Written(), threading.Event()
    users = [threading.Thread(target=_until, args=(stop, use, fleet, name, written)) for use in (_play, _save, _put)]
    for user in users:
        user.start()
    time.sleep(random.uniform(0.2, seconds))
    before = Written(list(written.contents), written.games)
    safe = fleet.spore(name, "safe", "--deadline", "30", check=False).returncode == 0
    fleet.kill(name)
    stop.set()
    for user in users:
        user.join()
    node = fleet.nodes.pop(name)
    shutil.rmtree(node.folder)
    return safe, _missing(fleet, name, before) if safe else []


def _missing(fleet: LocalFleet, name: str, before: Written) -> list[str]:
    held = set().union(*(held_by(fleet, other) for other in fleet.nodes if fleet.nodes[other].running))
    copies = [node.root / f"peers/{name}" / DATABASE for node in fleet.nodes.values()]
    games = max((_games(str(copy)) for copy in copies if copy.exists()), default=0)
    lost = [content for content in before.contents if content not in held]
    return lost + [f"{before.games - games} of {before.games} games"] * (games < before.games)


def _games(path: str) -> int:
    with closing(sqlite3.connect(f"file:{path}?mode=ro&immutable=1", uri=True)) as database, suppress(sqlite3.Error):
        return int(database.execute("SELECT count(*) FROM games").fetchone()[0])
    return 0  # the first snapshot was taken before the first game


def _until(
    stop: threading.Event,
    use: Callable[[LocalFleet, str, Written, int], None],
    fleet: LocalFleet,
    name: str,
    made: Written,
) -> None:
    number = 0
    with suppress(CommandError, OSError, sqlite3.Error):  # the machine was destroyed
        while not stop.is_set():
            use(fleet, name, made, number)
            number += 1
            time.sleep(0.05)


def _play(fleet: LocalFleet, name: str, made: Written, _number: int) -> None:
    path = fleet.nodes[name].root / DATABASE
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("CREATE TABLE IF NOT EXISTS games (moves BLOB)")
        for _ in range(20):
            database.execute("INSERT INTO games VALUES (randomblob(300))")
            made.games += 1


def _save(fleet: LocalFleet, name: str, made: Written, number: int) -> None:
    content = os.urandom(100_000)
    target = fleet.nodes[name].root / f"checkpoints/{name}-{number}"
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(content)
    made.contents.append(blake3(content).hexdigest())


def _put(fleet: LocalFleet, name: str, made: Written, number: int) -> None:
    content = os.urandom(20_000)
    with Client(fleet.nodes[name].folder) as client:
        ask = {"kind": "npz", "name": f"{name}/{number}", "size": len(content)}
        client.sock.sendall(request_line(0, "put", ask) + content)
        client.receive()
    made.contents.append(blake3(content).hexdigest())
