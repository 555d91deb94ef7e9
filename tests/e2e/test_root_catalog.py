"""A running agent keeps its root's catalog equal to what the root stores."""

import shutil

from node.reader.catalog import CATALOG, journal_names
from node.reader.store import Reader
from protocol.values import State
from tests.support.agents import durable, running, started, written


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
