"""What `spore run --to` costs, and what it does with a bucket's lifecycle rules and versions."""

import json
import re
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from node.backup.streams.live import PRUNE_SECONDS, QUIET_SECONDS
from node.base.ipc.client import Client
from tests.support.clusters.bucket_runs import Run
from tests.support.clusters.rented import Machine
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import Asked, Reply, error

pytestmark = [pytest.mark.system, pytest.mark.slow]

LOGGER = """
import itertools, pathlib, sys, time, zipfile
out = pathlib.Path(sys.argv[1])
out.mkdir(exist_ok=True)
with open(out / "train.log", "a") as log:
    for step in itertools.count():
        print("step", step, flush=True)
        print("step", step, file=log, flush=True)
        if (out.parent / "save").exists() and not (out / "step-1.pt").exists():
            with zipfile.ZipFile(out / "step-1.pt", "w") as file:
                file.writestr("data.pkl", bytes(1000))
        time.sleep(1)
"""


def is_expensive(asked: Asked) -> bool:
    """Whether a request is a listing, a write or a deletion."""
    return asked.method not in ("GET", "HEAD") or "prefix" in asked.query


def test_a_run_that_logs_makes_few_requests_and_its_save_does_not_wait(store: Store, tmp_path: Path) -> None:
    def has_document() -> bool:
        return any("/watch_solo-" in asked.key and asked.key.endswith(".gz") for asked in [*store.gate.seen])

    with Machine(tmp_path, store.env) as machine:
        machine.to = ("--to", store.new_bucket())
        machine.start("solo", [sys.executable, "-c", LOGGER, machine.outputs])
        machine.heard("step 10\n")
        store.gate.reset()
        time.sleep(PRUNE_SECONDS)  # with one pruning of each stream
        seen = [*store.gate.seen]
        counts = Counter(asked.method for asked in seen if is_expensive(asked))
        print(f"in {PRUNE_SECONDS:g} s: {len(seen)} requests; listings, writes and deletions: {counts}")
        assert counts.total() * 60 / PRUNE_SECONDS <= 30
        assert "warning" not in machine.said()
        with Client(machine.node_of("solo")) as client:
            assert "at risk" not in json.dumps(client.ask("status"))

        store.gate.reset()
        machine.until(has_document, "the logs are uploaded")
        time.sleep(3)
        store.gate.reset()
        (machine.outputs.parent / "save").touch()
        began = time.monotonic()
        machine.until(has_document, "the save is uploaded")
        assert time.monotonic() - began < QUIET_SECONDS / 4


def test_a_run_whose_save_is_archived_names_the_object_and_does_not_start(store: Store, tmp_path: Path) -> None:
    def archive(asked: Asked, forward: Callable[[], Reply]) -> Reply:
        if asked.method == "GET" and "/parts/" in asked.key:
            return error(403, "InvalidObjectState")
        reply = forward()
        if "prefix" in asked.query:
            reply.body = re.sub(rb"(/parts/.*?<StorageClass>)STANDARD", rb"\1GLACIER", reply.body, flags=re.DOTALL)
            reply.headers["content-length"] = str(len(reply.body))
        return reply

    url = store.new_bucket()
    with Machine(tmp_path / "1", store.env) as machine:
        run = Run(machine, url)
        run.start()
        run.save(100)
        run.end()
    store.gate.rule = archive
    with Machine(tmp_path / "2", store.env) as machine:
        assert machine.run("solo", ["true"], "--to", url) == 1
        assert re.search(r"/parts/\S+ is archived", machine.said())


def test_du_counts_old_versions_and_a_purge_frees_them(store: Store, tmp_path: Path) -> None:
    url = store.new_bucket()
    place = {"Bucket": url.removeprefix("s3://")}
    store.sdk.put_bucket_versioning(**place, VersioningConfiguration={"Status": "Enabled"})

    def billed() -> int:
        return sum(row["Size"] for row in store.sdk.list_object_versions(**place, Prefix=".spore/streams/")["Versions"])

    with Machine(tmp_path, store.env) as machine:
        run = Run(machine, url)
        run.start()
        run.save(1, 2)
        run.end()
        before = billed()
        store.gate.fail(10_000, error(403, "AccessDenied"), lambda asked: "versionId" in asked.query)
        assert "lifecycle rule" in run.spore("rm", "solo", "--purge", "--yes", code=1)
        assert json.loads(run.spore("du", "--json"))["bytes"] >= before
        store.gate.reset()
        run.spore("rm", "solo", "--purge", "--yes")
        assert "DeleteMarkers" not in store.sdk.list_object_versions(**place)
        assert billed() < before / 4
        assert json.loads(run.spore("du", "--json"))["bytes"] == 0
