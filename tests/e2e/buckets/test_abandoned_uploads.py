"""An agent aborts the unfinished uploads that it or a lost machine has left in a bucket."""

import os
from pathlib import Path

import pytest

from node.objectstore.uploads import MultipartUpload
from node.objectstore.values import InMemory
from node.reader.backups.layout import folder_of, part_key
from protocol.chunks import digest_of
from protocol.retention.unfinished_uploads import RESUMABLE_SECONDS
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.backups import ALONE, MIB, fleet_with
from tests.support.disks.trees import write
from tests.support.paths import ROOT
from tests.support.servers.buckets import s3_store
from tests.support.servers.gates import error

pytestmark = [pytest.mark.processes, pytest.mark.slow]

HURRY = """
from node.backup import unfinished
from protocol.retention import unfinished_uploads
unfinished.POLL_SECONDS = 0.1
unfinished_uploads.QUIET_SECONDS = -2
"""


def test_the_uploads_of_a_lost_machine_and_of_a_replaced_save_are_aborted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path / "site/sitecustomize.py", HURRY.encode())
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path / 'site'}:{ROOT}")
    top = tmp_path / "outputs"
    with s3_store() as store:
        url = store.new_bucket()
        with store.open(url) as bucket:
            lost = folder_of("watch/lost") + part_key(bytes(32))
            MultipartUpload(bucket, lost, InMemory(bytes(17 * MIB)), "v1").begin()
        store.gate.clock_seconds = 2 * RESUMABLE_SECONDS
        with fleet_with(store, {"url": url}, ALONE, trash_percent=0) as fleet:
            fleet.until(lambda: not store.unfinished(url), "the lost machine's upload is aborted", GENEROUS_SECONDS)
            store.gate.reset()
            write(top / "state.dat", first := os.urandom(17 * MIB))
            name = digest_of(first)[0].hex()
            store.gate.fail(10_000, error(400, "Broken"), lambda asked: name in asked.key and asked.size > MIB)
            fleet.ask("a", "watch", path=str(top), name="run", keep_last=1)
            fleet.ask("a", "snapshot", name="run", timeout_seconds=3)
            fleet.until(lambda: store.unfinished(url), "the upload has begun", GENEROUS_SECONDS)
            assert [asked for asked in store.gate.seen if asked.method == "DELETE" and "uploadId" in asked.query] == []
            write(top / "state.dat", os.urandom(17 * MIB))
            assert fleet.ask("a", "snapshot", name="run", timeout_seconds=GENEROUS_SECONDS)["durable"]
            fleet.until(lambda: not store.unfinished(url), "the replaced save's upload is aborted", GENEROUS_SECONDS)
