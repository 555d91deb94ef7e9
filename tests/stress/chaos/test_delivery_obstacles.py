"""Mixes readers, deletions, renames, full disks and dying writers on real agents with the example's kinds.

While the obstacles last, each wanted file is current, or `status` names it. Without them, all files become current.
The seed fixes the steps, but not their timing.
"""

import json
import os
import random
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.example_fleet import like_example, replace_player, root_of, wait_for_copies
from tests.support.disks.loop_disks import small_disk
from tests.support.lengths import scaled
from tests.support.programs import self_play_programs as programs

pytestmark = [pytest.mark.processes, pytest.mark.root]
SMALL_TRAINER = "small"  # its disk can be filled
ROOMY_TRAINER = "roomy"
TRAINERS = (SMALL_TRAINER, ROOMY_TRAINER)
PLAYER = "player"
SPOT_PLAYER = "vast-1"
DISK_MIB = 256
LARGE_GAMES = 480  # over 9 MiB: such a database has only a stream, and no whole versions
STEADY_POLLS = 4  # so that a file that is only named in passing does not pass
POLL_SECONDS = 0.5
PROGRAMS = (sys.executable, "-S", "-I", programs.__file__)


@dataclass
class Database:
    """One machine's database, and its committed games."""

    host: str
    path: str
    games: set[str] = field(default_factory=set)
    is_replaced: bool = False  # its machine is gone
    cleaned_up_by: set[str] = field(default_factory=set)  # these trainers do not want it until it changes


def games_in(path: Path) -> set[str]:
    """Return the readable games. On a full disk, SQLite can open a file in WAL mode only as immutable."""
    option = "mode=ro" if os.statvfs(path.parent).f_bavail > 64 else "immutable=1"
    uri = f"{path.as_uri()}?{option}"
    with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True, timeout=1)) as database:
        return {game for (game,) in database.execute("SELECT game_id FROM games")}
    return set()


