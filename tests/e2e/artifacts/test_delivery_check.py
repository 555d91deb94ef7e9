"""`status`, `doctor`, `sync`, metrics and alerts name the wanted files that are not in a node's root."""

import os
import shutil
import sqlite3
import urllib.request
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet, free_ports
from protocol.catalog import SHARERS_MAX
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, running, written
from tests.support.programs.self_play import Workers, create
from tests.support.servers.webhooks import Webhook, write_settings

pytestmark = pytest.mark.processes

KINDS = {"kinds": {"game": {"roles": ["training"]}, "model": {"strategy": "broadcast", "roles": ["training"]}}}
TRAINER = {"role": "training"}


def without_metadata() -> dict[str, str]:
    return {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}


def undelivered(fleet: LocalFleet, node: str) -> dict[str, tuple[str, str]]:
    return {row["path"]: (row["state"], row["code"]) for row in fleet.ask(node, "status")["delivery"]["files"]}


def reports(fleet: LocalFleet, node: str, files: dict[str, tuple[str, str]]) -> None:
    try:
        fleet.until(lambda: undelivered(fleet, node) == files, f"{node} reports {files}", GENEROUS_SECONDS)
    finally:
        print(fleet.ask(node, "status")["delivery"])


def wants(fleet: LocalFleet, node: str, count: int) -> None:
    fleet.until(lambda: fleet.ask(node, "status")["delivery"]["wanted"] == count, f"{node} wants {count} files")


def synced(fleet: LocalFleet, node: str) -> Any:
    return fleet.rows(node, "sync")[-1]


def put_directory(fleet: LocalFleet, source: Path, count: int, kind: str) -> None:
    source.mkdir()
    for number in range(count):
        (source / f"{number}.bin").write_bytes(os.urandom(100))
    fleet.spore("a", "put", str(source), "--kind", kind, "--name", f"models/{source.name}")


def test_a_sync_fails_on_a_node_that_cannot_learn_of_newer_files() -> None:
    with running({"a": {}, "b": TRAINER}, KINDS, env=without_metadata(), min_copies=1) as fleet:
        written(fleet, "a", "models/best.pth", b"best")
        holds(fleet, "b", "models/best.pth", b"best")
        assert synced(fleet, "b")["left"] == []
        fleet.kill("a")
        cut_off = fleet.spore("b", "sync", check=False)
        assert cut_off.returncode == 1
        assert "[peer_unreachable]" in cut_off.stderr


def test_a_trainer_reports_which_files_it_lacks_and_why() -> None:
    (port,) = free_ports(1)
    hosts = {"a": {}, "b": {**TRAINER, "max_bytes": "3 MB", "metrics_port": port}}
    with running(hosts, KINDS, env=without_metadata(), min_copies=1) as fleet:
        root = fleet.nodes["b"].root
        written(fleet, "b", "models/best.pth", b"mine")
        fleet.until(lambda: fleet.where("a", "model/models/best.pth"), "the trainer's model is known")
        written(fleet, "b", "training", b"a file in the place of a directory")
        for path in ("models/best.pth", "models/fine.pth", "models/merged.pth", "training/pinned.npz"):
            written(fleet, "a", path, path.encode())
        written(fleet, "a", "training/unwanted.npz", b"unwanted")
        written(fleet, "a", "models/large.pth", os.urandom(4_000_000))
        holds(fleet, "b", "models/merged.pth", b"models/merged.pth")
        (root / "models/merged.pth").unlink()
        holds(fleet, "b", "models/fine.pth", b"models/fine.pth")
        (root / "models/linked.pth").symlink_to("fine.pth")
        written(fleet, "a", "models/linked.pth", b"models/fine.pth")
        fleet.until(lambda: fleet.where("b", "npz/training/pinned.npz"), "the training set is known")
        fleet.spore("b", "pin", "npz/training/pinned.npz")
        lacking = {
            "models/best.pth": ("behind", "conflict"),
            "models/large.pth": ("missing", "disk_full"),
            "training/pinned.npz": ("missing", "unsupported_file"),
        }
        reports(fleet, "b", lacking)
        wants(fleet, "b", 5)

        status = fleet.spore("b", "status").stdout
        doctor = fleet.spore("b", "doctor", check=False)
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            metrics = response.read().decode()
        assert all(path in text for path in lacking for text in (status, doctor.stdout, metrics))
        assert "accepting" not in status
        assert doctor.returncode == 1
        assert "spore_undelivered_files 3" in metrics
        assert {row["why_code"] for row in synced(fleet, "b")["left"]} == {code for _, code in lacking.values()}
        holds(fleet, "b", "models/merged.pth", b"models/merged.pth")
        assert "has the role" not in status
        for command in ("status", "doctor"):
            assert "a has the role worker" in fleet.spore("a", command, check=False).stdout

        (root / "training").unlink()
        fleet.spore("b", "get", "npz/training/pinned.npz", "--here")
        fleet.spore("b", "get", "model/models/best.pth", "--here")
        fleet.terminate("a")
        reports(fleet, "b", {"models/large.pth": ("missing", "holders_down")})


