"""Tests `spore adopt` on real agents: recovery from the disk of a lost node, and from the backup of a lost cluster."""

import json
import shutil
import time
from dataclasses import replace

import pytest

from node.cli.demo.local_fleet import Node, free_ports
from node.reader.backups.ssh_index import FILE, note, remote_name
from protocol.chunks import digest_of
from protocol.values import Record, State
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    copies_below,
    durable,
    lines,
    plain,
    running,
    spore,
    started,
    stopped,
)
from tests.support.clusters.final_flushes import put_all

pytestmark = pytest.mark.system

HOSTS = {
    "b": {"provider": "two"},
    "c": {"provider": "three"},
    "a": {"provider": "one", "ephemeral": True},
}


@pytest.mark.main
def test_another_node_replicates_the_pending_artifacts_of_a_lost_node_under_its_own_name(tmp_path_factory) -> None:  # type: ignore[no-untyped-def]
    """A node accepts artifacts while no peer is reachable. Its machine is then lost, and its disk is attached to b."""
    artifacts = {"small.npz": b"x" * 100, "large.npz": b"0123456789abcdef" * 10_000}
    with running(HOSTS, only=("a",)) as fleet:
        put_all(fleet, "a", artifacts)
        fleet.kill("a")
        volume = tmp_path_factory.mktemp("volume") / "node"
        shutil.copytree(fleet.nodes["a"].folder, volume, ignore=shutil.ignore_patterns("agent.sock"))
        started(fleet, "b", "c")
        adopted = json.loads(fleet.spore("b", "adopt", str(volume), "--json").stdout)
        assert {(row["name"], row["origin"], row["why"]) for row in adopted} == {
            ("npz/small.npz", "a", ""),
            ("npz/large.npz", "a", ""),
        }
        for name, content in artifacts.items():
            fleet.until(lambda name=name: fleet.where("c", f"npz/{name}"), "c knows it", GENEROUS_SECONDS)  # type: ignore[misc]
            facts = fleet.where("c", f"npz/{name}")
            assert facts is not None
            assert (facts["origin"], facts["blake3"]) == ("a", plain(content))
            fleet.until(
                lambda name=name: (
                    len({h["node"] for h in (fleet.where("c", f"npz/{name}") or {}).get("holders", ())}) > 1
                ),  # type: ignore[misc]
                "two others have it",
                GENEROUS_SECONDS,
            )
        # Adopting the disk twice replicates each artifact once, whether or not the original node is back.
        assert "nothing to adopt" in fleet.spore("b", "adopt", str(volume)).stdout
        started(fleet, "a")
        fleet.until(lambda: fleet.ask("b", "status")["members"]["alive"] == 3, "b sees a", GENEROUS_SECONDS)
        assert "2 artifacts skipped: live nodes have them" in fleet.spore("b", "adopt", str(volume)).stdout
        durable(fleet, "a", "npz/large.npz")
        assert not any("fault" in line for line in lines(fleet, "b"))


def test_adopting_a_disk_restores_once_durable_artifacts_and_reports_the_missing_ones() -> None:
    artifacts = {"small.npz": b"x" * 100, "large.npz": b"0123456789abcdef" * 10_000, "torn.npz": b"abc" * 50_000}
    with running(HOSTS, {"kinds": {"npz": {"paths": ["training/*.npz"], "min_copies": 1}}}, only=("b", "a")) as fleet:
        put_all(fleet, "a", artifacts)
        for name in artifacts:
            durable(fleet, "a", f"npz/{name}")
        for name in ("a", "b"):
            fleet.kill(name)
        for copy in copies_below(fleet, "a", artifacts["torn.npz"]):
            copy.write_bytes(b"cut short")
        started(fleet, "c")
        result = fleet.spore("c", "adopt", str(fleet.nodes["a"].folder), check=False)
        assert result.returncode == 1
        assert "has changed since it was accepted; use `spore put` to store it" in result.stderr
        assert "2 artifacts adopted" in result.stdout
        moved = fleet.spore("c", "adopt", str(fleet.nodes["a"].folder), "--root", str(fleet.folder), check=False)
        assert "2 artifacts skipped: live nodes have them" in moved.stdout
        assert "1 artifact not adopted: npz/torn.npz: " in moved.stderr
        assert "No such file or directory" in moved.stderr
        for name in ("small.npz", "large.npz"):
            fleet.until(lambda name=name: copies_below(fleet, "c", artifacts[name]), "c has it", GENEROUS_SECONDS)  # type: ignore[misc]


