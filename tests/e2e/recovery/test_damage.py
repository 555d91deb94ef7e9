"""Tests how `spore verify` detects and repairs corrupt files and rebuilds a lost manifest."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    copies_below,
    durable,
    holds,
    plain,
    running,
    started,
    written,
)
from tests.support.disks.folders import read_folder, write_folder
from tests.support.disks.trees import corrupt

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running({**HOSTS, "b": {**HOSTS["b"], "flush_seconds": GENEROUS_SECONDS}}) as made:
        yield made


@pytest.mark.main
def test_a_corrupt_replica_is_quarantined_reported_and_fetched_again(fleet: LocalFleet) -> None:
    content = os.urandom(3 << 20)
    written(fleet, "a", "models/rots.pth", content)
    durable(fleet, "a", "model/models/rots.pth")
    replica = fleet.nodes["b"].root / "models/rots.pth"
    holds(fleet, "b", "models/rots.pth", content)
    corrupt(replica, 2_500_000)
    done = fleet.spore("b", "verify", "--json", check=False)
    assert done.returncode == 1
    assert "fetched again" in done.stderr
    (damage,) = json.loads(done.stdout)["damaged"]
    assert damage["path"] == "models/rots.pth"
    holds(fleet, "b", "models/rots.pth", content)
    durable(fleet, "a", "model/models/rots.pth", plain(content))
    assert fleet.spore("b", "verify").returncode == 0
    for node in ("a", "c"):
        holds(fleet, node, "models/rots.pth", content)


@pytest.mark.main
@pytest.mark.parametrize("size", [5_000, 3 << 20])
def test_get_uses_other_holders_when_the_local_copy_is_damaged(fleet: LocalFleet, tmp_path: Path, size: int) -> None:
    content, path = os.urandom(size), f"models/get-{size}.pth"
    written(fleet, "a", path, content)
    durable(fleet, "a", f"model/{path}")
    for node in ("b", "c"):
        holds(fleet, node, path, content)
        corrupt(fleet.nodes[node].root / path, size - 1)
    fleet.spore("b", "get", f"model/{path}", "-o", str(tmp_path / "got"))
    assert (tmp_path / "got").read_bytes() == content
    assert spore.read(f"model/{path}", directory=fleet.nodes["c"].folder) == content
    for node in ("b", "c"):  # the damaged copies are repaired too
        holds(fleet, node, path, content)


@pytest.mark.main
def test_get_of_a_damaged_directory_or_of_one_file_in_it_uses_other_holders(fleet: LocalFleet, tmp_path: Path) -> None:
    files = {"config": b"small", "weights": os.urandom(3 << 20)}
    given = write_folder(tmp_path / "given", files)
    fleet.spore("a", "put", str(given), "--kind", "checkpoint", "--name", "rotting", "--wait", "2")
    for node in ("b", "c"):
        holds(fleet, node, "rotting/weights", files["weights"])
        corrupt(fleet.nodes[node].root / "rotting/weights", 1_500_000)
    fleet.spore("b", "get", "checkpoint/rotting", "-o", str(tmp_path / "got"))
    assert read_folder(tmp_path / "got") == files
    assert spore.read("checkpoint/rotting/weights", directory=fleet.nodes["c"].folder) == files["weights"]
    for node in ("b", "c"):
        holds(fleet, node, "rotting/weights", files["weights"])


def test_get_fails_and_writes_nothing_when_every_copy_is_damaged(fleet: LocalFleet, tmp_path: Path) -> None:
    content = os.urandom(200_000)
    original = written(fleet, "a", "models/all.pth", content)
    durable(fleet, "a", "model/models/all.pth")
    fleet.until(lambda: copies_below(fleet, "a", content) == [original], "a has no private copy", GENEROUS_SECONDS)
    for node in HOSTS:
        holds(fleet, node, "models/all.pth", content)
    for node in HOSTS:
        corrupt(fleet.nodes[node].root / "models/all.pth", 100)
    with pytest.raises(spore.Damaged, match="no other holder sent them"):
        spore.get("model/models/all.pth", tmp_path / "got", directory=fleet.nodes["b"].folder)
    assert not list(tmp_path.iterdir())
    fleet.spore("a", "rm", "model/models/all.pth")


def test_a_corrupt_original_is_repaired_from_a_replica(fleet: LocalFleet) -> None:
    content = os.urandom(200_000)
    original = written(fleet, "c", "checkpoints/rots", content)
    durable(fleet, "c", "checkpoint/checkpoints/rots")
    for node in HOSTS:
        holds(fleet, node, "checkpoints/rots", content)
    # After a late event of the writer, c takes any change for a rewrite until it has compared the file.
    fleet.spore("c", "wait", "checkpoint/checkpoints/rots", "--copies", "2")
    corrupt(original, 100_000)
    assert fleet.spore("c", "verify", check=False).returncode == 1
    holds(fleet, "c", "checkpoints/rots", content)
    for node in HOSTS:
        facts = durable(fleet, node, "checkpoint/checkpoints/rots", plain(content))
        assert facts["versions"] == 1  # corruption does not create a version


def test_a_manifest_is_not_rebuilt_under_a_running_agent(fleet: LocalFleet) -> None:
    done = fleet.spore("b", "verify", "--rebuild", check=False)
    assert done.returncode == 2
    assert "is running; stop it" in done.stderr


def test_a_manifest_is_rebuilt_from_files_and_peers_and_old_versions_never_win(fleet: LocalFleet) -> None:
    first, new, own, unheard = (os.urandom(size) for size in (80_000, 90_000, 150_000, 70_000))
    for name in ("step", "other"):
        written(fleet, "a", f"checkpoints/{name}", first)
        durable(fleet, "a", f"checkpoint/checkpoints/{name}", plain(first))
        written(fleet, "a", f"checkpoints/{name}", new)
        durable(fleet, "a", f"checkpoint/checkpoints/{name}", plain(new))
        holds(fleet, "b", f"checkpoints/{name}", new)
    written(fleet, "b", "checkpoints/own", own)
    durable(fleet, "b", "checkpoint/checkpoints/own", plain(own))
    before = _listed(fleet, "a")
    assert fleet.terminate("b") == 0
    # A user restores old files over the newest versions, and the manifest is lost at the same time.
    (fleet.nodes["b"].root / "checkpoints/step").write_bytes(first)
    (fleet.nodes["b"].root / "checkpoints/other").write_bytes(unheard)
    done = fleet.spore("b", "verify", "--rebuild", "--json")
    assert json.loads(done.stdout)["aside"]
    started(fleet, "b")

    def back() -> bool:
        return before.items() <= _listed(fleet, "b").items()

    fleet.until(back, "the manifest of b came back", GENEROUS_SECONDS)
    holds(fleet, "b", "checkpoints/own", own)
    holds(fleet, "b", "checkpoints/step", new)  # this file is a replica of another node's version, so it is updated
    # unknown to every node, so it is the user's file
    assert (fleet.nodes["b"].root / "checkpoints/other").read_bytes() == unheard


def _listed(fleet: LocalFleet, node: str) -> dict[str, str]:
    return {row["name"]: row["digest"] for row in fleet.rows(node, "ls")}