@pytest.mark.parametrize("is_shared", [pytest.param(False, marks=pytest.mark.soak), True])
def test_files_directories_and_a_busy_database_that_arrive_are_not_reported(tmp_path: Path, is_shared: bool) -> None:
    trainer = {**TRAINER, "root": str(tmp_path / "root")} if is_shared else TRAINER
    hosts = {"a": {}, "b": trainer, "c": trainer}
    groups = [["b", "c"]] if is_shared else None
    with running(hosts, KINDS, env=without_metadata(), min_copies=1, nfs_sharing_groups=groups) as fleet:
        database = fleet.nodes["a"].root / "games/play.db"
        create(database, 9)
        create(database.with_name("small.db"), 1)
        written(fleet, "a", "models/best.pth", b"best")
        put_directory(fleet, tmp_path / "few", 3, "model")
        put_directory(fleet, tmp_path / "many", 1_100, "file")  # only a pin asks for a directory that can be a snapshot
        with Workers(database, 1, 0.2):
            for node in "bc":
                fleet.ask("a", "pin", name="file/models/many", node=node)
                wants(fleet, node, 5)
                assert not synced(fleet, node)["left"]
                root = tmp_path / "root" if is_shared else fleet.nodes[node].root
                assert (root / "peers/a/games/play.db").exists()
                assert any(root.rglob("models/many/1099.bin"))
                if not (root / "models/blocked").exists():
                    os.mkfifo(root / "models/blocked")  # a plain file would be replicated
            written(fleet, "a", "models/blocked/x.pth", b"x")  # once this is overdue, any other gap would be too
            for node in "bc":
                reports(fleet, node, {"models/blocked/x.pth": ("missing", "unsupported_file")})


@pytest.mark.soak
def test_a_transaction_on_a_replica_is_reported_until_it_ends() -> None:
    with running({"a": {}, "b": TRAINER}, KINDS, env=without_metadata(), min_copies=1) as fleet:
        database = fleet.nodes["a"].root / "games/play.db"
        replica = fleet.nodes["b"].root / "peers/a/games/play.db"
        create(database, 9)
        fleet.until(replica.exists, "the replica exists")
        with Workers(database, 1, 0.2):
            with closing(sqlite3.connect(replica, timeout=30)) as writer:
                writer.executescript("BEGIN IMMEDIATE; CREATE TABLE mine (x)")
                reports(fleet, "b", {"peers/a/games/play.db": ("behind", "file_in_use")})
                assert synced(fleet, "b")["left_count"] == 1
            reports(fleet, "b", {})


@pytest.mark.soak
@pytest.mark.timeout(400)
def test_a_file_that_stays_missing_raises_an_alert_on_another_node() -> None:
    hosts = {"a": {}, "b": {**TRAINER, "max_bytes": "3 MB"}}
    with Webhook() as webhook, running(hosts, KINDS, env=without_metadata(), min_copies=1) as fleet:
        write_settings(fleet.nodes["a"].folder, f"to: {webhook.url}")
        written(fleet, "a", "models/large.pth", os.urandom(4_000_000))
        (alert,) = fleet.until(lambda: webhook.about("not_delivered", "b"), "the alert is sent", 200)
        assert "models/large.pth has been missing" in alert["message"]
        written(fleet, "a", "models/large.pth", b"smaller")
        fleet.until(lambda: webhook.about("not_delivered", "b", "resolved"), "it is resolved", 150)


