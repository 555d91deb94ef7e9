"""Tests real agents that run as guests."""

import json
import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    durable,
    holders,
    holds,
    lines,
    one_sentence,
    running,
    spore,
    written,
)
from tests.support.clusters.guest_tokens import PAIR, guest_token, join
from tests.support.clusters.guests import selected

pytestmark = pytest.mark.processes


def play(path: Path, games: int) -> None:
    path.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS games (moves BLOB)")
        database.executemany("INSERT INTO games VALUES (?)", [(os.urandom(2_000),) for _ in range(games)])


def games_in(fleet: LocalFleet, name: str) -> int:
    copy = fleet.folder / "copy.db"
    copy.unlink(missing_ok=True)
    holder = max(holders(fleet, "gpu1", name) & {"a", "b"})  # other members learn of the version later
    fleet.spore(holder, "get", name, "-o", str(copy))
    with closing(sqlite3.connect(copy)) as database:
        return int(database.execute("SELECT count(*) FROM games").fetchone()[0])


@pytest.mark.slow
def test_self_play(tmp_path: Path) -> None:
    first, second = os.urandom(3 << 20), os.urandom(1_000)
    with running() as fleet:
        written(fleet, "a", "models/best.pth", first)
        written(fleet, "a", "checkpoints/secret", b"secret")
        play(fleet.nodes["a"].root / "games/secret.db", 1)
        durable(fleet, "a", "checkpoint/checkpoints/secret")
        token = guest_token(fleet, "--read", "model/*", "--write", "game/*", "--write", "out/*", "--quota", "8MiB")
        taken = spore("join", token, tmp_path / "b", "--node", "b")
        assert taken.returncode
        join(fleet, token, "gpu1")
        holds(fleet, "gpu1", "models/best.pth", first)
        written(fleet, "b", "models/next.pth", second)
        holds(fleet, "gpu1", "models/next.pth", second)

        for total in (600, 1_200):
            if total > 600:
                fleet.kill("c")
            play(fleet.nodes["gpu1"].root / "games/self.db", 600)
            fleet.spore("gpu1", "safe", "--deadline", str(GENEROUS_SECONDS))
            assert games_in(fleet, "game/gpu1/games/self.db") == total
        indexes = "SELECT name FROM records WHERE name LIKE 'spore-index/game/gpu1/%'"
        fleet.until(lambda: selected(fleet, "b", indexes), "b lists a snapshot of the guest's database")
        assert "gpu1" not in holders(fleet, "a", "model/models/best.pth")
        fleet.until(lambda: fleet.ask("gpu1", "status")["members"]["down"] == 1, "the guest hears that c is down")
        assert [(peer["node"], peer["state"]) for peer in fleet.ask("b", "peers")][-1] == ("gpu1", "alive")
        assert selected(fleet, "gpu1", "SELECT name FROM records WHERE name LIKE '%secret%'") == []

        (tmp_path / "small").write_bytes(b"secret")  # the fleet has this content under a name outside the scope
        (tmp_path / "large").write_bytes(os.urandom(9 << 20))
        put = ("put", "--kind", "file", "--wait", "2", "--name")
        fleet.spore("gpu1", *put, "out/small", str(tmp_path / "small"))
        assert fleet.spore("gpu1", *put, "out/large", str(tmp_path / "large"), "--timeout", "1", check=False).returncode
        wait = ("wait", "file/out/large", "--copies", "2", "--timeout", "0.1")
        fleet.until(lambda: "quota" in one_sentence(fleet.spore("gpu1", *wait, check=False).stderr), "it is refused")
        for arguments, words in {
            (*put, "elsewhere", str(tmp_path / "small")): "may not write file/elsewhere",
            ("revoke", "a"): "ephemeral",
            ("broadcast", "model/models/best.pth"): "is a guest",
        }.items():
            refused = fleet.spore("gpu1", *arguments, check=False)
            assert refused.returncode
            assert words in one_sentence(refused.stderr)

        group = fleet.spore("b", "safe", "--with", "gpu*", "--deadline", "1", "--json", check=False)
        assert (group.returncode != 0, json.loads(group.stdout)["group"]) == (True, ["gpu1"])
        assert "run `spore safe` on it" in group.stdout

        fleet.kill("gpu1")
        fleet.spore("a", "config", "set", "sync_routing.max_disk_usage_percent", "98", "--wait", "0")
        fleet.start("gpu1")
        fleet.until(lambda: fleet.ask("gpu1", "status")["disk"]["cap_percent"] == 98, "the guest has the new setting")
        fleet.spore("a", "revoke", "gpu1")
        fleet.until(lambda: fleet.ask("gpu1", "status")["members"]["alive"] == 1, "the guest is disconnected")
        assert fleet.ask("a", "status")["members"]["alive"] == 2
        assert not [line for node in fleet.nodes for line in lines(fleet, node) if "Traceback" in line]


