"""A self-play fleet on shipped intervals, whose players store games at a steady rate for all trainers."""

import os
import sqlite3
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet, free_ports
from tests.support.clusters.agents import GENEROUS_SECONDS, started
from tests.support.clusters.example_fleet import without_metadata_service
from tests.support.clusters.released import keep_released
from tests.support.programs.self_play import SCHEMA

GAME_BYTES = 20_000
PROVIDERS = 5
GAMES = "games"  # the directory below a player's root
DATABASE = "play.db"
KIND = {"namespace": "node", "strategy": "broadcast", "roles": ["training"]}


@dataclass(frozen=True, slots=True)
class Shape:
    players: tuple[str, ...]
    trainers: tuple[str, ...]
    others: tuple[str, ...]  # they store nothing
    game_seconds: float  # between two games of one player

    @classmethod
    def of(cls, hosts: int, players: int, trainers: int, game_seconds: float) -> Shape:
        counts = {"player": players, "trainer": trainers, "other": hosts - players - trainers}
        if min(*counts.values(), game_seconds) <= 0:
            raise ValueError("a fleet needs a player, a trainer, another host and a positive time per game")
        names = [tuple(f"{role}{number}" for number in range(count)) for role, count in counts.items()]
        return cls(*names, game_seconds)

    @property
    def hosts(self) -> tuple[str, ...]:
        return self.others + self.trainers + self.players

    def __str__(self) -> str:
        roles = f"{len(self.players)} players, {len(self.trainers)} trainers"
        return f"{len(self.hosts)} hosts, {roles}, {len(self.players) / self.game_seconds:g} games a second"


class DatabasePlayer:
    """Stores games in a database in WAL mode, which stays open and begins with `mib` of games."""

    def __init__(self, folder: Path, mib: float) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._games = 0
        self._database = sqlite3.connect(folder / DATABASE, isolation_level=None)
        self._database.executescript(f"PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; BEGIN; {SCHEMA}")
        for _ in range(int(mib * 2**20 / GAME_BYTES)):
            self.play()
        self._database.execute("COMMIT")
        self._database.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def play(self) -> None:
        self._database.execute("INSERT INTO games(moves) VALUES (randomblob(?))", (GAME_BYTES,))
        self._games += 1

    def is_complete(self, copy: Path) -> bool:
        return _first_value(copy, "SELECT max(id) FROM games") == self._games

    def is_readable(self, copy: Path) -> bool:
        return _first_value(copy, "PRAGMA quick_check") == "ok"

    def close(self) -> None:
        self._database.close()


class FilePlayer:
    """Stores each game in a file of its own, which it writes under a hidden name and renames."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._games = 0

    def play(self) -> None:
        temp_file = self._folder / ".new"
        temp_file.write_bytes(os.urandom(GAME_BYTES))
        temp_file.rename(self._folder / f"{self._games:08}.game")
        self._games += 1

    def is_complete(self, copy: Path) -> bool:
        return len(list(copy.glob("*.game"))) == self._games

    def is_readable(self, copy: Path) -> bool:
        return all(len(path.read_bytes()) == GAME_BYTES for path in copy.glob("*.game"))

    def close(self) -> None:
        pass


Player = DatabasePlayer | FilePlayer


def _first_value(folder: Path, query: str) -> object:
    """Query the database in a directory. Returns None if SQLite cannot read it."""
    try:
        with closing(sqlite3.connect(f"{(folder / DATABASE).as_uri()}?mode=ro", uri=True, timeout=30)) as database:
            return database.execute(query).fetchone()[0]
    except sqlite3.Error:
        return None


def play(players: Sequence[Player], game_seconds: float, seconds: float) -> int:
    """Let the players take evenly spaced turns, and return the number of games as soon as the last is stored."""
    began = time.monotonic()
    games = round(seconds / game_seconds * len(players))
    for number in range(1, games + 1):
        time.sleep(max(0, began + seconds * number / games - time.monotonic()))
        players[number % len(players)].play()
    return games


@contextmanager
def busy_fleet(shape: Shape, release: Path | None = None, *, loose: bool = False) -> Iterator[LocalFleet]:
    """Run the agents of this checkout, or of an unpacked release. With `loose`, they watch one file per game."""
    hosts = {}
    for role, names in (("coordinator", shape.others), ("training", shape.trainers), ("selfplay", shape.players)):
        for number, name in enumerate(names):
            hosts[name] = {"role": role, "provider": f"p{number % PROVIDERS}", "metrics_port": free_ports(1)[0]}
    kinds = {"loose": {**KIND, "paths": [f"{GAMES}/*.game"]}} if loose else {"game": KIND}
    routing = {"exclude_from_sync": shape.others}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spore-busy-")))
        fleet = stack.enter_context(LocalFleet(folder, hosts, routing, {"kinds": kinds}, without_metadata_service()))
        if release is not None:
            keep_released(fleet, release, *hosts)
        for name in hosts:
            stack.callback(fleet.kill, name)
        started(fleet)
        yield fleet


def copy_of(fleet: LocalFleet, trainer: str, player: str) -> Path:
    return fleet.nodes[trainer].root / "peers" / player / GAMES


def gauges_of(fleet: LocalFleet, host: str) -> dict[str, float]:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{fleet.hosts[host]['metrics_port']}/metrics", timeout=GENEROUS_SECONDS) as page:
        samples = [line.rsplit(" ", 1) for line in page.read().decode().splitlines() if not line.startswith("#")]
    return {name: float(value) for name, value in samples}
