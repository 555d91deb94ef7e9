"""The data sets of `bench_interfaces`, each on a player and a trainer, and what a program does with plain files."""

import json
import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random

from node.cli.demo.local_fleet import LocalFleet
from protocol.chunks import digest_of
from protocol.clock import COUNTER_BITS
from protocol.retention.collector.entries import TrashEntry, TrashReason, group_of
from protocol.retention.collector.margins import ENTRIES_MAX
from protocol.values import Record
from storage.blobstore.disk_space import BLOCK_BYTES
from storage.blobstore.trash import Trashed
from storage.portable.scan import DEPTH_MAX
from tests.benchmarks.bench_many_runs import TRAINER as TRAINING_SCRIPT
from tests.benchmarks.peers import fresh, run_checked, until_safe, wait_until
from tests.support.clusters.agents import started
from tests.support.clusters.many_runs import HOUR_MS, multiply
from tests.support.disks.trees import nest, write
from tests.support.paths import ROOT
from tests.support.programs.self_play import SCHEMA

TRAINER, PLAYER = "trainer", "player"
HOSTS = {TRAINER: {"role": "training", "provider": "one"}, PLAYER: {"role": "selfplay", "provider": "two"}}
KINDS = {
    "game": {"roles": ["training"], "rows": "games.id"},
    "sgf": {"paths": ["sgf/*.sgf"], "namespace": "node", "roles": ["training"]},
    "model": {"roles": ["training", "selfplay"]},
}
DATABASE = "games/play.db"
FILE_BYTES = 500
GAME_BYTES = 2_000
MIB = 1 << 20
CHANGES = 10  # the files or games of one change, at either size
TRASH_PER_RUN = ENTRIES_MAX // 300  # so that the larger old fleet has a full trash
VERSIONS = 5  # of the old fleet's model; two are then in the trash


@dataclass(slots=True)
class Stage:
    """A running fleet with one scene's data. `names` has the values for the placeholders in the rows."""

    fleet: LocalFleet
    size: int
    random: Random
    stack: ExitStack
    names: dict[str, object] = field(default_factory=dict)
    numbers: count[int] = field(default_factory=count)
    writer: sqlite3.Connection | None = None  # the player's connection to its database

    @property
    def source(self) -> Path:
        """A file or directory outside the roots."""
        return self.fleet.folder / "source"

    def original(self, path: str) -> Path:
        return self.fleet.nodes[PLAYER].root / path

    def replica(self, path: str) -> Path:
        return self.fleet.nodes[TRAINER].root / "peers" / PLAYER / path

    def write(self, path: Path) -> Path:
        return write(path, self.random.randbytes(FILE_BYTES))

    def spore(self, node: str, *words: object) -> None:
        """Run a command that may take long."""
        run_checked(self.fleet.command(node, *map(str, words)), cwd=ROOT)


@dataclass(frozen=True, slots=True)
class Scene:
    usual: int
    unit: str
    fill: Callable[[Stage], None]


# --- many artifacts ---


def fill_artifacts(stage: Stage) -> None:
    for number in range(stage.size):
        last = stage.write(stage.original(f"sgf/{number}.sgf"))
    until_safe(stage.fleet, PLAYER)
    wait_until(stage.replica(f"sgf/{last.name}").exists, "the trainer has the files")
    stage.names["name"] = f"sgf/{PLAYER}/sgf/{stage.random.randrange(stage.size)}.sgf"


def deliver_files(stage: Stage) -> None:
    paths = [f"sgf/new-{next(stage.numbers)}.sgf" for _ in range(CHANGES)]
    for path in paths:
        stage.write(stage.original(path))
    wait_until(lambda: all(stage.replica(path).exists() for path in paths), "the files arrive")


def read_files(stage: Stage) -> None:
    for _ in range(CHANGES):
        stage.replica(f"sgf/{stage.random.randrange(stage.size)}.sgf").read_bytes()


