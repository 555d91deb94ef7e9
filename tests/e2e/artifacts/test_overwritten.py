"""A large file or a directory that is overwritten in place before it has left its machine, with the default limits."""

import os

import pytest

from protocol.fleet import Routing
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, lines, running, started

pytestmark = pytest.mark.processes
KINDS = {"kinds": {"set": {"folders": ["sets/*/"], "strategy": "broadcast"}}}


@pytest.mark.parametrize(
    ("path", "size_bytes"),
    [("models/best.pth", Routing().copy_max_bytes + 1), ("sets/last/weights", 3 << 20)],
    ids=["file", "directory"],
)
def test_an_overwritten_version_survives_a_kill_and_is_delivered(path: str, size_bytes: int) -> None:
    content = os.urandom(size_bytes)
    with running({"a": {}, "b": {}}, KINDS, only=("a",)) as fleet:
        file = fleet.nodes["a"].root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)

        def has_copy() -> bool:
            return [row["kept"] for row in fleet.ask("a", "risk")] == ["copy"]

        fleet.until(has_copy, "the version has a copy", GENEROUS_SECONDS)
        fleet.kill("a")
        with file.open("r+b") as saving:  # the next save begins, and its program deletes the remains
            saving.truncate(0)
        file.unlink()
        started(fleet, "a", "b")
        holds(fleet, "b", path, content)
        assert [line for line in lines(fleet, "a") if " lost: " in line] == []


@pytest.mark.main
def test_a_file_that_was_overwritten_is_copied_before_it_is_announced() -> None:
    with running({"a": {}, "b": {}}, only=("a",)) as fleet:
        file = fleet.nodes["a"].root / "models/best.pth"
        file.parent.mkdir(exist_ok=True)
        for size_bytes in (Routing().copy_max_bytes + 1, Routing().copy_max_bytes + 2):
            file.write_bytes(os.urandom(size_bytes))

            def rows(size_bytes: int = size_bytes) -> list[dict]:
                return [row for row in fleet.ask("a", "risk") if row["size"] == size_bytes]

            (row,) = fleet.until(rows, "the version is accepted", GENEROUS_SECONDS)
        assert row["kept"] == "copy"
        assert file.stat().st_nlink == 1
