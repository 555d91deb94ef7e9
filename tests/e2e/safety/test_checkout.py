"""`spore safe` on a real agent whose root is a git checkout."""

from __future__ import annotations

import json
import shlex

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, running
from tests.support.programs.checkouts import check_out, run_in

pytestmark = pytest.mark.processes


@pytest.mark.ci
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
