"""A run whose bucket fails during the final upload, and during the restore of the next attempt."""

import os
import threading
from pathlib import Path

import psutil
import pytest

from node.run.progress import UploadProgress
from tests.support.clusters.rented import SECONDS_MAX, Machine
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import error

pytestmark = pytest.mark.processes

SIZE_BYTES = 40 << 20
UNAVAILABLE = error(503, "ServiceUnavailable")


def test_the_upload_has_progress_within_one_file_and_the_restore_outlasts_an_outage(
    store: Store, tmp_path: Path
) -> None:
    url = store.new_bucket()
    weights = tmp_path / "weights.dat"
    weights.write_bytes(os.urandom(SIZE_BYTES))
    seen = threading.Event()

    def held_back(asked, forward):
        seen.wait(SECONDS_MAX)
        return forward()

    store.gate.fail(1, held_back, lambda asked: asked.method == "PUT" and asked.query.get("partNumber") == "2")
    with Machine(tmp_path / "1", store.env | {"SPORE_TO": url}) as first:
        first.start("solo", ["sh", "-c", 'cp "$0" "$1"; echo saved; exit 3', weights, first.outputs]).heard("saved\n")
        poll = UploadProgress(next(first.data.glob("runs/solo-*")))
        try:
            first.until(lambda: poll().done > SIZE_BYTES / 8, "a part of the file has left")
            assert SIZE_BYTES <= poll().total < 1.1 * SIZE_BYTES
        finally:
            seen.set()
        assert first.wait() == 3, first.said()

    def is_late_range(asked) -> bool:
        return int(asked.headers.get("range", "bytes=0-")[len("bytes=") :].partition("-")[0]) >= SIZE_BYTES / 2

    store.gate.fail(10**6, UNAVAILABLE, is_late_range)
    with Machine(tmp_path / "2", store.env | {"SPORE_TO": url}) as second:
        command = ["cmp", weights, second.outputs / "weights.dat"]
        assert second.run("solo", command, "--same-run", "--wait", 1, "--force") == 1, second.said()
        assert f"cannot be restored: {url}" in second.said()
        store.gate.seen.clear()
        second.start("solo", command, "--same-run").heard(f"waiting up to 120 s: {url}")
        store.gate.rule = lambda asked, forward: forward()
        assert second.wait() == 0, second.said()
        (key,) = {asked.key for asked in store.gate.seen if is_late_range(asked)}
        assert not any(
            asked.headers.get("range", "").startswith("bytes=0-") for asked in store.gate.seen if asked.key == key
        )


def test_a_mistyped_bucket_leaves_no_node_on_a_new_machine(store: Store, tmp_path: Path) -> None:
    with Machine(tmp_path / "1", store.env | {"SPORE_TO": "s3://mistyped"}) as machine:
        assert machine.run("solo", ["true"]) == 1, machine.said()
        assert "s3://mistyped" in machine.said()
        assert not (machine.data / "runs").exists()
        assert not [each for each in psutil.process_iter(["cmdline"]) if str(machine.data) in str(each.info["cmdline"])]
