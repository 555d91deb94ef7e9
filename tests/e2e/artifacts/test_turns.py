"""Hosts that start with copies, or that change each other's directories, with real agents."""

import os
import shutil

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.disks.folders import write_folder

pytestmark = [pytest.mark.processes, pytest.mark.main]

KINDS = {"kinds": {"net": {"folders": ["nets/*/"], "strategy": "broadcast", "delete": "propagate"}}}
FILES = {"weights.dat": b"weights", "config.dat": b"config"}
NAME = "net/nets/first"


def visible_files(fleet, node):
    """List a root with `os.walk`, which skips a directory that the agent deletes meanwhile."""
    root = fleet.nodes[node].root
    paths = {os.path.relpath(f"{folder}/{name}", root) for folder, _, names in os.walk(root) for name in names}
    return {path for path in paths if not path.startswith(".spore/")}


def expect(fleet, node, paths):
    fleet.until(lambda: visible_files(fleet, node) == paths, f"{node} has {paths}", GENEROUS_SECONDS)


def test_a_copied_and_evaluated_directory_is_rotated_away_by_its_trainer():
    """The replica reaches b before b's own copy has settled, and c is the evaluator."""
    hosts = {"a": {}, "b": {"settle_seconds": 3}, "c": {}}
    with running(hosts, KINDS, only=("a", "c")) as fleet:
        saved = write_folder(fleet.nodes["a"].root / "nets/first", FILES)
        paths = {f"nets/first/{name}" for name in FILES}
        expect(fleet, "c", paths)
        write_folder(fleet.nodes["b"].root / "nets/first", FILES)
        started(fleet, "b")
        fleet.spore("b", "safe")
        expect(fleet, "b", paths)

        (fleet.nodes["c"].root / "nets/first/result.dat").write_bytes(b"result")
        fleet.until(lambda: len(fleet.ask("a", "versions", name=NAME)) == 2, "a knows the result", GENEROUS_SECONDS)
        shutil.rmtree(saved)
        for node in "abc":
            expect(fleet, node, set())
        assert fleet.rows("a", "matching", pattern="*") == []
