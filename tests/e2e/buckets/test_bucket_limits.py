"""Tests what an agent and `spore adopt` say and do when a store lacks a feature or a version."""

import json
import os
from dataclasses import replace
from unittest.mock import patch

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, logged, written
from tests.support.clusters.backups import ALONE, LONG, bucket_of, fleet_with
from tests.support.servers import imitations
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import Asked, Reply, error

pytestmark = pytest.mark.processes


@pytest.mark.main
def test_weaker_guarantees_are_reported_and_the_newest_version_is_restored(store: Store) -> None:
    url = store.new_bucket()
    store.gate.rule = lambda asked, passed_on: imitations.archived(
        asked, lambda: imitations.without_conditions(asked, passed_on)
    )
    with fleet_with(store, {"url": url, "folder": "outputs", "storage_class": "STANDARD_IA"}, ALONE) as fleet:
        for content in (b"old", b"new"):
            written(fleet, "a", "outputs/best.pt", content)
            fleet.spore("a", "safe", "--outside", "--deadline", LONG)
            if content == b"old":  # leave only the readable key, as 0.6.0 did
                (kept,) = store.sdk.list_objects_v2(Bucket=url[5:], Prefix=".spore/versions/")["Contents"]
                store.sdk.delete_object(Bucket=url[5:], Key=kept["Key"])
        logged(fleet, "a", "external_unconditional")
        logged(fleet, "a", "external_limited", "cannot copy objects")
        logged(fleet, "a", "external_limited", "/.spore/newer/best.pt/")
    store.gate.reset()
    assert store.sdk.head_object(Bucket=url[5:], Key="best.pt")["StorageClass"] == "STANDARD_IA"
    with fleet_with(store, {"url": url, "folder": "outputs"}, {"x": {}}) as fleet, patch.dict(os.environ, store.env):
        fleet.spore("x", "adopt", url)
        restored = fleet.nodes["x"].root / "outputs/best.pt"
        fleet.until(restored.exists, "the file is restored", GENEROUS_SECONDS)
        assert restored.read_bytes() == b"new"


@pytest.mark.slow
def test_a_rejected_version_is_not_sent_in_a_loop_and_adopt_tells_that_it_is_newer(store: Store) -> None:
    def is_second(asked: Asked) -> bool:
        return asked.method == "PUT" and asked.size == len(b"the second")

    def begun_later(asked: Asked, passed_on: imitations.Forward) -> Reply:
        reply = passed_on()
        return replace(reply, body=reply.body.replace(b"<Initiated>2010", b"<Initiated>2210"))  # moto's fixed date

    url, hosts = store.new_bucket(), {"a": {}, "b": {"excluded": True}}
    store.gate.fail(10**6, error(400, "Broken"), is_second)
    with fleet_with(store, {"url": url}, hosts) as fleet:
        for name in ("known", "unfinished"):
            written(fleet, "a", f"models/{name}.pt", name.encode() * 3)
        fleet.spore("a", "safe", "--outside", "--deadline", LONG)
        written(fleet, "a", "models/known.pt", b"the second")
        fleet.until(lambda: any("400 Broken" in bucket_of(fleet, n)["why"] for n in hosts), "told", GENEROUS_SECONDS)
        store.gate.seen.clear()
        assert fleet.spore("a", "safe", "--outside", "--deadline", "5", check=False).returncode == 1
        assert sum(map(is_second, store.gate.seen)) <= 2 * 4  # pauses of 2, 4 and 8 s on both nodes
        store.sdk.create_multipart_upload(Bucket=url[5:], Key="model/models/unfinished.pt")
        store.gate.fail(9, begun_later, lambda asked: "uploads" in asked.query)
        fleet.kill("a")
        fleet.until(lambda: fleet.ask("b", "status")["members"]["alive"] == 1, "a is dead", GENEROUS_SECONDS)
        with patch.dict(os.environ, store.env):
            done = fleet.spore("b", "adopt", url, "--json")
    assert [row["newer"] for row in json.loads(done.stdout)] == [
        "a wrote a newer version",
        f"the upload of a newer version to {url}/model/models/unfinished.pt did not finish",
    ]
    assert "known.pt may be outdated" in done.stderr
