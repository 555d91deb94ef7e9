"""Tests one node with a bucket over several runs: local eviction, an emptied bucket, and a reused prefix."""

import json
import signal
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, holds, lines, logged, signalled, written
from tests.support.clusters.backups import ALONE, LONG, MIB, arrived, fleet_with, readable
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.processes


def safe(fleet: LocalFleet, *more: str) -> str:
    return fleet.spore("a", "safe", "--deadline", LONG, *more).stdout


def empty(store: Store, url: str, below: str = "") -> None:
    for key in store.contents(url):
        if key.startswith(below):
            store.sdk.delete_object(Bucket=url[5:], Key=key)


@pytest.mark.slow
def test_files_that_a_job_deletes_or_replaces_are_evicted_once_the_bucket_has_them(store: Store) -> None:
    url, kinds = store.new_bucket(), {"kinds": {"output": {"copy_max": "2 MiB", "versions": 1}}}
    small, large, *states = (bytes([n]) * size * MIB for n, size in enumerate((1, 3, 1, 1)))
    with fleet_with(store, {"url": url, "folder": "outputs"}, ALONE, sections=kinds) as fleet:
        written(fleet, "a", "outputs/last.pt", states[0])
        safe(fleet, "--outside")
        store.gate.down = True
        files = [written(fleet, "a", f"outputs/{len(content)}.pt", content) for content in (small, large)]
        fleet.spore("a", "flush", "--deadline", "2", check=False)
        fleet.until(lambda: len(fleet.rows("a", "ls")) == 3, "they are ingested", GENEROUS_SECONDS)
        for file in files:
            file.unlink()
        written(fleet, "a", "outputs/last.pt", states[1])
        fleet.until(lambda: not copies_below(fleet, "a", states[0]), "the older version is evicted", GENEROUS_SECONDS)
        assert fleet.spore("a", "safe", "--deadline", "3", check=False).returncode == 1
        assert {copy.stat().st_size for copy in copies_below(fleet, "a", small, large)} == {len(small), len(large)}
        store.gate.down = False
        safe(fleet, "--outside")
        fleet.until(
            lambda: not copies_below(fleet, "a", small, large), "the deleted files are evicted", GENEROUS_SECONDS
        )
        assert {small, large, *states} <= {*store.contents(url).values()}
        fleet.until(
            lambda: len(fleet.ask("a", "risk")) == 1, "their replication is no longer pending", GENEROUS_SECONDS
        )
        safe(fleet)
        assert not [line for line in lines(fleet, "a") if "before it was sent" in line]


@pytest.mark.main
def test_earlier_uploads_do_not_count_after_the_bucket_is_emptied_or_deleted(store: Store) -> None:
    url, files = store.new_bucket(), {"one": b"1", "two": b"2"}
    with fleet_with(store, {"url": url, "folder": "outputs"}, ALONE, flush_seconds=GENEROUS_SECONDS) as fleet:
        assert f"no artifact written here is configured for backup to {url}" in safe(fleet, "--outside")
        for name, content in files.items():
            written(fleet, "a", f"outputs/{name}", content)
        safe(fleet, "--outside")
        empty(store, url)
        safe(fleet)
        assert readable(store, url) == files
        empty(store, url)
        signalled(fleet, "a", signal.SIGTERM)
        assert fleet.wait_end("a") == 0
        assert readable(store, url) == files
        empty(store, url)
        store.sdk.delete_bucket(Bucket=url[5:])
        fleet.start("a")
        logged(fleet, "a", "external_failed")
        assert fleet.spore("a", "safe", "--outside", "--deadline", LONG, check=False).returncode == 1
        done = fleet.spore("a", "safe", "--deadline", LONG, "--json", check=False)
        assert sorted(row["name"][-3:] for row in json.loads(done.stdout)["lost"]) == ["one", "two"]


@pytest.mark.slow
def test_a_second_run_reuses_the_prefix(store: Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    url = store.new_bucket()
    entry = {"url": url, "folder": "outputs"}
    with fleet_with(store, entry, ALONE) as first:
        for name in ("result", "log", "kept", "deleted"):
            written(first, "a", f"outputs/{name}", f"first {name}".encode())
        safe(first, "--outside")
        first.spore("a", "rm", "output/outputs/deleted")
        arrived(first, store, url, b"")
        second = LocalFleet(first.folder / "second", {**ALONE, "b": {}}, first.routing, {}, store.env)
        with second:
            written(second, "a", "outputs/result", b"written before the agent's first start")
            written(second, "a", "outputs/kept", b"first kept")
            second.start("a")
            written(second, "a", "outputs/log", b"second")
            done = second.spore("a", "safe", "--outside", "--deadline", LONG, check=False)
        assert (done.returncode, "(output/outputs/result)" in done.stderr) == (1, True)
        assert "another run overwrote output/outputs/log" in safe(first, "--outside")
    empty(store, url, ".spore/versions/")
    store.write(f"{url}/of another program", b"?")
    for name, value in store.env.items():
        monkeypatch.setenv(name, value)
    with LocalFleet(tmp_path, ALONE, first.routing, {}, store.env) as third:
        written(third, "a", "outputs/result", b"third, before the agent")
        third.start()
        safe(third, "--outside")
        assert readable(store, url)["result"] == b"third, before the agent"
        said = third.spore("a", "adopt", url).stdout
        assert ("3 artifacts adopted" in said, "1 object skipped" in said) == (True, True), said
        holds(third, "a", "outputs/result", b"third, before the agent")
        assert third.spore("a", "get", "output/outputs/result~a", "-o", "-").stdout == "first result"
        holds(third, "a", "outputs/kept", b"first kept")
        written(third, "a", "outputs/kept", b"third")
        safe(third, "--outside")
        assert readable(store, url)["kept"] == b"third"
