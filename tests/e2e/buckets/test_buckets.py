"""Tests bucket backups on real agents: the choice of uploader, waiting for uploads, the end of a job, and restores."""

import io
import json
import re
import signal
import sqlite3
import tarfile
import threading
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet, free_ports
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    holds,
    lines,
    logged,
    running,
    signalled,
    written,
)
from tests.support.clusters.backups import ALONE, LONG, MIB, arrived, bucket_of, fleet_with, readable
from tests.support.disks.folders import read_folder, write_folder
from tests.support.programs.checkpoints import safetensors
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import SECRET, Asked, Reply, error

pytestmark = pytest.mark.processes


def all_can_upload(fleet: LocalFleet, count: int) -> None:
    names = [name for name, node in fleet.nodes.items() if node.running]
    fleet.until(lambda: all(bucket_of(fleet, n)["uploaders"] == count for n in names), "all know", GENEROUS_SECONDS)


def test_the_cheapest_node_uploads_each_version_once_and_a_new_cluster_restores_all(store: Store) -> None:
    url, hosts = f"{store.new_bucket()}/fleet", {**HOSTS, "b": {"provider": "two", "egress_price": 0.01}}
    folder = {"config.json": b"{}", "model.safetensors": safetensors({"w": 100_000})}
    entry, prices = {"url": url, "kinds": ["model", "checkpoint"]}, {"one": 0.09, "three": 0.05}
    with fleet_with(store, entry, hosts, egress_prices=prices) as fleet:
        all_can_upload(fleet, 3)
        written(fleet, "a", "training/not taken.npz", b"npz")
        for path, content in (("best é+.pt", b"one" * MIB), ("best é+.pt", b"two"), ("gone.pt", b"gone")):
            written(fleet, "a", f"models/{path}", content)
            arrived(fleet, store, url, content)
        assert [bucket_of(fleet, node)["sent"]["artifacts"] for node in "ac"] == [0, 0]
        assert 3 * MIB < bucket_of(fleet, "b")["sent_bytes"] < 3 * MIB + 9999
        write_folder(fleet.nodes["a"].root / "checkpoints/step-1", folder)
        durable(fleet, "c", "checkpoint/checkpoints/step-1")
        said = fleet.spore("c", "wait", "checkpoint/checkpoints/step-1", "--outside", "--copies", "2").stdout
        assert f"2 copies on other stores, verified at {url}/checkpoint/checkpoints/step-1.tar" in said
        refused = fleet.spore("a", "wait", "npz/training/not taken.npz", "--outside", check=False)
        assert (refused.returncode, "no bucket of this node takes" in refused.stderr) == (2, True)
        fleet.spore("a", "rm", "model/models/gone.pt")
        arrived(fleet, store, url, b"one" * MIB, b"")
        with closing(sqlite3.connect(fleet.nodes["a"].folder / "manifest.db")) as manifest:
            ours = manifest.execute("SELECT DISTINCT name FROM records WHERE name GLOB 'spore/[e-z]*'").fetchall()
        assert len([name for (name,) in ours if not name.startswith("spore/folders/")]) == len(fleet.nodes)
    there = readable(store, url)
    with tarfile.open(fileobj=io.BytesIO(there.pop("checkpoint/checkpoints/step-1.tar"))) as tar:
        assert {name: tar.extractfile(name).read() for name in folder} == folder  # type: ignore[union-attr]
    assert (there.pop("model/models/best é+.pt"), there.pop("model/models/gone.pt")) == (b"two", b"gone")
    assert [text.splitlines()[0] for text in there.values()] == [b'2\t"config.json"']

    with running({"x": {}, "y": {}}, env=store.env, min_copies=1) as fleet, pytest.MonkeyPatch.context() as patch:
        for name, value in store.env.items():
            patch.setenv(name, value)
        rows = json.loads(fleet.spore("x", "adopt", url, "--json").stdout)
        assert [row["name"] for row in rows] == ["model/models/best é+.pt", "checkpoint/checkpoints/step-1"]
        holds(fleet, "y", "models/best é+.pt", b"two")
        holds(fleet, "x", "checkpoints/step-1/config.json", b"{}")
        assert read_folder(fleet.nodes["x"].root / "checkpoints/step-1") == folder
        for row in rows:
            durable(fleet, "y", row["name"])
        assert "2 artifacts skipped: live nodes have them" in fleet.spore("y", "adopt", url).stdout
        assert "there is no spore backup" in fleet.spore("y", "adopt", f"{url}2", check=False).stderr


