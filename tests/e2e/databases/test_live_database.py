"""Tests that every replicated version of a constantly written SQLite database is an intact, consistent snapshot."""

import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from node.cli.demo.game import SCHEMA, SelfPlay, count_games
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, lines, running
from tests.support.components.live_files import dump_of
from tests.support.lengths import scaled
from tests.support.programs.databases import writing

pytestmark = pytest.mark.processes
PATH, NAME = "games/live.db", "game/a/games/live.db"
WRITERS = 2  # concurrent connections, like parallel self-play games


@contextmanager
def playing(fleet: LocalFleet) -> Iterator[list[SelfPlay]]:
    path = fleet.nodes["a"].root / PATH
    path.parent.mkdir()
    with closing(sqlite3.connect(fleet.folder / "empty.db")) as database:
        database.execute("PRAGMA journal_mode=WAL")
        for statement in SCHEMA:
            database.execute(statement)
        database.commit()
    # create both tables atomically, because a snapshot with only one would also be valid
    (fleet.folder / "empty.db").rename(path)
    plays = [SelfPlay(path, seed) for seed in range(WRITERS)]
    for play in plays:
        play.start()
    try:
        yield plays
    finally:
        for play in plays:
            play.stop()


class Collector:
    """Copies each version of a replica as it appears. It takes no SQLite lock, like `cp`."""

    def __init__(self, fleet: LocalFleet, node: str, folder: Path) -> None:
        self.replica = fleet.nodes[node].root / "peers/a" / PATH
        self.folder = folder
        self.versions: list[Path] = []
        self._last = b""

    def look(self) -> int:
        """Collect the current version if it is new, and return the number collected so far."""
        if self.replica.exists():
            with self.replica.open("rb") as file:
                found = os.pread(file.fileno(), 100, 0)  # the header has a change counter
                if found != self._last:
                    self._last = found
                    kept = self.folder / f"{len(self.versions):03}.db"
                    with kept.open("wb") as copy:
                        shutil.copyfileobj(file, copy)
                    self.versions.append(kept)
        return len(self.versions)


def collect(count: int, folder: Path) -> list[Path]:
    """Collect `count` versions at a replica during continuous writes, and then a final one with every game."""
    with running(auto_sync_interval_seconds=1) as fleet:
        collector = Collector(fleet, "b", folder)
        with playing(fleet) as plays:
            fleet.until(lambda: collector.look() >= count, f"{count} versions", 30.0 * count + GENEROUS_SECONDS)
        games = sum(play.games for play in plays)
        replica = collector.replica
        fleet.until(lambda: count_games(replica) == games, f"the replica has all {games} games", GENEROUS_SECONDS)

        def is_durable() -> bool:
            facts = fleet.where("c", NAME)
            if not (facts and facts["durable"]):
                return False
            fleet.spore("c", "get", NAME, "-o", str(fleet.folder / "newest.db"))
            return dump_of(fleet.folder / "newest.db") == dump_of(replica)

        fleet.until(is_durable, "b's version is the newest and is durable, says c", GENEROUS_SECONDS)
        assert not list(replica.parent.glob("*-wal")) + list(replica.parent.glob("*-shm"))
        with closing(sqlite3.connect(fleet.nodes["a"].root / PATH)) as source:  # the original must be unchanged
            assert source.execute("PRAGMA integrity_check").fetchone() == ("ok",)
            assert source.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        for node in fleet.nodes:
            assert not [line for line in lines(fleet, node) if "snapshot_failed" in line or "Traceback" in line]
    return collector.versions


def check(versions: list[Path]) -> None:
    """Check that each version is intact, has only complete games, and has at least as many as the previous version."""
    before = 0
    for version in versions:
        games = count_games(version)  # runs integrity_check and compares games with moves
        assert games >= before, f"{version.name} has {games} games, and the one before had {before}"
        before = games
    assert len({version.read_bytes() for version in versions}) == len(versions)
    assert before > 0


def test_every_version_of_a_live_database_arrives_intact(tmp_path: Path) -> None:
    check(collect(8, tmp_path))


@pytest.mark.soak
@pytest.mark.timeout(3_600)
def test_fifty_versions_of_a_live_database_arrive_intact(tmp_path: Path) -> None:
    check(collect(scaled(50), tmp_path))


@pytest.mark.main
def test_a_study_database_in_another_kinds_directory_is_replicated_intact_and_not_modified(tmp_path: Path) -> None:
    """This includes the database of a killed program, whose commits are still in SQLite's WAL file."""
    with running(sections={"kinds": {"run": {"paths": ["runs/**"]}}}) as fleet:
        study, name = fleet.nodes["a"].root / "runs/one/study", "run/runs/one/study"
        study.parent.mkdir(parents=True)
        with writing(study, "wal") as writer:
            writer.tell("fill")
            durable(fleet, "b", name)
            writer.tell("play")
            writer.end("die")
        copies = [fleet.nodes[node].root / "runs/one/study" for node in ("b", "c")]
        fleet.until(
            lambda: [_games(copy) for copy in copies] == [2001, 2001], "all games are elsewhere", GENEROUS_SECONDS
        )
        assert sorted(path.name for path in study.parent.iterdir()) == ["study", "study-shm", "study-wal"]


def _games(path: Path) -> int:
    """Count the games without SQLite's WAL file, which replicas do not have."""
    if not path.exists():
        return 0
    with closing(sqlite3.connect(f"file://{path}?mode=ro&immutable=1", uri=True)) as database:
        return int(database.execute("SELECT COUNT(*) FROM games").fetchone()[0])


def test_the_check_finds_a_torn_copy(tmp_path: Path) -> None:
    """A copy made during writes without the backup API mixes pages from different points in time."""
    whole = tmp_path / "whole.db"
    play = SelfPlay(whole, 1)
    play.start()
    while play.games < 3:
        pass
    play.stop()
    with closing(sqlite3.connect(whole)) as database, database:
        database.execute("INSERT INTO games (winner, length) VALUES (1, 7)")  # a game without its moves
    with pytest.raises(ValueError, match="is damaged"):
        check([whole])