class Scenario:
    def __init__(self, fleet: LocalFleet, seed: int, stack: ExitStack) -> None:
        self.fleet = fleet
        self.random = random.Random(seed)
        self.stack = stack
        self.databases: list[Database] = []
        self.readers: dict[Path, subprocess.Popen[str]] = {}
        self.filler = root_of(fleet, SMALL_TRAINER) / "filler"

    def source(self, database: Database) -> Path:
        return root_of(self.fleet, database.host) / database.path

    def replica(self, trainer: str, database: Database) -> Path:
        return root_of(self.fleet, trainer) / programs.SYNCED / database.host / database.path

    def living(self, *hosts: str) -> list[Database]:
        chosen = hosts or (PLAYER, SPOT_PLAYER)
        return [database for database in self.databases if not database.is_replaced and database.host in chosen]

    def choose_replica(self) -> tuple[str, Database, Path]:
        trainer = self.random.choice(TRAINERS)
        database = self.random.choice(self.living())
        print(f"  {trainer}'s replica of {database.host}/{database.path}")
        return trainer, database, self.replica(trainer, database)

    # --- writers ---

    def create(self, host: str, path: str, count: int) -> None:
        self.databases.append(Database(host, path))
        self.write(self.databases[-1], count)

    def write(self, database: Database, count: int = 2) -> None:
        database.games.update(programs.store(self.source(database), count))
        database.cleaned_up_by.clear()

    def play(self) -> None:
        for database in self.living():
            self.write(database)

    def promote(self) -> None:
        programs.promote(root_of(self.fleet, ROOMY_TRAINER), "model")

    def export(self) -> None:
        programs.export(root_of(self.fleet, ROOMY_TRAINER), "all", self.random.uniform(0, 3))

    def rename_source(self) -> None:
        """A player puts a database aside, and begins again at the same path."""
        database = self.random.choice(self.living(PLAYER))
        self.write(database)  # closing this connection empties the log of a crashed writer
        path = database.path
        source = self.source(database)
        database.path = f"data/games/renamed-{len(self.databases)}.db"
        for suffix in ("", *programs.SIDECARS):
            with suppress(FileNotFoundError):
                os.rename(f"{source}{suffix}", f"{self.source(database)}{suffix}")
        self.create(PLAYER, path, 2)

    def crash_writer(self) -> None:
        database = self.random.choice(self.living())
        crashed = subprocess.run([*PROGRAMS, "crash", self.source(database)], stdout=subprocess.PIPE, check=False)
        database.games.update(json.loads(crashed.stdout))
        database.cleaned_up_by.clear()

    def crash_agent(self) -> None:
        host = self.random.choice([PLAYER, SPOT_PLAYER, *TRAINERS])
        print(f"  {host}")
        self.play()
        time.sleep(self.random.uniform(0, 1.5))
        self.fleet.kill(host)
        self.fleet.start(host)

    def replace_machine(self) -> None:
        (database,) = self.living(SPOT_PLAYER)
        self.write(database)
        wait_for_copies(self.fleet, SPOT_PLAYER, database.path, 1)
        replace_player(self.fleet, SPOT_PLAYER, SPOT_PLAYER)
        database.is_replaced = True
        self.create(SPOT_PLAYER, database.path, self.random.choice([2, LARGE_GAMES]))

    # --- obstacles on trainers ---

    def can_open(self, trainer: str, path: Path) -> bool:
        return path.exists() and not (trainer == SMALL_TRAINER and self.filler.exists())

    def read_in_wal_mode(self) -> None:
        trainer, database, path = self.choose_replica()
        if self.can_open(trainer, path) and path not in self.readers:
            programs.read(path)
        self.write(database)

    def keep_open(self, activity: str = "idle") -> None:
        trainer, database, path = self.choose_replica()
        mode = self.random.choice(["wal", "rw", "ro"])
        if activity == "scan" and trainer == ROOMY_TRAINER:
            mode = "wal"  # in another mode, the scan would block this trainer's export even without spore
        if self.can_open(trainer, path) and path not in self.readers:
            print(f"  {mode}")
            command = [*PROGRAMS, "hold", str(path), mode, activity]
            reader = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self.readers[path] = self.stack.enter_context(reader)
            assert reader.stdout is not None
            assert reader.stdout.readline() == "open\n"
        self.write(database)

    def begin_long_scan(self) -> None:
        self.keep_open("scan")

    def close_reader(self, path: Path) -> None:
        if reader := self.readers.pop(path, None):
            reader.communicate(timeout=GENEROUS_SECONDS)
            assert reader.returncode == 0, f"the reader of {path} has failed"

    def remove_replica(self, remove: Callable[[Path], object]) -> None:
        trainer, database, path = self.choose_replica()
        self.close_reader(path)
        found = games_in(path) if path.exists() else set()
        if found & database.games:
            remove(path)
            database.cleaned_up_by.add(trainer)
        if self.random.random() < 0.5:
            self.write(database)

    def delete_replica(self) -> None:
        self.remove_replica(self.random.choice([programs.delete, Path.unlink]))

    def rename_replica(self) -> None:
        self.remove_replica(lambda path: path.rename(path.with_suffix(".merged")))

    def fill_disk(self) -> None:
        with suppress(OSError), self.filler.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
        self.play()

    def remove_obstacles(self) -> None:
        self.filler.unlink(missing_ok=True)
        for path in list(self.readers):
            self.close_reader(path)

    def mix(self) -> None:
        """Take each step once, in a random order."""
        steps = [self.play, self.promote, self.export, self.rename_source]
        steps += [self.crash_writer, self.crash_agent, self.replace_machine]
        steps += [self.read_in_wal_mode, self.keep_open, self.begin_long_scan]
        steps += [self.delete_replica, self.rename_replica, self.fill_disk]
        self.random.shuffle(steps)
        for step in steps:
            print(time.strftime("%T", time.gmtime()), step.__name__)
            step()
            time.sleep(self.random.choice([0, 0, 0.2, 1.5]))

    # --- the oracle ---

    def is_current(self, trainer: str, database: Database) -> bool:
        """A living database has a fixed path. A replaced machine's database can have any name beside it."""
        path = self.replica(trainer, database)
        candidates = path.parent.glob("*.db" if database.is_replaced else path.name)
        return any(games_in(candidate) == database.games for candidate in candidates)

    def stale(self, host: str) -> list[str]:
        """Return the names of the wanted files that are not current. `~` ends the name of a kept copy."""
        root = root_of(self.fleet, host)
        names = []
        for path in (programs.MODEL, f"{programs.MODEL}.sha256"):
            if not self.has_same_file(root, path):
                names.append(f"model/{path}")
        if host not in TRAINERS:
            return names
        if not self.has_same_file(root, f"{programs.TRAINING}/all.npz"):
            names.append(f"npz/{programs.TRAINING}/all.npz")
        for database in self.databases:
            if host not in database.cleaned_up_by and not self.is_current(host, database):
                names.append(f"game/{database.host}/{database.path}{'~' if database.is_replaced else ''}")
        return names

    def has_same_file(self, root: Path, path: str) -> bool:
        original = (root_of(self.fleet, ROOMY_TRAINER) / path).read_bytes()
        with suppress(FileNotFoundError):
            return (root / path).read_bytes() == original
        return False

    def reported(self, host: str) -> list[dict[str, str]]:
        files: list[dict[str, str]] = self.fleet.ask(host, "status")["delivery"]["files"]
        for file in files:
            assert all(file[key] for key in ("name", "path", "state", "code", "why")), file
        return files

    def unreported(self, host: str) -> list[str]:
        named = {"".join(file["name"].partition("~")[:2]) for file in self.reported(host)}
        return [name for name in self.stale(host) if name not in named]

    def stale_or_reported(self, host: str) -> list[object]:
        temp_files = (root_of(self.fleet, host) / programs.TRAINING).glob("tmp*.npz")
        return [*self.stale(host), *self.reported(host), *temp_files]

    def expect_none(self, find_faults: Callable[[str], object], what: str, polls: int = STEADY_POLLS) -> None:
        deadline = time.monotonic() + GENEROUS_SECONDS
        clean_polls = 0
        while clean_polls < polls:
            time.sleep(POLL_SECONDS)
            faults = {host: found for host in self.fleet.nodes if (found := find_faults(host))}
            assert not faults or time.monotonic() < deadline, f"{what}: {faults}"
            clean_polls = 0 if faults else clean_polls + 1


