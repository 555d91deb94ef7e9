"""A live database that is larger than one part is sent while it is still being read."""

import pytest

from node.capture.live.capture import PART_BYTES
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.clusters.live_databases import CREATE, FILL, NAME, PATH, fetched, no_faults
from tests.support.components.live_files import dump_of, program

pytestmark = [pytest.mark.processes, pytest.mark.soak]


def test_a_first_snapshot_of_several_parts_outlives_its_node() -> None:
    with (
        running({"a": {}, "b": {}}, min_copies=1, copy_max="1 MiB") as fleet,
        program(fleet.nodes["a"].root / PATH) as writer,
    ):
        fleet.terminate("a")  # so that the first snapshot has all rows
        writer.path.parent.mkdir()
        writer.run(f"{CREATE}; {FILL.replace('2000', '120000')}")
        assert writer.path.stat().st_size > PART_BYTES
        started(fleet, "a")
        fleet.until(lambda: (fleet.where("b", NAME) or {}).get("stream"), "it is a stream", GENEROUS_SECONDS)
        assert fleet.ask("a", "wait", name=NAME, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
        no_faults(fleet)
        fleet.kill("a")
        assert dump_of(fetched(fleet, "b", NAME)) == writer.run("dump")
