"""`spore safe` on a real agent whose root is a git checkout."""

import json
import shlex

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, running
from tests.support.programs.checkouts import check_out, run_in

pytestmark = pytest.mark.processes


@pytest.mark.main
def test_safe_names_only_unsaved_work_and_hidden_files():
    with running({"a": {}, "b": {}}, min_copies=1, ignore_files=["*.csv"]) as fleet:

        def unprotected(*options):
            said = fleet.spore("a", "safe", "--json", "--timeout", str(GENEROUS_SECONDS), *options, check=False)
            groups = {group["example"]: group for group in json.loads(said.stdout)["unprotected"]}
            assert said.returncode == bool(groups), said.stdout
            return groups

        root = fleet.nodes["a"].root
        check_out(root)
        run_in(root, "touch out.csv; git commit -qm more --allow-empty; echo edit > play.py")
        run_in(root, "mkdir ../disk; printf weights > ../disk/best.pth; ln -s ../disk models")
        groups = unprotected()
        assert groups.keys() == {".git/", "play.py", "models"}
        assert "main" in groups[".git/"]["why"]
        run_in(root, groups["models"]["remedy"])
        assert not unprotected("--ignore", "*.py", "--ignore", ".git/*")
        run_in(root, "git commit -qam edit; git push -q")
        assert not unprotected()
        assert copies_below(fleet, "b", b"weights")

        def remedies():
            return [row["remedy"] for row in fleet.ask("a", "status")["problems"] if row["subject"] == "notes [1]"]

        (root / "notes [1]").touch()
        assert unprotected().keys() == {"notes [1]"}
        (remedy,) = fleet.until(remedies, "the file is a problem", GENEROUS_SECONDS)
        fleet.spore("a", *shlex.split(remedy)[1:])
        fleet.until(lambda: not remedies(), "the file is ignored", GENEROUS_SECONDS)
        assert not unprotected()


@pytest.mark.main
def test_safe_names_unpushed_work_in_every_place(tmp_path):
    project = tmp_path / "project"
    nested = tmp_path / "former/deep/code"
    outer = tmp_path / "other/outer"
    for top in (project, nested, outer):
        top.mkdir(parents=True)
        check_out(top)
    with running({"a": {}, "b": {}}, min_copies=1) as fleet:

        def unprotected(*ignore):
            answer = fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS, ignore=ignore)
            paths = [group["example"] for group in answer["unprotected"]]
            assert answer["safe"] == (not paths), answer
            return sorted(paths)

        for top in (project, tmp_path / "former", outer / "src"):
            fleet.ask("a", "watch", path=str(top), name=top.name)
        run_in(project, "echo edit > play.py")
        assert not unprotected()  # the snapshot has the edit
        fleet.ask("a", "unwatch", name="former")
        run_in(project, "git stash -q")
        run_in(nested, "git commit -qm more --allow-empty")
        run_in(outer, "git commit -qm more --allow-empty")
        assert unprotected() == [f"{top}/.git/" for top in (nested, outer, project)]
        assert not unprotected("*/.git/*")
        run_in(project, "echo .git > .sporeignore")
        run_in(outer, "git push -q")
        assert unprotected() == [f"{nested}/.git/"]
