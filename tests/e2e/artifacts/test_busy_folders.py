"""Tests that a dataset directory with an open file leaves its machine, with the default settings."""

import os

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.disks.folders import read_folder, write_folder

pytestmark = [pytest.mark.processes, pytest.mark.slow]

KINDS = {"kinds": {"set": {"folders": ["sets/*/"], "namespace": "node", "replicas": "synced"}}}
LARGE = 32 << 20


def test_a_directory_with_an_open_file_is_sent_periodically_and_before_the_exit() -> None:
    files = {"a.json": b"1", "rows.dat": os.urandom(LARGE)}
    with running(sections=KINDS) as fleet:
        folder = write_folder(fleet.nodes["a"].root / "sets/first", files)
        whole = fleet.nodes["b"].root / "synced/a/sets/first"
        torn = whole.with_name("first~incomplete")

        def add_row() -> None:
            rows.write(b"row")
            files["rows.dat"] += b"row"

        def await_copy(path) -> None:
            fleet.until(lambda: path.exists() and read_folder(path) == files, f"b has {path.name}", GENEROUS_SECONDS)

        with (folder / "rows.dat").open("ab", buffering=0) as rows:
            await_copy(torn)
            assert fleet.spore("a", "safe", check=False).returncode == 1
            sent_bytes = fleet.ask("a", "status")["sent_bytes"]
            add_row()
            await_copy(torn)
            assert fleet.ask("a", "status")["sent_bytes"] - sent_bytes < LARGE / 4
            assert os.listdir(folder.parent) == ["first"]
            add_row()
            assert fleet.terminate("a") != 0
            await_copy(torn)
            assert not whole.exists()
        fleet.start("a")
        await_copy(whole)
        fleet.until(lambda: not torn.exists(), "the whole version has replaced the copy", GENEROUS_SECONDS)
        fleet.spore("a", "safe")
