"""Tests placement policy on real agents: plans, pins, ages, expiry, and hosts that do not receive a kind."""

import json
import os
import signal
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import spore
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    holders,
    logged,
    one_sentence,
    running,
    signalled,
    written,
)
from tests.support.disks.folders import write_folder
from tests.support.error_codes import raises_code
from tests.support.servers.sshd import sshd_in

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    kinds: dict[str, Any] = {"npz": {"paths": ["training/*.npz"], "strategy": "pull", "min_copies": 1, "versions": 1}}
    kinds["notes"] = {"paths": ["notes/*"], "delete": "propagate"}
    hosts = {**HOSTS, "d": {"provider": "four", "receive": {"model": False}}}
    with running(hosts, sections={"kinds": kinds}) as fleet:
        yield fleet


def put(fleet: LocalFleet, node: str, kind: str, name: str, copies: int) -> None:
    path = fleet.folder / "content"
    path.write_bytes(f"{kind}/{name}".encode() * 100)
    fleet.spore(node, "put", str(path), "--kind", kind, "--name", name, "--wait", str(copies), "--timeout", "60")


def planned(fleet: LocalFleet, name: str, asked: str) -> set[str]:
    """Return the nodes that one agent's plan selects, or an empty set if the agent does not know the artifact yet."""
    with suppress(CommandError):
        return {holder["node"] for holder in fleet.ask(asked, "plan", name=name)["holders"]}
    return set()


def test_the_holders_match_the_plan_and_every_skipped_node_has_a_reason(fleet: LocalFleet) -> None:
    put(fleet, "a", "model", "best.pth", 2)
    for node in "abcd":  # every node gives the same plan once it knows of the copies
        fleet.until(
            lambda node=node: holders(fleet, node, "model/best.pth") == {"a", "b", "c"},  # type: ignore[misc]
            f"all have the model, says {node}",
            GENEROUS_SECONDS,
        )
        facts = fleet.ask(node, "plan", name="model/best.pth")
        assert [holder["node"] for holder in facts["holders"] if holder["holds"]] != []
        assert {holder["node"] for holder in facts["holders"]} == {"a", "b", "c"}
        assert facts["others"] == [{"node": "d", "why": "it does not receive the kind model", "why_code": "excluded"}]


@pytest.mark.main
def test_a_pin_fetches_an_artifact_that_is_replicated_only_on_request(fleet: LocalFleet) -> None:
    put(fleet, "a", "npz", "set.npz", 1)
    (free, *_) = sorted({"b", "c", "d"} - holders(fleet, "a", "npz/set.npz"))
    fleet.until(lambda: fleet.where("b", "npz/set.npz"), "b has heard of it", GENEROUS_SECONDS)
    fleet.ask("b", "pin", name="npz/set.npz", node=free, pinned=True)
    fleet.until(lambda: free in holders(fleet, "a", "npz/set.npz"), f"{free} holds it", GENEROUS_SECONDS)
    fleet.until(lambda: free in planned(fleet, "npz/set.npz", "c"), "c has heard of the pin", GENEROUS_SECONDS)


