"""A running agent keeps its root's catalog equal to what the root stores."""

import shutil

import pytest

from node.reader.catalog import CATALOG, journal_names
from node.reader.store import Reader
from protocol.values import State
from tests.support.clusters.agents import durable, running, started, written

pytestmark = pytest.mark.system


@pytest.mark.main
def test_the_catalog_follows_deletions_and_returns_after_it_was_lost():
    with running({"a": {}, "b": {}}) as fleet:
        root = fleet.nodes["b"].root

        def describes(*files):
            def is_equal():
                reader = Reader([root])
                names = {each.name for each in reader.records.values() if each.state is State.LIVE}
                return names == {f"model/models/{file}" for file in files} and len(journal_names(root)) == 1

            fleet.until(is_equal, f"the catalog has {files}")

        for file in ("one.pt", "two.pt"):
            written(fleet, "a", f"models/{file}", file.encode())
            durable(fleet, "a", f"model/models/{file}")
        describes("one.pt", "two.pt")
        fleet.spore("a", "rm", "model/models/one.pt", "--yes")
        describes("two.pt")
        fleet.kill("b")
        shutil.rmtree(root / CATALOG)  # as release 0.4.0 leaves a root
        started(fleet, "b")
        describes("two.pt")
        shutil.rmtree(root / CATALOG)
        written(fleet, "a", "models/three.pt", b"three")
        describes("two.pt", "three.pt")


@pytest.mark.soak
def test_new_files_are_only_appended_and_outdated_lines_cause_a_rewrite():
    folder = "/".join(["training", *["long" * 50] * 4])  # so that few files fill a journal
    paths = [f"{folder}/{number}.npz" for number in range(800)]
    with running({"a": {}, "b": {}}) as fleet:
        roots = [node.root for node in fleet.nodes.values()]
        fleet.until(lambda: all(map(journal_names, roots)), "both nodes have a journal")
        first = list(map(journal_names, roots))

        def write_all(version):
            for path in paths:
                written(fleet, "a", path, f"{version} {path}".encode())
            fleet.spore("a", "safe", "--deadline", "100")

        write_all(0)
        fleet.until(lambda: all(len(Reader([root]).records) == len(paths) for root in roots), "all are described")
        assert list(map(journal_names, roots)) == first
        write_all(1)
        write_all(2)
        fleet.until(lambda: first[0][0] not in journal_names(roots[0]), "the journal is rewritten")