def promote(stage: Stage) -> None:
    draft = stage.write(stage.fleet.folder / "draft")
    content = draft.read_bytes()
    model = stage.fleet.nodes[TRAINER].root / "models/best.pth"
    model.parent.mkdir(exist_ok=True)
    draft.rename(model)
    replica = stage.original("models/best.pth")
    wait_until(lambda: replica.exists() and replica.read_bytes() == content, "the player has the model")


def add_name(stage: Stage) -> None:
    """Store a new artifact, whose name becomes `{new}`."""
    path = stage.write(stage.fleet.folder / f"new-{next(stage.numbers)}")
    stage.spore(PLAYER, "put", path, "--wait", 1)
    stage.names["new"] = f"file/{path.name}"


def add_deleted_name(stage: Stage) -> None:
    add_name(stage)
    stage.spore(PLAYER, "rm", stage.names["new"], "--yes")


# --- a directory of many files, a deep one, and a large file ---


def fill_directory(stage: Stage) -> None:
    for number in range(stage.size):
        stage.write(stage.source / f"{number}.sgf")
    stage.names["file"] = f"{stage.random.randrange(stage.size)}.sgf"


def fill_put_directory(stage: Stage) -> None:
    fill_directory(stage)
    stage.spore(PLAYER, "put", stage.source, "--wait", 1)
    await_assembly(stage)


def fill_watch(stage: Stage) -> None:
    fill_directory(stage)
    stage.spore(PLAYER, "watch", stage.source, "--wait")


def fill_mirror(stage: Stage) -> None:
    fill_directory(stage)
    stage.spore(PLAYER, "mirror", f"{stage.source}/", f"{TRAINER}:copy", "--once")


def change_files(stage: Stage) -> None:
    for _ in range(CHANGES):
        stage.write(stage.source / f"new-{next(stage.numbers)}.sgf")


def await_assembly(stage: Stage) -> None:
    """Wait for both nodes' plain directories. An agent starts on them after a pause, which would seem to be rest."""
    wanted = len(os.listdir(stage.source))
    for node in stage.fleet.nodes.values():
        folder = node.root / stage.source.name
        wait_until(lambda at=folder: at.exists() and len(os.listdir(at)) == wanted, "it is assembled", every=0.25)


def deliver_to_directory(stage: Stage) -> None:
    change_files(stage)
    stage.spore(PLAYER, "put", stage.source, "--wait", 1)
    await_assembly(stage)


def deliver_to_watch(stage: Stage) -> None:
    def durable_files() -> int:
        rows = stage.fleet.ask(PLAYER, "snapshots", name="source")
        return max((row["files"] for row in rows if row["copies"]), default=0)

    change_files(stage)
    wanted = len(os.listdir(stage.source))
    wait_until(lambda: durable_files() >= wanted, "the snapshot is durable", every=0.25)


def add_nested_tree(stage: Stage) -> None:
    """Create a new `{tree}` with a file on each level."""
    tree = stage.fleet.folder / f"tree-{next(stage.numbers)}"
    nest(tree, min(stage.size, DEPTH_MAX))
    stage.names["tree"] = tree


def rewrite_large_file(stage: Stage) -> None:
    fresh(stage.source, stage.size * MIB, stage.random.getrandbits(64))


def fill_large_file(stage: Stage) -> None:
    rewrite_large_file(stage)
    stage.spore(PLAYER, "put", stage.source, "--wait", 1)


# --- a live database ---


def fill_database(stage: Stage) -> None:
    draft = stage.fleet.folder / "draft.db"
    games = stage.size * MIB // GAME_BYTES
    with closing(sqlite3.connect(draft)) as database:
        database.execute(SCHEMA)
        with database:
            moves = ((stage.random.randbytes(GAME_BYTES),) for _ in range(games))
            database.executemany("INSERT INTO games(moves) VALUES (?)", moves)
        database.execute("PRAGMA journal_mode=WAL")
    path = stage.original(DATABASE)
    path.parent.mkdir(exist_ok=True)
    draft.rename(path)
    stage.writer = stage.stack.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
    for _ in range(2):  # the first copy may be a whole version, which the stream then replaces
        deliver_games(stage)
    until_safe(stage.fleet, PLAYER)
    stage.names |= {"name": f"game/{PLAYER}/{DATABASE}", "id": stage.random.randrange(games) + 1}


