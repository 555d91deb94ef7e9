"""Streams that releases 0.3.0 to 0.6.0 wrote: a watched directory, a live database and a directory of many files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from node.commands.restore import restore
from tests.support.clusters import live_databases as live
from tests.support.clusters import many_files as many
from tests.support.clusters import released
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.clusters.versions import runs
from tests.support.components.live_files import dump_of, program
from tests.support.disks.folders import write_folder
from tests.support.disks.trees import contents
from tests.support.paths import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.release("upgrades")]


@pytest.mark.ci
@pytest.mark.slow(cases=["8068889", "679cbc4", "6661125", "4bfd290"])
@pytest.mark.parametrize(
    "commit",
    [
        released.WITH_STREAMS,
        released.BEFORE_HOLDS,
        released.BEFORE_CATALOG,
        released.BEFORE_ROLES,
        released.BEFORE_AGES,
    ],
    ids=lambda commit: commit[:7],
)
def test_streams_reach_an_upgraded_node_and_open_on_a_holder_that_is_upgraded_after_a_kill(
    commit: str, tmp_path: Path
) -> None:
    code = released.unpacked(tmp_path / "code", commit=commit)
    watched = write_folder(tmp_path / "run", {"log.txt": b"step 1", "state/weights": os.urandom(5 << 20)})
    folder = write_folder(tmp_path / "set", many.FILES)
    with running(sections=live.KINDS, only=("c",), copy_max="1 MiB") as fleet:
        released.keep_released(fleet, code, "a", "b")
        started(fleet, "a", "b")
        assert [runs(fleet, node) for node in "abc"] == [code, code, ROOT]
        fleet.ask("a", "watch", path=str(watched), name="run")
        assert fleet.ask("a", "snapshot", name="run", timeout_seconds=GENEROUS_SECONDS)["durable"]
        with program(fleet.nodes["a"].root / live.PATH) as writer:
            writer.path.parent.mkdir()
            for statements in (f"{live.CREATE}; {live.FILL}", live.PLAY):
                writer.run(statements)
                live.acknowledged(fleet)
            rows = writer.run("dump")
        digest = many.saved(fleet, "a", folder)
        for node in "bc":
            many.knows(fleet, node, digest)
            assert [row.get("stream") for row in fleet.rows(node, "ls")] == [True] * 3

        for node in "abc":
            fleet.kill(node)
        released.upgrade(fleet, "b")
        for node in "bc":  # each one alone, so that it reads its own disk
            started(fleet, node)
            restore(fleet.nodes[node].folder, "run", tmp_path / node)
            assert contents(tmp_path / node) == contents(watched)
            assert dump_of(live.fetched(fleet, node, live.NAME)) == rows
            assert many.archive_of(fleet, node, many.NAME) == many.hash_of(folder)
            fleet.kill(node)