TRAINER = """
import os, pathlib, sys
outputs = pathlib.Path(sys.argv[1])
outputs.mkdir(exist_ok=True)
state = outputs / "last.pt"
step = int(state.read_bytes()[:1]) + 1 if state.exists() else 1
if step == 1:
    (outputs / "vocabulary.bin").write_bytes(b"v" * (40 << 20))
state.write_bytes(b"%d" % step + os.urandom(2 << 20))
sys.exit(0 if step == 3 else 1)
"""


@pytest.mark.ci
def test_a_run_moves_between_guests(tmp_path: Path) -> None:
    def run(node: str, name: str = "run7") -> subprocess.CompletedProcess[str]:
        outputs = str(tmp_path / "outputs")
        options = ("--name", name, "--dir", outputs, "--keep-last", "1", "--data-dir", str(fleet.nodes[node].folder))
        return spore("run", *options, "--", sys.executable, "-c", TRAINER, outputs)

    def rules(node: str) -> list[str]:
        return [row["rule"] for row in fleet.ask(node, "snapshots", name="run7")]

    with running(PAIR) as fleet:
        token = guest_token(fleet, "--write", "run7/*", "--quota", "60MiB")  # too small for two vocabularies
        join(fleet, token, "gpu1")
        refused = run("gpu1", "run8")
        assert "may not write" in refused.stderr
        assert not (tmp_path / "outputs/last.pt").exists()
        first = run("gpu1")
        assert first.returncode == 1, first.stderr
        fleet.kill("gpu1")
        shutil.rmtree(tmp_path / "outputs")

        join(fleet, token, "gpu2")
        for code in (1, 0):
            later = run("gpu2")
            assert later.returncode == code, later.stderr
        fleet.spore("b", "restore", "run7", str(tmp_path / "restored"))
        assert (tmp_path / "restored/last.pt").read_bytes()[:1] == b"3"
        assert (tmp_path / "restored/vocabulary.bin").read_bytes() == b"v" * (40 << 20)
        fleet.until(lambda: rules("a") == rules("b") == ["current", "protected", "protected"], "only the starts stay")
        fleet.until(lambda: "finished" in fleet.spore("a", "runs").stdout, "a hears that the run has finished")


SAVER = """
import os, pathlib, subprocess, sys
outputs, first, last = pathlib.Path(sys.argv[1]), int(os.environ["FIRST"]), int(os.environ["LAST"])
for step in range(first, last + 1):
    (outputs / "tmp").write_bytes(os.urandom(4 << 20))
    (outputs / "tmp").rename(outputs / f"step-{step}.ckpt")
    for old in outputs.glob("step-*"):
        if old.name != f"step-{step}.ckpt":
            old.unlink()
    subprocess.run([sys.executable, "-m", "node.cli", "wait", "watch/run7", "--copies", "2"], check=True)
sys.exit(1)
"""


@pytest.mark.slow
def test_a_guest_with_a_small_quota_restarts_from_zero_and_goes_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outputs = tmp_path / "outputs"

    def train(first: int, last: int, *more: str) -> str:
        monkeypatch.setenv("FIRST", str(first))
        monkeypatch.setenv("LAST", str(last))
        options = ("--name", "run7", "--dir", outputs, "--data-dir", fleet.nodes["gpu1"].folder)
        ran = spore("run", *options, *more, "--", sys.executable, "-c", SAVER, outputs)
        assert "its files are safe" in ran.stderr, ran.stderr
        assert "Traceback" not in ran.stderr, ran.stderr
        return ran.stderr

    with running(PAIR) as fleet:
        join(fleet, guest_token(fleet, "--write", "run7/*", "--quota", "14MiB"), "gpu1")  # three saves
        assert "protected" not in train(799, 800)
        told = train(1, 2, "--no-require-resume")
        (command,) = re.findall(r"use: spore (restore .*)", told)
        went_back = fleet.spore("gpu1", *shlex.split(command), check=False)
        assert not went_back.returncode, went_back.stderr
        assert [path.name for path in outputs.glob("step-*")] == ["step-800.ckpt"]
        fleet.spore("b", "restore", "run7", str(tmp_path / "restored"))
        assert (tmp_path / "restored/step-800.ckpt").read_bytes() == (outputs / "step-800.ckpt").read_bytes()
