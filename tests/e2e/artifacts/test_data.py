"""Tests large transfers between real agents: killed sources, killed receivers, and databases with small changes."""

import os
import random
import sqlite3
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holds, plain, running, started, written
from tests.support.clusters.payloads import sent_payload, staged_bytes

pytestmark = pytest.mark.processes
MIB = 1 << 20
TWO = {"a": {"provider": "one"}, "b": {"provider": "two"}}
THREE = {**TWO, "c": {"provider": "three"}}
SLOW_MBPS = 4  # leaves eight seconds to interrupt a transfer after its first third


def half_way(fleet: LocalFleet, node: str, size: int) -> int:
    found: int = fleet.until(
        lambda: done if size // 3 < (done := staged_bytes(fleet, node)) else 0, f"{node} has a third", GENEROUS_SECONDS
    )
    return found


@pytest.mark.main
def test_a_killed_receiver_resumes_its_download() -> None:
    content = os.urandom(48 * MIB)
    with running(TWO, min_copies=1) as fleet:
        fleet.spore("a", "limit", str(SLOW_MBPS))
        written(fleet, "a", "checkpoints/step", content)
        had = half_way(fleet, "b", len(content))
        fleet.kill("b")
        before = sent_payload(fleet, "a")
        started(fleet, "b")
        fleet.spore("a", "limit", "default")
        holds(fleet, "b", "checkpoints/step", content)
        durable(fleet, "a", "checkpoint/checkpoints/step", plain(content))
        again = sent_payload(fleet, "a") - before
        # Data in flight is sent again: a few chunks per stream, plus the socket buffers.
        assert again < len(content) - had + 12 * MIB
        assert not (fleet.nodes["b"].root / ".spore/staging/b").joinpath(plain(content)).exists()


@pytest.mark.slow
def test_a_source_that_dies_mid_transfer_is_replaced_by_another_holder() -> None:
    content = os.urandom(48 * MIB)
    with running(THREE, min_copies=1, only=("a", "b")) as fleet:
        written(fleet, "a", "models/best.pth", content)
        holds(fleet, "b", "models/best.pth", content)
        durable(fleet, "a", "model/models/best.pth", plain(content))
        for node in "ab":
            fleet.spore(node, "limit", str(SLOW_MBPS // 2))
        started(fleet, "c")
        half_way(fleet, "c", len(content))
        fleet.kill("b")
        fleet.spore("a", "limit", "default")
        holds(fleet, "c", "models/best.pth", content)
        assert fleet.nodes["a"].running


@pytest.mark.slow
def test_an_origin_that_dies_mid_transfer_sends_the_rest_after_its_restart() -> None:
    content = os.urandom(48 * MIB)
    with running(TWO, min_copies=1) as fleet:
        fleet.spore("a", "limit", str(SLOW_MBPS))  # until the agent restarts
        written(fleet, "a", "checkpoints/step", content)
        had = half_way(fleet, "b", len(content))
        fleet.kill("a")
        started(fleet, "a")
        holds(fleet, "b", "checkpoints/step", content)
        durable(fleet, "a", "checkpoint/checkpoints/step", plain(content))
        assert sent_payload(fleet, "a") < len(content) - had + 12 * MIB


def test_a_database_updated_in_place_transfers_little_more_than_its_changed_pages() -> None:
    with running(TWO, min_copies=1, bandwidth_limit="40 MB/s") as fleet:
        root = fleet.nodes["a"].root / "checkpoints"
        root.mkdir(parents=True)
        work = fleet.folder / "work.db"
        made(work, 24 * MIB)
        published(fleet, work)
        before = sent_payload(fleet, "a")
        pages = changed(work, 40)
        published(fleet, work)
        moved = sent_payload(fleet, "a") - before
        assert moved <= 1.1 * pages * 4096
        with sqlite3.connect(fleet.nodes["b"].root / "checkpoints/games.db") as copy:
            assert copy.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        copy.close()


def published(fleet: LocalFleet, source: Path) -> None:
    content = source.read_bytes()
    written(fleet, "a", "checkpoints/games.db", content)
    durable(fleet, "a", "checkpoint/checkpoints/games.db", plain(content))
    holds(fleet, "b", "checkpoints/games.db", content)


def made(path: Path, size: int) -> None:
    chance = random.Random(1)
    with sqlite3.connect(path) as connection:
        connection.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, moves BLOB)")
        rows = ((chance.randbytes(1_000),) for _ in range(size // 1_030))
        connection.executemany("INSERT INTO games (moves) VALUES (?)", rows)
    connection.close()


def changed(path: Path, count: int) -> int:
    """Update `count` rows of a database, and return the number of pages that changed."""
    before = path.read_bytes()
    chance = random.Random(2)
    with sqlite3.connect(path) as connection:
        (highest,) = connection.execute("SELECT max(id) FROM games").fetchone()
        chosen = chance.sample(range(1, highest + 1), count)
        rows = [(chance.randbytes(1_000), number) for number in chosen]
        connection.executemany("UPDATE games SET moves = ? WHERE id = ?", rows)
    connection.close()
    after = path.read_bytes()
    assert len(after) == len(before)
    return sum(before[at : at + 4096] != after[at : at + 4096] for at in range(0, len(after), 4096))
