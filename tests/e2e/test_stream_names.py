"""Every command shows a watched directory as one artifact, and never its parts."""

import os
from pathlib import Path

from tests.support.agents import GENEROUS_SECONDS, running
from tests.support.command_line import printed, spore

NAME = "watch/project"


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
        assert [row["name"] for row in printed("risk")] == [NAME]
        status = printed("status")
        assert (status["artifacts"], status["at_risk"]["artifacts"], status["survival"]["lost_artifacts"]) == (1, 1, 1)
        assert [row["name"] for row in fleet.ask("a", "safe", deadline_seconds=1)["lost"]] == [NAME]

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
        assert "add --yes" in spore("rm", NAME).stderr
        printed("rm", NAME, "--yes")
        fleet.until(lambda: not fleet.rows("a", "ls") + fleet.rows("b", "ls"), "it is deleted", GENEROUS_SECONDS)
        assert {path.name for path in project.iterdir()} == set(files)
