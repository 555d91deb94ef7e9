"""Every command shows a watched directory as one artifact, and never its parts."""

import os
import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.components.command_line import printed, spore

pytestmark = pytest.mark.system

NAME = "watch/project"


@pytest.mark.main
def test_a_watched_directory_is_one_artifact_in_every_command(tmp_path, monkeypatch):
    project = tmp_path / "project"
    project.mkdir()
    files = {"notes.txt": b"notes", "large.bin": os.urandom(9 << 20)}
    for name, content in files.items():
        (project / name).write_bytes(content)
    monkeypatch.chdir(tmp_path)
    with running({"a": {"provider": "one"}, "b": {"provider": "two"}}, only=("a",)) as fleet:
        monkeypatch.setenv("SPORE_DIR", str(fleet.nodes["a"].folder))
        printed("watch", project)
        assert spore("wait", NAME, "--copies", "1", "--timeout", "4").exit_code == 1
        fleet.until(lambda: fleet.ask("a", "watches")[0]["snapshot"], "the first snapshot", GENEROUS_SECONDS)
        assert [row["name"] for row in printed("risk")] == [NAME]
        status = printed("status")
        assert (status["artifacts"], status["at_risk"]["artifacts"], status["survival"]["lost_artifacts"]) == (1, 1, 1)
        assert [row["name"] for row in fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)["lost"]] == [NAME]

        fleet.start("b")
        (project / "late.txt").write_bytes(files.setdefault("late.txt", b"written just before the wait"))
        assert printed("wait", project, "--copies", "1", "--timeout", GENEROUS_SECONDS)["name"] == NAME
        (row,) = printed("ls")
        assert (row["name"], row["size"], row["folder"]) == (NAME, sum(map(len, files.values())), True)
        assert "b" in {holder["node"] for holder in printed("where", "project/")["holders"]}
        assert printed("pin", NAME, "--node", "b")["pinned"]
        assert printed("plan", NAME)["pinned"] == ["b"]
        synced = printed("sync", NAME, "--to", "b")
        assert (synced["moved"] + synced["there"], synced["left"]) == (1, [])
        assert "`spore restore project`" in spore("broadcast", NAME).stderr
        for words in (
            ["events"],
            ["age"],
            ["recommend"],
            ["versions", NAME],
            ["risk", "--cluster"],
            ["ls", f"{NAME}/"],
        ):
            result = spore(*words, "--json")
            assert (result.exit_code, "spore-part" in result.output, "spore-index" in result.output) == (
                0,
                False,
                False,
            )

        assert spore("get", NAME).exit_code == 2  # ./project exists
        printed("get", NAME, "-o", "copy", "--dir", fleet.nodes["b"].folder)
        assert {path.name: path.read_bytes() for path in Path("copy").iterdir()} == files

        assert "spore unwatch project" in spore("rm", NAME, "--yes").stderr
        printed("unwatch", "project")
        fleet.ask("a", "watch", path=str(Path("copy").resolve()), name="project/host-1")  # a run's second host
        printed("wait", f"{NAME}/host-1", "--copies", "1")
        printed("unwatch", "project/host-1")
        assert "add --yes" in spore("rm", NAME).stderr
        printed("rm", NAME, "--yes")
        fleet.until(lambda: not fleet.rows("a", "ls") + fleet.rows("b", "ls"), "it is deleted", GENEROUS_SECONDS)
        assert {path.name for path in project.iterdir()} == set(files)


def test_a_live_database_and_a_log_in_a_users_kind_are_listed_once_and_can_be_undeleted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    hosts = {"a": {"provider": "one"}, "b": {"provider": "two"}}
    with running(hosts, {"kinds": {"out": {"paths": ["out/**"]}}}) as fleet:
        monkeypatch.setenv("SPORE_DIR", str(fleet.nodes["a"].folder))
        folder = fleet.nodes["a"].root / "out"
        folder.mkdir()
        names = ["out/out/large.db", "out/out/small.db", "out/out/train.log"]
        with ExitStack() as stack:
            print("step 1", file=stack.enter_context((folder / "train.log").open("w")), flush=True)
            for name, size in (("large.db", 9 << 20), ("small.db", 100)):
                database = stack.enter_context(closing(sqlite3.connect(folder / name)))
                database.executescript(f"pragma journal_mode=wal; create table t as select randomblob({size}) as x")
            for name in names:
                printed("wait", folder / Path(name).name, "--copies", "1", "--timeout", GENEROUS_SECONDS)
            rows = sorted(printed("ls"), key=lambda row: row["name"])
            assert [row["name"] for row in rows] == names == [row["name"] for row in fleet.ask("a", "browse")]
            assert rows[0]["size"] == printed("get", "large.db")["size"] == Path("large.db").stat().st_size
            assert (rows[0]["stream"], printed("where", names[0])["durable"]) == (True, True)
            assert printed("get", "--newest", "out/out/*", "-o", "newest")["name"] in names[:2]
        (folder / "large.db").unlink()
        fleet.until((fleet.nodes["b"].root / "out/large.db").exists, "b has the file", GENEROUS_SECONDS)
        printed("rm", names[0])
        fleet.until(lambda: not fleet.rows("b", "ls", glob=names[0]), "it is deleted", GENEROUS_SECONDS)
        fleet.until(lambda: printed("undelete", "--list", names[0]), "it is in the trash", GENEROUS_SECONDS)
        assert printed("undelete", names[0])[0]["restored_as"] == names[0]