def run_scenario(folder: Path, seed: int, rounds: int) -> None:
    with ExitStack() as stack:
        disk = stack.enter_context(small_disk(folder / "disk", DISK_MIB))
        hosts = {
            ROOMY_TRAINER: {"provider": "one", "role": "training"},
            SMALL_TRAINER: {"provider": "two", "role": "training", "root": str(disk), "min_free_bytes": "4 MiB"},
            PLAYER: {"provider": "three", "role": "selfplay"},
            SPOT_PLAYER: {"provider": "four", "role": "selfplay"},
        }
        scenario = Scenario(stack.enter_context(like_example(hosts)), seed, stack)
        scenario.create(PLAYER, programs.GAMES, 2)
        scenario.create(PLAYER, "data/games/large.db", LARGE_GAMES)
        scenario.create(SPOT_PLAYER, programs.GAMES, scenario.random.choice([2, LARGE_GAMES]))
        scenario.promote()
        scenario.export()
        scenario.expect_none(scenario.stale_or_reported, "the first files do not arrive", polls=1)
        for _ in range(rounds):
            scenario.mix()
            scenario.expect_none(scenario.unreported, "status does not name these stale files")
            print(time.strftime("%T", time.gmtime()), "remove_obstacles")
            scenario.remove_obstacles()
            scenario.expect_none(scenario.stale_or_reported, "without obstacles, these files are stale or reported")


def test_each_wanted_file_is_current_or_status_names_it(tmp_path: Path) -> None:
    run_scenario(tmp_path, seed=0, rounds=1)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(1, 1 + scaled(10)))
def test_delivery_recovers_from_repeated_obstacles(tmp_path: Path, seed: int) -> None:
    run_scenario(tmp_path, seed, rounds=2)
