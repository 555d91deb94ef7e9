"""Real agents keep replicas that a user deletes, and count their copies again after they lose the manifest."""

import os
import shutil
import sqlite3
import stat
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holders, holds, running, started, written
from tests.support.disks.folders import read_folder, write_folder

pytestmark = pytest.mark.processes

STEP = "checkpoints/step-1"
SECTIONS = {"kinds": {"step": {"folders": ["checkpoints/step-*"], "complete": "DONE"}}}


def test_replicas_survive_their_deletion_and_the_loss_of_the_manifest(tmp_path: Path) -> None:
    given = write_folder(tmp_path / "given", {"a": b"a", "sub/b": b"b"})
    model, batch = os.urandom(100_000), os.urandom(100)
    (tmp_path / "x.npz").write_bytes(batch)
    names = ["checkpoint/given", "npz/x.npz", "model/models/m.pth", "checkpoint/checkpoints/rotated"]
    with running(flush_seconds=GENEROUS_SECONDS) as fleet:
        b = fleet.nodes["b"]
        fleet.spore("a", "put", str(given), "--kind", "checkpoint", "--wait", "2")
        fleet.spore("a", "put", str(tmp_path / "x.npz"), "--kind", "npz", "--wait", "2")
        written(fleet, "a", "models/m.pth", model)
        written(fleet, "a", "checkpoints/rotated", model[::-1])
        for name in names:
            durable(fleet, "b", name)
        assert [fleet.terminate(node) for node in "ac"] == [0, 0]
        shutil.rmtree(b.root / "checkpoints")
        assert fleet.spore("b", "verify", "--json", check=False).stdout
        fleet.spore("b", "get", names[-1], "-o", str(tmp_path / "last"))
        assert (tmp_path / "last").read_bytes() == model[::-1]

        assert fleet.terminate("b") == 0
        for file in b.folder.glob("manifest.db*"):
            file.unlink()
        started(fleet)
        fleet.until(lambda: all("b" in holders(fleet, "b", n) for n in names), "b holds all again", GENEROUS_SECONDS)
        fleet.until(lambda: fleet.spore("b", "safe", check=False).returncode == 0, "b is safe", GENEROUS_SECONDS)
        assert read_folder(b.root / "given") == read_folder(given)
        assert not (b.root / "checkpoints/rotated").exists()
        assert [durable(fleet, "b", name)["versions"] for name in names] == [1] * len(names)


@pytest.mark.ci
def test_replicas_of_private_files_are_private() -> None:
    with running(sections=SECTIONS) as fleet:
        a, b = fleet.nodes["a"].root, fleet.nodes["b"].root
        (a / "checkpoints").mkdir(0o700)
        (a / "games").mkdir()
        written(fleet, "a", "checkpoints/single", b"private")
        write_folder(a / STEP, {"weights": b"weights", "DONE": b""})
        with closing(sqlite3.connect(a / "games/play.db")) as database:
            (a / "games/play.db").chmod(0o600)
            database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE game (id); INSERT INTO game VALUES (1)")
            fleet.until((b / "peers/a/games/play.db").exists, "b has the snapshot", GENEROUS_SECONDS)
        holds(fleet, "b", "checkpoints/single", b"private")
        holds(fleet, "b", f"{STEP}/weights", b"weights")
        paths = ("checkpoints/single", STEP, "peers/a/games/play.db")
        assert [stat.S_IMODE((b / path).stat().st_mode) for path in paths] == [0o600, 0o700, 0o600]
