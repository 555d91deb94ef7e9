"""A watch gets a name whose snapshots its directory does not displace."""

from pathlib import Path
from typing import Any

import pytest

from node.base.ipc.errors import CommandError
from protocol.errors import Code
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.disks.trees import write
from tests.support.error_codes import raises_code

pytestmark = pytest.mark.system


@pytest.mark.main
def test_a_name_continues_only_in_the_directory_that_has_its_newest_snapshot(tmp_path: Path) -> None:
    first = write(tmp_path / "first/notes/a.txt", "first").parent
    second = write(tmp_path / "second/notes/a.txt", "second").parent
    with running({"a": {}}) as fleet:

        def watch_once(folder: Path, **options: Any) -> str:
            """Watch a directory until it has the newest snapshot of its name, and return that name."""
            name: str = fleet.ask("a", "watch", path=str(folder), **options)["name"]
            fleet.until(lambda: is_committed(name), "the snapshot is committed", GENEROUS_SECONDS)
            fleet.ask("a", "unwatch", name=name)
            return name

        def is_committed(name: str) -> bool:
            return any(row["name"] == name and not row["pending"] for row in fleet.ask("a", "watches"))

        assert watch_once(first) == "notes"
        assert watch_once(first) == "notes"
        assert watch_once(second) == "notes-a"
        with raises_code(CommandError, Code.CONFLICT):
            watch_once(second, name="notes")
        with raises_code(CommandError, Code.INVALID_NAME):
            watch_once(second, name="n" * 201)
        assert watch_once(second, name="notes", force=True) == "notes"
        with raises_code(CommandError, Code.CONFLICT):
            watch_once(first, name="notes")