def test_waiting_for_more_copies_than_the_policy_makes_succeeds_or_fails_at_once(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    file = tmp_path / "precious"
    file.write_bytes(b"precious" * 100)
    put = ("put", str(file), "--kind", "npz", "--json", "--wait")  # a kind with one copy
    assert json.loads(fleet.spore("a", *put, "3").stdout)["copies"] == 4
    refused = fleet.spore("a", *put, "4", "--name", "too-many", check=False)
    assert refused.returncode == 1
    assert "accepted here; 4 remote copies are impossible: only 3 other stores" in one_sentence(refused.stderr)
    durable(fleet, "a", "npz/too-many")
    file.write_bytes(b"ordinary" * 100)
    fleet.spore("a", "put", str(file), "--kind", "npz", "--name", "ordinary", "--wait", "1")
    fleet.until(lambda: fleet.where("b", "npz/ordinary"), "b has heard of it", GENEROUS_SECONDS)
    refused = fleet.spore("b", "wait", "npz/ordinary", "--copies", "3", check=False)
    assert refused.returncode == 1
    assert "3 copies will never come" in one_sentence(refused.stderr)


def test_a_pin_does_not_change_what_a_host_receives(fleet: LocalFleet) -> None:
    put(fleet, "a", "model", "other.pth", 2)
    with raises_code(CommandError, "excluded"):
        fleet.ask("a", "pin", name="model/other.pth", node="d", pinned=True)


def test_the_router_view_shows_the_age_of_the_newest_version_and_where_it_is_missing(fleet: LocalFleet) -> None:
    put(fleet, "b", "model", "newest.pth", 2)
    fleet.until(lambda: "c" in holders(fleet, "a", "model/newest.pth"), "c has it", GENEROUS_SECONDS)
    (model,) = fleet.ask("a", "age", glob="model/*")
    assert (model["name"], model["stale"]) == ("model/newest.pth", [])
    assert 0 <= model["age_seconds"] < 300
    totals = fleet.ask("a", "status", cluster=True)["cluster_totals"]
    assert (totals["alive"], totals["stores"], totals["hosts_files"]) == (4, 4, 1)
    assert [advice["action"] for advice in fleet.ask("a", "recommend") if not advice["by_itself"]] == ["issuer"]


@pytest.mark.main
def test_expiry_deletes_only_old_artifacts_that_match(fleet: LocalFleet) -> None:
    put(fleet, "a", "checkpoint", "old-1", 2)
    put(fleet, "a", "checkpoint", "old-2", 2)
    put(fleet, "a", "checkpoint", "old-3", 2)
    assert fleet.ask("a", "expire", glob="checkpoint/*", older_seconds=3600.0)["removed"] == 0
    expired = fleet.ask("a", "expire", glob="checkpoint/old-*", older_seconds=0.001)
    assert expired == {"removed": 2, "refused": [], "kept": ["checkpoint/old-3"]}
    fleet.until(
        lambda: not fleet.where("c", "checkpoint/old-1") and not fleet.where("c", "checkpoint/old-2"),
        "the deletions have propagated",
        GENEROUS_SECONDS,
    )


def test_deleting_a_watched_file_deletes_it_everywhere_only_if_its_kind_says_so(
    fleet: LocalFleet,
) -> None:
    for path, kind in (("notes/gone", "notes"), ("checkpoints/kept", "checkpoint")):
        file = written(fleet, "a", path, path.encode())
        durable(fleet, "a", f"{kind}/{path}")
        durable(fleet, "c", f"{kind}/{path}")  # c must know the artifact before we check for its deletion
        fleet.until(lambda file=file: file.exists() and not unknown(fleet, file), "it is known", GENEROUS_SECONDS)  # type: ignore[misc]
        file.unlink()
    fleet.until(lambda: fleet.where("c", "notes/notes/gone") is None, "the deletion has propagated", GENEROUS_SECONDS)
    assert fleet.where("c", "checkpoint/checkpoints/kept") is not None
    fleet.until(
        lambda: not any((node.root / "notes/gone").exists() for node in fleet.nodes.values()),
        "the bytes are gone everywhere",
        GENEROUS_SECONDS,
    )


def unknown(fleet: LocalFleet, file: Path) -> bool:
    return fleet.ask("a", "status")["watcher"]["waiting"] > 0


def copied(there: Path) -> dict[str, bytes]:
    """Return the finished files on the backup host. Their names combine the artifact name and a digest prefix."""
    return {path.name.rpartition(".")[0]: path.read_bytes() for path in there.rglob("*.????????????")}


def test_one_node_makes_the_backup_and_every_node_learns_that_it_is_done(tmp_path: Path) -> None:
    """The node also backs up artifacts that it does not store. An excluded node makes no backups, but its artifacts are
    backed up.
    """
    there = tmp_path / "there"
    with sshd_in(tmp_path / "sshd") as sshd:
        storage = {"host": "127.0.0.1", "path": str(there), "schedule": "* * * * *", "ssh": sshd.section()}
        hosts = {**HOSTS, "d": {"provider": "four", "excluded": True}}
        with running(hosts, allowed_external_storage=[storage]) as fleet:
            put(fleet, "a", "npz", "set.npz", 2)
            put(fleet, "d", "checkpoint", "step", 2)

            def done() -> bool:
                (facts,) = fleet.ask("b", "status")["external"]
                return bool(facts["done_for"]) and {"set.npz", "step"} <= set(copied(there))

            def runner() -> str | None:
                """An earlier run may have failed, because it knew an artifact before its holders."""
                last = fleet.ask("c", "status")["external"][0]["last"]
                return last["node"] if last and last["state"] in ("done", "running") else None

            # A backup run starts every minute, possibly before the node knows both artifacts.
            fleet.until(done, "the backups are made and announced", 3 * GENEROUS_SECONDS)
            assert fleet.until(runner, "c has heard of a run", GENEROUS_SECONDS) in ("a", "b", "c")
            assert fleet.spore("a", "rm", "npz/set.npz").returncode == 0
            notes = there / ".spore-verified"
            fleet.until(
                lambda: '"removed":true' in notes.read_text(), "the end of the run is recorded", 3 * GENEROUS_SECONDS
            )
    found = copied(there)
    assert found["set.npz"] == b"npz/set.npz" * 100
    assert found["step"] == b"checkpoint/step" * 100


@pytest.mark.soak
def test_an_ssh_backup_has_the_artifacts_that_are_no_local_file(tmp_path: Path) -> None:
    there = tmp_path / "there"
    files = {"empty": b"", "small": b"small", "large": os.urandom(3 << 20)}
    folder = write_folder(tmp_path / "folder", files)
    other = {"receive": {"model": False}, "allowed_external_storage": []}
    hosts = {"a": {"receive": {"checkpoint": False}}, "b": other, "c": other}
    with sshd_in(tmp_path / "sshd") as sshd, running(hosts, min_copies=1) as fleet:
        for path in (folder, *folder.iterdir()):
            name = spore.put(path, kind="checkpoint", wait=1, directory=fleet.nodes["b"].folder).name
            fleet.until(lambda name=name: holders(fleet, "a", name), "a knows the holder", GENEROUS_SECONDS)
        written(fleet, "a", "models/logged.pt", b"only in the WAL")
        fleet.until(lambda: fleet.where("a", "model/models/logged.pt"), "it is accepted", GENEROUS_SECONDS)
        (fleet.nodes["a"].root / "models/logged.pt").unlink()
        storage = {"host": "127.0.0.1", "path": str(there), "schedule": "0 0 1 1 *", "ssh": sshd.section()}
        (fleet.nodes["a"].folder / HOSTS_FILE_NAME).write_text(fleet.hosts_file(allowed_external_storage=[storage]))
        signalled(fleet, "a", signal.SIGHUP)
        logged(fleet, "a", "external_done")
    assert copied(there) == files | {"logged.pt": b"only in the WAL"}
    with tarfile.open(next(there.rglob("*.tar"))) as tar:
        assert {name: tar.extractfile(name).read() for name in files} == files  # type: ignore[union-attr]


@pytest.mark.soak
def test_a_dry_run_names_one_version_and_deletes_nothing(fleet: LocalFleet) -> None:
    put(fleet, "a", "model", "dry.pth", 1)
    digest = fleet.ask("a", "where", name="model/dry.pth")["digest"]
    words = ("rm", "model/dry.pth", "--dry-run", "--version")
    assert digest in fleet.spore("a", *words, digest[:12].upper(), "--json").stdout
    assert "model/dry.pth" in fleet.spore("a", *words, digest[:12]).stdout
    assert fleet.spore("a", *words, "0" * 12, check=False).returncode == 2
    assert fleet.ask("a", "where", name="model/dry.pth")["digest"] == digest


@pytest.mark.soak
def test_a_slow_uplink_is_named_and_its_pending_copy_has_a_price() -> None:
    hosts = {"a": {"provider": "one", "egress_price": 0.09}, "b": {"provider": "two"}}
    with running(hosts, min_copies=1) as fleet:
        fleet.ask("a", "limit", rate="1 Mbit/s")
        (shortage,) = fleet.ask("a", "run_fit", run="run", save_bytes=10**6, interval_seconds=0.5)["shortages"]
        assert shortage["message"] == "the saves need 2 MB/s, but uploads are limited to 0.125 MB/s"
        spore.put(os.urandom(20 * 10**6), kind="model", name="slow.pth", wait=0, directory=fleet.nodes["a"].folder)
        (row,) = [row for row in fleet.ask("a", "recommend") if row["to"] == "b"]
        assert (row["from"], row["cost"]) == ("a", pytest.approx(0.02 * 0.09))
        assert "2 of 2 nodes" in fleet.spore("a", "status", "--cluster").stdout
