"""Tests a real agent after a power cut that lost the unsynced end of its WAL but kept later manifest commits."""

import os
from pathlib import Path

import pytest

from storage.files import FileLayer
from storage.wal import format as fmt
from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, durable, holders, lines, running, written

pytestmark = pytest.mark.processes

PATH, NAME = "models/large.pth", "model/models/large.pth"


def cut_releases(folder: Path) -> int:
    """Remove the unsynced release entries at the end of a WAL, and return their number."""
    (segment,) = folder.glob("*.wal")
    with segment.open("r+b") as file:
        scanned = fmt.scan(fmt.Window(FileLayer(), file.fileno()), int(segment.stem, 16), segment.stat().st_size)
        frames = [frame for frame in scanned if isinstance(frame, fmt.Frame)]
        end = max(frame.end for frame in frames if frame.kind != fmt.RELEASE)
        file.truncate(end)
    return sum(frame.end > end for frame in frames)


def test_a_durable_file_that_its_user_deleted_just_before_the_cut_is_not_reported_as_lost() -> None:
    content = os.urandom(2 << 20)
    with running(copy_max="1 MiB") as fleet:
        file = written(fleet, "a", PATH, content)
        durable(fleet, "a", NAME)
        fleet.until(lambda: copies_below(fleet, "a", content) == [file], "its hard link is deleted", GENEROUS_SECONDS)
        file.unlink()
        fleet.until(lambda: holders(fleet, "a", NAME) == {"b", "c"}, "a no longer has it", GENEROUS_SECONDS)
        for node in fleet.nodes:
            fleet.kill(node)
        assert cut_releases(fleet.nodes["a"].folder / "wal") == 1
        fleet.start("a")  # before any peer that could confirm a copy
        fleet.until(lambda: not fleet.ask("a", "risk"), "nothing is at risk", GENEROUS_SECONDS)
        assert [line for line in lines(fleet, "a") if " lost: " in line] == []
        assert holders(fleet, "a", NAME) == {"b", "c"}
