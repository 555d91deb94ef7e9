"""Tests that `safe` and the final flush use the current state of the disk, and not the result of the last scan."""

import json
import os
import signal
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from random import Random

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, running, signalled, started
from tests.support.clusters.preempted_machines import ended
from tests.support.programs.databases import games_in, writing

pytestmark = pytest.mark.processes

GAMES = "games/live.db"


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    """Yield a cluster with day-long scan intervals, so that only an explicit request triggers a scan."""
    quiet = {"auto_sync_interval_seconds": 3600, "snapshot_seconds_min": 3600}
    with running(linger_seconds=2, flush_seconds=GENEROUS_SECONDS, **quiet) as made:
        yield made


def written_late(fleet: LocalFleet, path: str, pause_seconds: float = 0.0) -> bytes:
    """Write a file over `pause_seconds` and close it just before returning."""
    target, content = fleet.nodes["a"].root / path, os.urandom(100_000)
    target.parent.mkdir(parents=True, exist_ok=True)
    with target.open("wb") as file:
        for at in range(0, len(content), 10_000):
            file.write(content[at : at + 10_000])
            time.sleep(pause_seconds / 10)
    return content


def committed(fleet: LocalFleet, path: str) -> int:
    """Return the number of games in a live database."""
    with closing(sqlite3.connect(fleet.nodes["a"].root / path)) as database:
        return int(database.execute("SELECT count(*) FROM games").fetchone()[0])


def copied_games(fleet: LocalFleet, node: str) -> int:
    copy = fleet.nodes[node].root / "peers/a" / GAMES
    return games_in(copy) if copy.exists() else 0


@pytest.mark.parametrize(
    "command", [["flush"], ["wait", f"game/a/{GAMES}", "--copies", "2"], ["safe"], ["drain", "--copies", "2"]]
)
def test_the_result_covers_every_game_committed_before_the_request(fleet: LocalFleet, command: list[str]) -> None:
    (fleet.nodes["a"].root / "games").mkdir(exist_ok=True)
    with writing(fleet.nodes["a"].root / GAMES, "wal") as writer:
        writer.tell("play")
        fleet.spore("a", "flush")
        writer.tell("play")
        played = committed(fleet, GAMES)
        assert f"game/a/{GAMES}" in fleet.ask("a", "status")["lag_seconds"]
        fleet.spore("a", *command)
        assert [copied_games(fleet, node) for node in ("b", "c")] == [played] * 2
        writer.end("leave")
    fleet.spore("a", "drain", "--undo")


def test_safe_covers_a_file_that_was_just_closed_and_reports_one_that_is_being_written(fleet: LocalFleet) -> None:
    content = written_late(fleet, "models/just.pth")
    assert fleet.spore("a", "safe").stdout.startswith("safe to destroy this ")
    assert all(copies_below(fleet, node, content) for node in ("b", "c"))
    with (fleet.nodes["a"].root / "models/growing.pth").open("wb") as growing:
        growing.write(b"half")
        growing.flush()
        said = fleet.spore("a", "safe", "--json", check=False)
    assert said.returncode == 1
    assert [row["name"] for row in json.loads(said.stdout)["lost"]] == ["models/growing.pth"]
    fleet.spore("a", "safe")


def test_safe_reports_files_that_match_no_kind_unless_they_may_be_lost(fleet: LocalFleet) -> None:
    notes = fleet.nodes["a"].root / "notes"
    notes.mkdir()
    (notes / "ideas.txt").write_text("one")
    said = fleet.spore("a", "safe", check=False)
    assert said.returncode == 1
    assert 'notes: {paths: ["notes/**"]}' in said.stdout
    fleet.spore("a", "safe", "--ignore", "notes/*")


def test_ignore_patterns_excuse_exactly_the_files_that_they_match() -> None:
    with running({"a": {}}) as fleet:
        node = fleet.nodes["a"]
        in_root = ["play.py", "guide.py", "src/a.py", "src/b.py", "src/deep/c.py", "src/deep/lost.db"]
        outputs = [node.folder / "workspace/job" / name for name in ("a.py", "b.py")]
        for path in [*(node.root / name for name in in_root), *outputs]:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("text")

        def left(*patterns: str) -> list[tuple[str, int, int]]:
            answer = fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS, ignore=list(patterns))
            assert answer["safe"] == (not answer["unprotected"])
            return [(group["example"], group["files"], group["bytes"]) for group in answer["unprotected"]]

        assert left("*.py") == [("src/deep/lost.db", 1, 4)]
        assert left("*.py", "src/deep/*") == []
        assert left("play.py", "src/*", "workspace/*") == [("guide.py", 1, 4)]
        assert left("play.py", "guide.py", "src/*", "*/a.py") == [("workspace/job/b.py", 1, 4)]
        advice = fleet.spore("a", "safe", check=False).stdout
        assert "--ignore guide.py --ignore play.py" in advice
        assert "'*'" not in advice


@pytest.mark.main
@pytest.mark.parametrize(("path", "seconds"), [("checkpoints/just-before", 0.0), ("checkpoints/on-sigterm", 1.0)])
def test_a_checkpoint_that_is_being_written_when_shutdown_starts_is_saved(
    fleet: LocalFleet, path: str, seconds: float
) -> None:
    if not seconds:
        content = written_late(fleet, path)
    signalled(fleet, "a", signal.SIGTERM)
    if seconds:
        content = written_late(fleet, path, seconds)
    assert fleet.wait_end("a") == 0
    assert all(copies_below(fleet, node, content) for node in ("b", "c"))
    started(fleet, "a")


def test_continuous_writes_do_not_block_a_flush(fleet: LocalFleet) -> None:
    (fleet.nodes["a"].root / "games").mkdir(exist_ok=True)
    with writing(fleet.nodes["a"].root / "games/busy.db", "wal") as writer:
        writer.tell("hurry")
        fleet.spore("a", "flush", "--deadline", str(int(GENEROUS_SECONDS)))
    assert committed(fleet, "games/busy.db")


def test_destroying_a_machine_that_was_reported_safe_loses_nothing() -> None:
    with running() as others:
        answers = [ended(others, f"spot-{number}", Random(number), 2.0) for number in range(3)]
    assert any(safe for safe, _ in answers)
    assert [lost for _, lost in answers] == [[]] * 3


@pytest.mark.slow
@pytest.mark.parametrize("last", ["a", "c"], ids=["its maker", "a holder"])
def test_when_machines_shut_down_one_by_one_the_last_is_not_safe(last: str) -> None:
    with running() as fleet:
        written_late(fleet, "models/best.pth")
        fleet.spore("a", "safe")
        fleet.kill("b")
        fleet.spore(last, "safe")
        fleet.kill("c" if last == "a" else "a")
        said = fleet.spore(last, "safe", "--json", "--deadline", "10", check=False)
    assert (said.returncode, [row["name"] for row in json.loads(said.stdout)["lost"]]) == (1, ["model/models/best.pth"])