@pytest.mark.slow
def test_another_node_resumes_the_upload_when_the_uploader_dies(store: Store) -> None:
    url, content, dead = store.new_bucket(), Random(1).randbytes(41 * MIB), threading.Event()

    def never(asked: Asked, passed_on: Callable[[], Reply]) -> Reply:
        dead.wait(GENEROUS_SECONDS)
        return error(500, "InternalError")

    def part_of(asked: Asked) -> int:
        """Return a part's number, or 0 for other requests and for the label, which has the last part's number."""
        return int(asked.query.get("partNumber", 0)) if asked.size >= MIB else 0

    def stored() -> list[int]:
        return sorted(part_of(asked) for asked in list(store.gate.seen) if part_of(asked) and asked.status == 200)

    with fleet_with(store, {"url": url}) as fleet:
        all_can_upload(fleet, 3)
        store.gate.fail(999, never, lambda asked: part_of(asked) == 6 and not dead.is_set())
        written(fleet, "a", "checkpoints/large.pt", content)
        durable(fleet, "a", "checkpoint/checkpoints/large.pt")
        fleet.until(lambda: stored() == [1, 2, 3, 4, 5], "all parts but the last are there", GENEROUS_SECONDS)
        fleet.until(lambda: bucket_of(fleet, "a")["sent_bytes"] >= 40 * MIB, "a has sent them", GENEROUS_SECONDS)
        fleet.kill("a")
        dead.set()
        assert arrived(fleet, store, url, content)["checkpoint/checkpoints/large.pt"] == content
        assert stored()[:6] == [1, 2, 3, 4, 5, 6]


@pytest.mark.slow
def test_an_unreachable_bucket_blocks_nothing_and_receives_everything_when_it_is_back(store: Store) -> None:
    url, store.gate.down = store.new_bucket(), True
    with fleet_with(store, {"url": url}, flush_seconds=GENEROUS_SECONDS) as fleet:
        written(fleet, "a", "models/m.pt", b"m")
        fleet.spore("a", "wait", "model/models/m.pt", "--copies", "2")
        fleet.spore("a", "safe", "--deadline", LONG)
        logged(fleet, "a", "external_failed", url)
        done = fleet.spore("a", "safe", "--outside", "--deadline", "1", check=False)
        assert (done.returncode, "model/models/m.pt" in done.stderr, "is not available" in done.stdout) == (
            1,
            True,
            True,
        )
        assert "is not available" in fleet.spore("a", "status").stdout
        assert fleet.terminate("a") == 0
        logged(fleet, "a", "not_outside", "model/models/m.pt")
        store.gate.down = False
        arrived(fleet, store, url, b"m")
        said = json.dumps([fleet.rows("b", "events"), fleet.ask("b", "status"), *(lines(fleet, n) for n in "abc")])
        assert SECRET not in said
        assert SECRET.encode() not in b"".join(path.read_bytes() for path in fleet.folder.glob("*/*.db*"))


def test_a_version_that_retention_drops_before_its_upload_is_reported(store: Store) -> None:
    url, store.gate.down = store.new_bucket(), True
    with fleet_with(store, {"url": url}, {"a": {}, "b": {}}, min_copies=1) as fleet:
        for content in (b"old", b"new"):
            written(fleet, "a", "training/t.npz", content)
            fleet.spore("a", "flush", "--deadline", LONG)
        name = "npz/training/t.npz"
        for node in "ab":
            fleet.until(
                lambda n=node: len(fleet.ask(n, "versions", name=name)) == 1, "one is evicted", GENEROUS_SECONDS
            )  # type: ignore[misc]
        store.gate.down = False
        logged(fleet, "a", "external_passed_over", name)
        assert b"old" not in arrived(fleet, store, url, b"new").values()


