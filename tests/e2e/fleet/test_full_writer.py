"""A writer whose disk has no block or no inode left still sends its files, commits and watches when it is stopped."""

import os
import shutil
import sqlite3
import subprocess
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import psutil
import pytest

from storage.blobstore.spare_space import FILE_COUNT, FOLDER_NAME
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, running, started
from tests.support.disks.memory_disks import MIB, tmpfs

pytestmark = [pytest.mark.processes, pytest.mark.root]
HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}}
KINDS = {"game": {"paths": ["games/*.db", "games/*.game"], "namespace": "node"}}
DEFAULTS = dict.fromkeys(("flush_seconds", "settle_seconds", "auto_sync_interval_seconds"))


def use_up_bytes(disk: Path) -> None:
    with suppress(OSError), (disk / "filler").open("wb", buffering=0) as filler:
        while True:
            filler.write(bytes(MIB))


def use_up_inodes(disk: Path) -> None:
    with suppress(OSError):
        for number in count():
            (disk / f"filler-{number}").touch()


@pytest.mark.ci(cases=["bytes"])
@pytest.mark.parametrize("lacking", ["bytes", "inodes"])
def test_the_final_flush_of_a_full_writer_sends_its_files_and_commits(
    lacking: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.cli.demo.local_fleet.ROUTING", {"max_disk_usage_percent": 99})
    with running(HOSTS, {"kinds": KINDS}, only=("a",), **DEFAULTS) as fleet:
        writer = fleet.nodes["b"]
        with tmpfs(writer.folder.with_name("disk"), 200 * MIB) as disk:
            subprocess.run(["mount", "-o", "remount,nr_inodes=1000", disk], check=True)
            shutil.move(writer.folder, disk / "b")
            writer.folder.symlink_to(disk / "b")
            started(fleet, "b")
            (writer.root / "games").mkdir()
            (disk / "outputs").mkdir()
            (disk / "outputs/log.txt").write_text("started\n")
            fleet.spore("b", "watch", f"{disk / 'outputs'}", "--name", "outputs", "--wait")
            with closing(sqlite3.connect(writer.root / "games/play.db", isolation_level=None)) as database:
                database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (moves BLOB)")
                database.execute("INSERT INTO games VALUES (randomblob(2000000))")
                durable(fleet, "a", "game/b/games/play.db")
                last_spare_file = writer.folder / FOLDER_NAME / f"{FILE_COUNT - 1}"
                fleet.until(last_spare_file.exists, "b has spare space", GENEROUS_SECONDS)

                assert writer.process is not None
                paused = psutil.Process(writer.process.pid)
                paused.suspend()
                games = {f"{number}.game": os.urandom(20_000 + number * 5_000) for number in range(20)}
                for name, moves in games.items():
                    (writer.root / "games" / name).write_bytes(moves)
                    database.execute("INSERT INTO games VALUES (?)", [moves])
                weights = os.urandom(20 * MIB)
                (disk / "outputs/weights.dat").write_bytes(weights)
                (disk / "outputs/log.txt").write_text("started\nsaved\n")
                (use_up_bytes if lacking == "bytes" else use_up_inodes)(disk)
                paused.resume()
                failures = ("disk_failed", "snapshot_failed")
                fleet.until(lambda: any(each in writer.log.read_text() for each in failures), "b's writes fail")
                assert fleet.terminate("b") == 0

        fleet.spore("a", "restore", "outputs", f"{tmp_path / 'outputs'}")
        assert (tmp_path / "outputs/weights.dat").read_bytes() == weights
        assert (tmp_path / "outputs/log.txt").read_text() == "started\nsaved\n"
        for name, moves in games.items():
            fleet.spore("a", "get", f"game/b/games/{name}", "-o", f"{tmp_path / name}")
            assert (tmp_path / name).read_bytes() == moves
        fleet.spore("a", "get", "game/b/games/play.db", "-o", f"{tmp_path / 'play.db'}")
        with closing(sqlite3.connect(tmp_path / "play.db")) as copy:
            assert copy.execute("SELECT count(*) FROM games").fetchone() == (1 + len(games),)