@pytest.mark.main
def test_deleted_names_leave_their_paths_whatever_shares_their_bytes_and_a_changed_replica_is_named() -> None:
    kinds = {
        "net": {"paths": ["nets/*.bin"], "folders": ["nets/*/"], "strategy": "broadcast"},
        "note": {"paths": ["notes/*"], "namespace": "node", "strategy": "broadcast"},
    }
    with running({"a": {}, "b": {}}, {"kinds": kinds}, env=without_metadata(), min_copies=1) as fleet:
        roots = [fleet.nodes[node].root for node in "ab"]
        weights = os.urandom(200_000)
        for path in ("nets/good.bin", "nets/bad.bin", "nets/good/w", "nets/bad/w", "notes/x"):
            written(fleet, "a", path, weights)
        for path in ("nets/good.bin", "nets/bad.bin", "nets/good/w", "nets/bad/w", "peers/a/notes/x"):
            holds(fleet, "b", path, weights)
        changed = roots[1] / "peers/a/notes/x"
        changed.write_bytes(b"my remarks")
        for name in ("net/nets/bad.bin", "net/nets/bad", "note/a/notes/x"):
            fleet.spore("a", "rm", name, "--yes")
        fleet.until(lambda: all(sorted(os.listdir(root / "nets")) == ["good", "good.bin"] for root in roots), "removal")

        def extra() -> list[tuple[str, str]]:
            return [(row["path"], row["code"]) for row in fleet.ask("b", "status")["delivery"]["extra"]]

        fleet.until(lambda: extra() == [("peers/a/notes/x", "conflict")], "the report", GENEROUS_SECONDS)
        doctor = fleet.spore("b", "doctor", check=False)
        assert doctor.returncode == 1
        assert all("peers/a/notes/x" in text for text in (doctor.stdout, fleet.spore("b", "status").stdout))
        assert changed.read_bytes() == b"my remarks"
        changed.unlink()
        fleet.until(lambda: not extra(), "the end of the report")
        fleet.spore("a", "undelete", "net/nets/bad.bin")
        holds(fleet, "b", "nets/bad.bin", weights)


@pytest.mark.slow
def test_a_returning_node_gets_more_empty_files_than_one_lookup_lists() -> None:
    kinds = {"marker": {"paths": ["markers/*"], "strategy": "broadcast"}}
    count = SHARERS_MAX + 40
    with running({"a": {}, "b": {}, "c": {}}, {"kinds": kinds}, env=without_metadata(), min_copies=1) as fleet:

        def has_all(node: str) -> bool:
            return len(list(fleet.nodes[node].root.glob("markers/*"))) == count

        fleet.terminate("c")
        for number in range(count):
            written(fleet, "a", f"markers/{number}.done", b"")
        fleet.until(lambda: has_all("b"), "the markers on b", GENEROUS_SECONDS)
        fleet.start("c")
        fleet.until(lambda: has_all("c"), "the markers on c", GENEROUS_SECONDS)


def test_a_deleted_directory_of_single_files_leaves_the_consumer_and_an_emptied_one_stays() -> None:
    kinds = {"rollout": {"paths": ["out/**/*.dat"], "strategy": "broadcast", "delete": "propagate"}}
    with running({"a": {}, "b": {}}, {"kinds": kinds}, env=without_metadata(), min_copies=1) as fleet:
        paths = ["out/deleted/x.dat", "out/deleted/inner/y.dat", "out/emptied/z.dat"]
        for path in paths:
            written(fleet, "a", path, b"equal")
        for path in paths:
            holds(fleet, "b", path, b"equal")
        shutil.rmtree(fleet.nodes["a"].root / "out/deleted")
        (fleet.nodes["a"].root / paths[-1]).unlink()
        out = fleet.nodes["b"].root / "out"
        fleet.until(lambda: os.listdir(out) == ["emptied"] and not os.listdir(out / "emptied"), "the deletions")