def job(folder: Path) -> dict[str, bytes]:
    files = {f"run/shard-{number}.bin": Random(number).randbytes(number * 9_000) for number in range(30)}
    files |= {"run/.hydra/config.yaml": b"lr: 1", "run/.done": b"yes", "last weights.pt": Random(0).randbytes(17 * MIB)}
    write_folder(folder, files)
    return files


@pytest.mark.slow
@pytest.mark.parametrize("others", [{}, {"b": {}, "c": {}}], ids=["alone", "in a fleet"])
def test_a_job_that_ends_after_its_last_write_has_its_outputs_in_the_bucket(store: Store, others: Any) -> None:
    url = store.new_bucket()
    with fleet_with(store, {"url": url, "folder": "outputs", "link": "~/out"}, {**ALONE, **others}) as fleet:
        link = fleet.nodes["a"].folder / "workspace/out"
        fleet.until(link.is_symlink, "the link is made", GENEROUS_SECONDS)
        files = job(link)
        with (link / "train.log").open("ab", buffering=0) as log:
            log.write(b"begun\n")
            fleet.until(lambda: fleet.where("a", "output/outputs/train.log"), "the log is ingested", GENEROUS_SECONDS)
            log.write(b"ended\n")
            files["train.log"] = b"begun\nended\n"
            said = fleet.spore("a", "safe", "--outside", "--deadline", LONG).stdout
        for name in fleet.nodes:
            fleet.kill(name)
        assert readable(store, url) == files
        assert f"{len(files)} artifacts written here, verified in {url}" in said


def test_the_wait_covers_files_that_are_ingested_but_not_yet_committed(store: Store) -> None:
    url = store.new_bucket()
    with fleet_with(store, {"url": url, "folder": "outputs"}, ALONE) as fleet:
        all_can_upload(fleet, 1)
        path = fleet.nodes["a"].folder / "manifest.db"
        with closing(sqlite3.connect(path, timeout=GENEROUS_SECONDS, isolation_level=None)) as manifest:
            manifest.execute("BEGIN IMMEDIATE")  # blocks the agent's next commit, as a slow disk would
            written(fleet, "a", "outputs/last.txt", b"last")
            facts = fleet.ask("a", "safe", deadline_seconds=1, outside=True)
        assert not facts["safe"]


@pytest.mark.slow
def test_missing_objects_are_reported_and_objects_reported_as_uploaded_exist(store: Store) -> None:
    url = store.new_bucket()
    with fleet_with(store, {"url": url, "folder": "outputs", "link": "~/out"}, ALONE) as fleet:

        def missing() -> list[str]:
            done = fleet.spore("a", "safe", "--outside", "--deadline", "2", "--json", check=False)
            assert done.returncode == 1
            return [row["name"] for row in json.loads(done.stdout)["outside"]["missing"]]

        def count_unconfirmed() -> int:
            return fleet.spore("a", "safe", "--deadline", "2", "--json", check=False).stdout.count("does not confirm")

        store.gate.fail(999, error(403, "AccessDenied"), lambda asked: asked.method == "PUT" and "no.txt" in asked.key)
        for name in ("yes", "no"):
            written(fleet, "a", f"outputs/{name}.txt", name.encode())
        fleet.spore("a", "wait", "output/outputs/yes.txt", "--outside")
        fleet.until(lambda: missing() == ["output/outputs/no.txt"], "one is missing", GENEROUS_SECONDS)
        assert {row["name"][-7:]: row["outside"] for row in fleet.ask("a", "risk")} == {"yes.txt": [url], "/no.txt": []}
        assert fleet.ask("a", "status")["survival"]["lost_artifacts"] == 1
        store.gate.reset()
        store.sdk.delete_object(Bucket=url[5:], Key="yes.txt")
        fleet.spore("a", "safe", "--outside", "--deadline", LONG)
        assert readable(store, url) == {"yes.txt": b"yes", "no.txt": b"no"}
        assert "or in a bucket" in fleet.spore("a", "safe").stdout
        store.gate.down = True
        written(fleet, "a", "outputs/late.txt", b"late")
        unconfirmed = [f"output/outputs/{name}.txt" for name in ("late", "no", "yes")]
        fleet.until(lambda: sorted(missing()) == unconfirmed, "a bucket that is down confirms none", GENEROUS_SECONDS)
        fleet.until(lambda: count_unconfirmed() > 2, "a check ends within its deadline", GENEROUS_SECONDS)
        link = fleet.nodes["a"].folder / "workspace/out"
        link.unlink()
        write_folder(link, {"astray.txt": b"?"})
        assert missing()[0] == "~/out"


