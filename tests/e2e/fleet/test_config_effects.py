"""`spore config` counts the files that a change deletes or strands before it publishes, and asks on a terminal."""

import json
import os
import pty
import sqlite3
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME
from node.config.editing import with_value, without_value
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, started
from tests.support.components.command_line import spore
from tests.support.disks.folders import write_folder

pytestmark = pytest.mark.processes
DAY_SECONDS = 86_400
KINDS = {
    "game": {"paths": ["games/*.db"], "namespace": "node", "snapshot": "sqlite"},
    "out": {"paths": ["out/**"]},
    "net": {"paths": ["nets/*.pt"]},
    "step": {"folders": ["steps/*/"]},
}
AGES_DAYS = {
    "out/old/1.txt": 10,
    "out/old/2.txt": 3,
    "out/new.txt": 0,
    "nets/step-1.pt": 10,
    "nets/step-2.pt": 9,
    "steps/a/weights": 0,
    "games/old.db": 3,
    "games/new.db": 0,
}
NAMES = len(AGES_DAYS)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFleet]:
    with LocalFleet(tmp_path_factory.mktemp("fleet"), {"a": {}, "b": {}}, ROUTING, {"kinds": KINDS}) as cluster:
        root = cluster.nodes["b"].root
        write_folder(root, {path: b"" if path.endswith(".db") else path.encode() for path in AGES_DAYS})
        for path in root.glob("games/*.db"):
            with closing(sqlite3.connect(path)) as database:
                database.execute(f"CREATE TABLE {path.stem}_games(moves)")
        for path, days in AGES_DAYS.items():
            os.utime(root / path, (time.time() - days * DAY_SECONDS,) * 2)
        started(cluster)
        cluster.spore("b", "safe")
        cluster.until(lambda: len(listed(cluster)) == NAMES, "all files are listed", GENEROUS_SECONDS)
        yield cluster


def listed(fleet: LocalFleet) -> list[str]:
    return [row["name"] for row in fleet.rows("a", "ls") if row["state"] == "live"]


def hosts_file(fleet: LocalFleet) -> str:
    return (fleet.nodes["a"].folder / HOSTS_FILE_NAME).read_text()


def counts(output: str) -> list[tuple[str, str, int]]:
    return [(row["kind"], row["effect"], row["artifacts"]) for row in json.loads(output)["effects"]]


def answered(fleet: LocalFleet, answer: str, *words: str) -> tuple[int, str]:
    """Run `spore config` on a terminal, and return its exit code and output."""
    ours, theirs = pty.openpty()
    with open(ours, "r+b", buffering=0) as terminal, open(theirs, "r+b", buffering=0) as stream:
        terminal.write(f"{answer}\n".encode())
        command = fleet.command("a", "config", *words)
        done = subprocess.run(command, stdin=stream, stdout=stream, stderr=stream, check=False)
        stream.write(b"END")
        shown = b""
        while not shown.endswith(b"END"):
            shown += terminal.read(65_536)
    return done.returncode, shown.decode()


@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        ("out.expire_after", "30d", []),
        ("out.expire_after", "5d", [("out", "deleted", 1)]),
        ("game.expire_after", "1d", [("game", "deleted", 1)]),
        ("net.expire_after", "1d", [("net", "deleted", 1)]),  # the newest checkpoint stays
        ("net", "{paths: [nets/*.pt], expire_after: 1d, expire_newest: true}", [("net", "deleted", 2)]),
        ("out.paths", "[out/**, more/**]", []),
        ("out.paths", "[out/*]", [("out", "stranded", 2)]),
        ("out.namespace", "node", [("out", "stranded", 3)]),
        ("out", None, [("out", "stranded", 3)]),
        ("out", "{folders: [out/*/], paths: [out/*]}", [("out", "stranded", 2)]),
        ("game.paths", "[games/new.db, out/new.txt]", [("game", "stranded", 1), ("out", "stranded", 1)]),
        ("step.folders", "[steps/b*/]", [("step", "stranded", 1)]),
    ],
)
def test_a_diff_counts_the_affected_files(fleet: LocalFleet, key: str, value: str | None, expected: list) -> None:
    keys = ("kinds", *key.split("."))
    text = with_value(hosts_file(fleet), keys, value) if value else without_value(hosts_file(fleet), keys)
    done = spore("config", "diff", "-", "--json", "--dir", fleet.nodes["a"].folder, input=text.encode())
    assert counts(done.stdout) == expected


@pytest.mark.main
def test_a_terminal_is_asked_and_a_script_is_warned(fleet: LocalFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    before = hosts_file(fleet)
    code, shown = answered(fleet, "", "set", "kinds.out.expire_after", "90m")
    assert "expire_after is 90 minutes, which deletes the copies of 2 existing files" in shown
    assert (code, hosts_file(fleet)) == (1, before)
    monkeypatch.setenv("VISUAL", "sed -i s/.out.:/renamed:/")
    code, shown = answered(fleet, "n", "edit")
    assert "removed or renamed, which strands 3 existing files" in shown
    assert (code, hosts_file(fleet)) == (1, before)
    os.unlink(shown.split("your edit is kept in ")[1].split(":")[0])

    assert answered(fleet, "y", "set", "kinds.net.paths", "[other/*]")[0] == 0
    assert answered(fleet, "n", "set", "kinds.step.folders", "[steps/b*/]", "--yes")[0] == 0
    assert "existing" not in fleet.spore("a", "config", "rollback", "1").stderr

    for kind, window in (("out", "5d"), ("game", "1d")):
        done = fleet.spore("a", "config", "set", f"kinds.{kind}.expire_after", window, "--json")
        assert counts(done.stdout) == [(kind, "deleted", 1)]
        assert f"warning: kind {kind}: expire_after" in done.stderr
    fleet.until(lambda: len(listed(fleet)) == NAMES - 2, "the counted files have expired", GENEROUS_SECONDS)
    assert {"out/out/old/1.txt", "game/b/games/old.db"}.isdisjoint(listed(fleet))