def test_a_copied_data_directory_that_joins_under_a_new_name_replicates_its_pending_artifacts() -> None:
    with running(only=("c",)) as fleet:
        put_all(fleet, "c", {"late.npz": b"late" * 50_000})
        fleet.kill("c")
        (port,) = free_ports(1)
        moved = fleet.nodes["moved"] = Node("moved", fleet.folder / "moved", port)
        shutil.copytree(fleet.nodes["c"].folder, moved.folder, ignore=shutil.ignore_patterns("agent.*"))
        started(fleet, "a", "b")
        token = fleet.spore("a", "token", "--ephemeral").stdout.strip()
        assert spore("join", token, moved.folder, "--node", "moved", "--anew").returncode == 0
        moved.prefix = ("env", f"SPORE_LISTEN=127.0.0.1:{port}")
        started(fleet, "moved")
        assert durable(fleet, "a", "npz/late.npz", plain(b"late" * 50_000))["origin"] == "c"


@pytest.mark.main
def test_adopting_a_backup_restores_missing_artifacts_and_supersedes_none(tmp_path_factory) -> None:  # type: ignore[no-untyped-def]
    """A cluster loses all its disks. A new cluster with the same node names has continued training since."""
    copy = tmp_path_factory.mktemp("copy")
    stamp = int(time.time() - 3600) * 1000 << 16
    versions = [
        ("model/models/best.pth", stamp, "a", b"old"),
        ("model/models/best.pth", stamp + 1, "b", b"newest that was copied"),
        ("model/models/other.pth", stamp, "b", b"other" * 50_000),
        ("npz/training/of-c.npz", stamp, "c", b"npz"),
    ]
    for name, hlc, origin, content in versions:
        record = Record(name, hlc, origin, *digest_of(content), len(content))
        (copy / remote_name(record)).parent.mkdir(parents=True, exist_ok=True)
        (copy / remote_name(record)).write_bytes(content)
        with (copy / FILE).open("a") as notes:
            notes.write(f"{note(record)}\n")
    # backed up, then deleted from the cluster
    gone = Record("npz/training/gone.npz", stamp, "c", *digest_of(b"npz"), 3)
    with (copy / FILE).open("a") as notes:
        notes.write(f"{note(gone)}\n{note(replace(gone, hlc=stamp + 1, state=State.DELETED))}\n")
    with running(HOSTS, only=("b", "c")) as fleet:
        (fleet.nodes["b"].folder / "new.pth").write_bytes(b"made since")
        with stopped(fleet, "c"):  # the newer version exists only in b's WAL
            fleet.spore(
                "b", "put", str(fleet.nodes["b"].folder / "new.pth"), "--kind", "model", "--name", "models/other.pth"
            )
            adopted = json.loads(fleet.spore("b", "adopt", str(copy), "--json").stdout)
        assert [(row["name"], row["origin"], row["why"]) for row in adopted] == [
            ("model/models/best.pth", "b", ""),
            ("npz/training/of-c.npz", "c", ""),
        ]
        for name, content in (
            ("model/models/best.pth", b"newest that was copied"),
            ("model/models/other.pth", b"made since"),
            ("npz/training/of-c.npz", b"npz"),
        ):
            fleet.until(lambda name=name: fleet.where("c", name), "c knows it", GENEROUS_SECONDS)  # type: ignore[misc]
            assert (fleet.where("c", name) or {})["blake3"] == plain(content)
        fleet.until(
            lambda: "c" in {h["node"] for h in (fleet.where("c", "model/models/best.pth") or {})["holders"]},
            "c has it",
            GENEROUS_SECONDS,
        )
        fleet.until(
            lambda: "nothing to adopt" in fleet.spore("c", "adopt", str(copy)).stdout,
            "c has every backed-up artifact or a newer version",
            GENEROUS_SECONDS,
        )