@pytest.mark.main
@pytest.mark.parametrize("refusing", [False, True])
def test_the_final_flush_of_a_single_node_uploads_to_the_bucket_or_reports_the_rest(
    store: Store, refusing: bool
) -> None:
    url, rarely = store.new_bucket(), "0 0 1 1 *"
    entry = {"url": url + "-none" * refusing, "folder": "outputs", "schedule": rarely}
    with fleet_with(store, entry, ALONE, flush_seconds=GENEROUS_SECONDS, gossip_interval_seconds=999) as fleet:
        files = job(fleet.nodes["a"].root / "outputs")
        signalled(fleet, "a", signal.SIGTERM)
        assert fleet.nodes["a"].process.wait(2 * GENEROUS_SECONDS) == refusing  # type: ignore[union-attr]
        assert readable(store, url) == ({} if refusing else files)
        named = [line for line in lines(fleet, "a") if "not_outside" in line]
        assert len(named) == len(files) * refusing


def test_a_scheduled_backup_uploads_the_newest_version_from_one_node_within_its_egress_limits(store: Store) -> None:
    url, content = store.new_bucket(), Random(1).randbytes(3 * MIB)
    hosts = {"a": {"receive": {"npz": False}}, "b": {}, "c": {}}
    hosts["a"]["metrics_port"] = port = free_ports(1)[0]
    with running(hosts, env=store.env, min_copies=1, gossip_interval_seconds=1) as fleet:
        written(fleet, "b", "training/t.npz", content)
        durable(fleet, "a", "npz/training/t.npz")
        hosts["a"]["allowed_external_storage"] = [{"url": url}]  # only now, because the first backup is due at once
        (fleet.nodes["a"].folder / "distributed_hosts.yaml").write_text(fleet.hosts_file())
        signalled(fleet, "a", signal.SIGHUP)
        logged(fleet, "a", "reloaded")
        fleet.until(lambda: bucket_of(fleet, "a")["done_for"], "a has run", GENEROUS_SECONDS)
        assert readable(store, url) == {"npz/training/t.npz": content}
        assert bucket_of(fleet, "a")["last"]["files"] == 1
        with closing(HTTPConnection("127.0.0.1", port)) as connection:  # the rate limiter reports the bytes sent
            connection.request("GET", "/metrics")
            paced = re.findall(r"^spore_sent_payload_bytes\S* (\S+)", connection.getresponse().read().decode(), re.M)
        assert float(paced[0]) >= len(content)
        assert fleet.spore("b", "safe", "--outside", check=False).returncode == 2


def test_nodes_without_bucket_access_are_served_and_the_cheaper_route_is_recommended(store: Store) -> None:
    url = store.new_bucket()
    entry = {"allowed_external_storage": [{"url": url, "schedule": "live"}]}
    hosts = {"a": {"egress_price": 0.09, **entry}, "b": {"egress_price": 0}}
    with running(hosts, env=store.env, min_copies=1) as fleet:
        written(fleet, "b", "models/m.pt", b"m" * 100_000)
        arrived(fleet, store, url, b"m" * 100_000)
        (row,) = [row for row in fleet.ask("a", "recommend") if row["action"] == "upload"]
        assert (row["from"], row["cost"], row["cheaper"]) == ("a", pytest.approx(9e-6), {"node": "b", "cost": 0})
        (fleet.nodes["b"].folder / "distributed_hosts.yaml").write_text(fleet.hosts_file(**entry))
        signalled(fleet, "b", signal.SIGHUP)
        logged(fleet, "b", "reloaded")
        fleet.spore("b", "wait", "model/models/m.pt", "--outside")
        assert bucket_of(fleet, "b")["sent"]["artifacts"] == 0