def connect_to_replica(stage: Stage, mode: str = "rw") -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(f"{stage.replica(DATABASE).as_uri()}?mode={mode}", uri=True, isolation_level=None))


def deliver_games(stage: Stage) -> None:
    def has_arrived() -> object:
        with suppress(sqlite3.Error), connect_to_replica(stage, "ro") as replica:
            return replica.execute("SELECT 1 FROM games WHERE id = ?", (last,)).fetchone()
        return None

    for _ in range(CHANGES):
        moves = stage.random.randbytes(GAME_BYTES)
        last = stage.writer.execute("INSERT INTO games(moves) VALUES (?)", (moves,)).lastrowid
    wait_until(has_arrived, "the games arrive")


def switch_replica_to_wal(stage: Stage) -> None:
    with connect_to_replica(stage) as replica:
        replica.execute("PRAGMA journal_mode=WAL")
    deliver_games(stage)


def query_while_games_arrive(stage: Stage) -> None:
    with connect_to_replica(stage) as replica:
        replica.execute("BEGIN")
        replica.execute("SELECT max(id) FROM games").fetchall()
        deliver_games(stage)
        replica.execute("COMMIT")
    deliver_games(stage)


def restart_player(stage: Stage) -> None:
    stage.fleet.terminate(PLAYER)
    started(stage.fleet, PLAYER)


# --- a fleet that has been running for long ---


def fill_old_fleet(stage: Stage) -> None:
    """Multiply one real run over a year, and plant the expired games of the last days in both trashes."""
    fleet = stage.fleet
    for _ in range(VERSIONS):
        promote(stage)
    folder = fleet.folder / "own"
    words = ["run", "--name", "own", "--dir", str(folder), "--", "sh", "-c", TRAINING_SCRIPT, str(folder)]
    python = fleet.command(PLAYER)[:3]
    run_checked([*python, *words], cwd=ROOT, env={**os.environ, "SPORE_DIR": str(fleet.nodes[PLAYER].folder)})
    fleet.stop()
    multiply(fleet, "own", range(1, stage.size), 365 * 24 * HOUR_MS // stage.size)
    for number in range(min(ENTRIES_MAX, stage.size * TRASH_PER_RUN)):
        _plant_expired_game(stage, number)
    os.sync()
    started(fleet)
    stage.names["script"] = TRAINING_SCRIPT


def _plant_expired_game(stage: Stage, number: int) -> None:
    """Write a record and its file into each trash."""
    content = stage.random.randbytes(FILE_BYTES)
    at_ns = time.time_ns() - number * 10**9
    hlc = (at_ns // 10**6 - HOUR_MS) << COUNTER_BITS
    record = Record(f"sgf/{PLAYER}/sgf/old-{number}.sgf", hlc, PLAYER, *digest_of(content), len(content))
    packed = json.dumps(Trashed(record, TrashReason.EXPIRED, at_ns).packed())
    for name, node in stage.fleet.nodes.items():
        is_replica = name != PLAYER
        entry = TrashEntry(at_ns, TrashReason.EXPIRED, is_replica, 2 * BLOCK_BYTES, group_of(record), record.digest)
        write(node.root / ".spore/trash" / entry.id, content)
        write(node.root / ".spore/trash" / f"{entry.id}.json", packed)


SCENES = {
    "artifacts": Scene(2_000, "files", fill_artifacts),
    "watch": Scene(3_000, "files", fill_watch),
    "directory": Scene(3_000, "files", fill_put_directory),
    "mirror": Scene(1_000, "files", fill_mirror),
    "nested": Scene(50, "levels", add_nested_tree),
    "large": Scene(20, "MiB", fill_large_file),
    "database": Scene(20, "MiB", fill_database),
    "old": Scene(30, "runs", fill_old_fleet),
}
