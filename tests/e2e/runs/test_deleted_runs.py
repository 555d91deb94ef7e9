"""Deletes and undeletes watched directories on real agents."""

import json
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, logged, running
from tests.support.disks.trees import write

pytestmark = pytest.mark.system


def watch(fleet: LocalFleet, node: str, folder: Path, text: str) -> None:
    write(folder / "notes.txt", text)
    fleet.spore(node, "watch", str(folder), "--name", "notes", "--wait")


def text_of(fleet: LocalFleet, name: str, target: Path) -> str:
    fleet.until(lambda: not fleet.spore("a", "restore", name, str(target), check=False).returncode, f"a has {name}")
    return (target / "notes.txt").read_text()


def remove(fleet: LocalFleet, node: str) -> None:
    fleet.until(lambda: not fleet.spore(node, "rm", "watch/*", "--yes", check=False).returncode, "rm is accepted")
    fleet.until(lambda: not fleet.ask("a", "watches"), "a hides the snapshots")
    fleet.until(lambda: json.loads(fleet.spore("a", "undelete", "--json").stdout), "a has committed the deletion")


@pytest.mark.main
def test_a_deleted_directory_is_restored_under_its_name_or_beside_its_successor(tmp_path: Path) -> None:
    with running({name: HOSTS[name] for name in "ab"}) as fleet:
        watch(fleet, "b", tmp_path / "notes", "first")
        fleet.spore("b", "unwatch", "notes")
        fleet.spore("b", "restore", "notes", "--hold", "paper")
        assert "held as paper" in fleet.spore("b", "rm", "watch/notes", "--yes", check=False).stderr
        fleet.spore("b", "restore", "notes", "--release", "paper")
        remove(fleet, "b")
        assert "watch/notes" not in fleet.spore("a", "ls").stdout
        (row,) = json.loads(fleet.spore("a", "undelete", "--json").stdout)
        assert (row["name"], row["reason"], round(row["expires_at"] - row["trashed_at"])) == (
            "watch/notes",
            "deleted",
            86_400,
        )
        assert fleet.spore("a", "undelete").stdout.splitlines()[1].startswith("watch/notes")
        fleet.spore("a", "undelete", "notes")
        assert text_of(fleet, "notes", tmp_path / "undeleted") == "first"

        remove(fleet, "a")
        fleet.until(lambda: not fleet.ask("b", "watches"), "b hides the snapshots")
        watch(fleet, "b", tmp_path / "notes", "second")  # the same directory starts a new line
        assert text_of(fleet, "notes", tmp_path / "second") == "second"
        (row,) = json.loads(fleet.spore("a", "undelete", "watch/notes", "--json").stdout)
        assert text_of(fleet, row["restored_as"], tmp_path / "beside") == "first"
        assert text_of(fleet, "notes", tmp_path / "still") == "second"
        assert json.loads(fleet.spore("a", "undelete", "--json").stdout) == []


def test_a_watch_that_returns_after_the_deletion_stays_protected_beside_the_new_owner(tmp_path: Path) -> None:
    with running({name: HOSTS[name] for name in "abc"}) as fleet:
        watch(fleet, "c", tmp_path / "old", "old")
        fleet.terminate("c")
        remove(fleet, "a")
        watch_later = ("watch", str(write(tmp_path / "new/notes.txt", "new").parent), "--name", "notes")
        fleet.until(lambda: not fleet.ask("b", "watches"), "b hides the snapshots")
        fleet.spore("a", *watch_later)
        fleet.until(lambda: fleet.ask("b", "watches"), "b knows the new directory")
        write(tmp_path / "old/notes.txt", "old, edited")
        fleet.start("c")
        logged(fleet, "c", "watch_deleted", "is watched again as notes-")
        (name,) = [row["name"] for row in fleet.ask("c", "watches") if row["watched"]]
        assert fleet.ask("c", "snapshot", name=name, timeout_seconds=GENEROUS_SECONDS)["durable"]
        assert text_of(fleet, name, tmp_path / "moved") == "old, edited"
        assert text_of(fleet, "notes", tmp_path / "current") == "new"


def test_a_deleted_directory_without_copies_is_not_at_risk(tmp_path: Path) -> None:
    with running({name: HOSTS[name] for name in "ab"}) as fleet:
        fleet.terminate("b")
        fleet.spore("a", "watch", str(write(tmp_path / "notes/notes.txt", "text").parent))
        fleet.until(lambda: fleet.ask("a", "risk"), "the snapshot is at risk")
        fleet.spore("a", "unwatch", "notes", check=False)
        remove(fleet, "a")
        assert fleet.ask("a", "risk") == fleet.ask("a", "risk", cluster=True) == []
        assert "notes.txt" in fleet.ask("a", "safe", deadline_seconds=5)["why"]  # it is the only copy now
        fleet.spore("a", "unwatch", "--forget", str(tmp_path / "notes"))
        assert fleet.ask("a", "safe", deadline_seconds=5)["safe"]
