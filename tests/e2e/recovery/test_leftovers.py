"""A starting agent removes what its own crash has left in the root, and keeps all other unknown content."""

import os
import sqlite3
from contextlib import closing

import pytest

from node.agent.recovery.leftovers import ARRIVALS
from node.reader.catalog import encode_line, file_entry
from tests.support.clusters.agents import GENEROUS_SECONDS, logged, running
from tests.support.disks.trees import write

pytestmark = pytest.mark.system


@pytest.mark.main
@pytest.mark.parametrize(
    ("crash", "loses_manifest", "is_kept"),
    [
        ("before the unlink", False, False),
        ("before the unlink", True, False),
        ("before the commit", False, False),
        ("before the commit", True, True),
        ("none: the root was rolled back", False, True),
    ],
)
def test_only_a_file_that_this_manifest_has_handled_is_a_leftover(tmp_path, crash, loses_manifest, is_kept):
    write(tmp_path / "notes/plan", os.urandom(200_000))
    with running({"home": {}, "gpu": {"excluded": True}}) as fleet:
        home = fleet.nodes["home"]
        fleet.spore("gpu", "watch", str(tmp_path / "notes"), "--name", "notes")
        assert fleet.ask("gpu", "snapshot", name="notes", timeout_seconds=GENEROUS_SECONDS)["durable"]
        fleet.kill("gpu")
        fleet.terminate("home")
        leftover = max(home.root.glob(".spore/versions/*"), key=os.path.getsize)
        unknown = leftover.with_name("a" * 64)
        unknown.write_bytes(b"from another disk")
        with closing(sqlite3.connect(home.folder / "manifest.db")) as manifest, manifest:
            manifest.execute("DELETE FROM places WHERE digest = ?", [bytes.fromhex(leftover.name)])
            manifest.execute("DELETE FROM records WHERE digest = ?", [bytes.fromhex(leftover.name)])
        if crash == "before the unlink":
            (home.folder / ARRIVALS).unlink()
            removal = encode_line(1_000_000, file_entry(str(leftover.relative_to(home.root))))
            for journal in home.root.glob(".spore/catalog/*"):
                lines = journal.read_bytes().splitlines(keepends=True)
                journal.write_bytes(b"".join(line for line in lines if leftover.name.encode() not in line) + removal)
        elif crash == "before the commit":
            for journal in home.root.glob(".spore/catalog/*"):
                lines = journal.read_text().splitlines(keepends=True)
                journal.write_text("".join(line for line in lines if leftover.name not in line))
        if loses_manifest:
            for file in home.folder.glob("manifest.db*"):
                file.unlink()
        fleet.start("home")
        assert (leftover.exists(), unknown.exists()) == (is_kept, True)
        logged(fleet, "home", "root_not_imported", f"has {1 + is_kept} stored files")
