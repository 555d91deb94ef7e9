"""Tests the guarantees of a half-upgraded cluster: two agents run the released version and two run the work tree."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from node.cli.demo.game import SelfPlay, count_games
from node.cli.demo.local_fleet import LocalFleet
from node.config import load_fleet
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    copies_below,
    durable,
    holders,
    holds,
    lines,
    running,
    started,
    written,
)
from tests.support.clusters.released import (
    BEFORE_AGES,
    BEFORE_CATALOG,
    BEFORE_HOLDS,
    COMMIT,
    WITH_DIRECTORIES,
    keep_released,
    python,
    released_spore,
    sources,
    unpacked,
    upgrade,
)
from tests.support.clusters.versions import runs
from tests.support.disks.folders import write_folder
from tests.support.paths import ROOT
from tests.support.programs.checkpoints import COMPLETE

pytestmark = [pytest.mark.processes, pytest.mark.release("upgrades")]
FOUR = {**HOSTS, "d": {"provider": "four"}}
CHECKPOINT = COMPLETE["Hugging Face Trainer"][1]
RELEASED, TODAY = ("a", "b"), ("c", "d")
HASH_OF_EACH = "import sys; from node.config import load_fleet; print(*(load_fleet(f).hash for f in sys.argv[1:]))"


@contextmanager
def half_upgraded(code: Path, **routing: float) -> Iterator[LocalFleet]:
    with running(FOUR, only=TODAY, linger_seconds=None, **routing) as fleet:  # released agents lack this setting
        keep_released(fleet, code, *RELEASED)
        started(fleet, *RELEASED)
        assert {node: runs(fleet, node) for node in FOUR} == {"a": code, "b": code, "c": ROOT, "d": ROOT}
        yield fleet


@pytest.mark.slow(cases=["77f4cbb", "4df170a", "679cbc4", "6661125"])
@pytest.mark.parametrize(
    "commit", [COMMIT, WITH_DIRECTORIES, BEFORE_HOLDS, BEFORE_CATALOG, BEFORE_AGES], ids=lambda commit: commit[:7]
)
def test_a_cluster_is_upgraded_in_halves_and_one_node_is_rolled_back(commit: str, tmp_path: Path) -> None:
    """Each half replicates what the other accepts, and each version can use the data directory that the other left."""
    released_code = unpacked(tmp_path / "released", commit=commit)
    models = {f"models/{node}.pth": os.urandom(300_000) for node in FOUR}
    usual = {"models/run/best.safetensors": os.urandom(300_000)}  # the released default patterns do not match this path
    with half_upgraded(released_code, flush_seconds=25) as fleet:  # time for exit code 0 on a busy machine
        for path, model in models.items():
            written(fleet, Path(path).stem, path, model)
        written(fleet, "c", *usual, *usual.values())
        models |= usual
        if commit == COMMIT:
            hidden_got_by_the_released(fleet, released_code, tmp_path)
        else:  # all agents support directory artifacts, so a checkpoint's files do not replicate one by one
            directories_got_by_the_other_half(fleet, released_code, tmp_path)
        put_by_each_half_and_got_by_the_other(fleet, released_code, tmp_path)
        games = played(fleet, "b")
        fleet.kill("b")
        released_spore(fleet, released_code, "a", "rm", "npz/from-today")
        fleet.spore("c", "rm", "npz/from-released")
        started(fleet, "b")
        whole(fleet, models, games, tmp_path)
        assert {row["policy"] for node in FOUR for row in fleet.ask(node, "peers")} == {"same"}

        for node in RELEASED:
            assert fleet.terminate(node) == 0
            upgrade(fleet, node)
        started(fleet, *RELEASED)
        assert {runs(fleet, node) for node in FOUR} == {ROOT}
        games += played(fleet, "b")
        whole(fleet, models, games, tmp_path)

        assert fleet.terminate("c") == 0
        keep_released(fleet, released_code, "c")
        started(fleet, "c")
        models["models/later.pth"] = os.urandom(100_000)
        written(fleet, "c", "models/later.pth", models["models/later.pth"])
        whole(fleet, models, games, tmp_path)
        assert [line for node in FOUR for line in lines(fleet, node) if "Traceback" in line] == []


@pytest.mark.slow
def test_checkpoints_in_a_half_upgraded_cluster_and_after_a_rollback(released_code: Path, tmp_path: Path) -> None:
    """Released agents do not support directory artifacts, so they receive individual files and never an archive."""
    step, put = "checkpoints/checkpoint-500", write_folder(tmp_path / "checkpoint-7", CHECKPOINT)
    with half_upgraded(released_code) as fleet:
        write_folder(fleet.nodes["c"].root / step, CHECKPOINT)
        for path in CHECKPOINT:
            durable(fleet, "a", f"checkpoint/{step}/{path}")
        fleet.spore("d", "put", str(put), "--kind", "checkpoint")
        fleet.until(
            lambda: holders(fleet, "c", "checkpoint/checkpoint-7") >= {"c"}, "c has a complete copy", GENEROUS_SECONDS
        )
        for node in RELEASED:
            assert not (fleet.nodes[node].root / "checkpoint-7").exists()
        fleet.terminate("d")
        keep_released(fleet, released_code, "d")
        started(fleet, "d")
        for path, content in CHECKPOINT.items():
            durable(fleet, "d", f"checkpoint/{step}/{path}")
            released_spore(fleet, released_code, "d", "get", f"checkpoint/{step}/{path}", "-o", str(tmp_path / "file"))
            assert (tmp_path / "file").read_bytes() == content
        assert [line for node in FOUR for line in lines(fleet, node) if "Traceback" in line] == []


@pytest.mark.slow
def test_a_checkpoint_is_replicated_file_by_file_after_a_restart_while_the_older_agents_are_down(
    released_code: Path,
) -> None:
    """As a directory artifact it would stay at risk, because only one other node could store it."""
    step = "checkpoints/checkpoint-500"
    with half_upgraded(released_code) as fleet:
        written(fleet, "c", "models/c.pth", b"after this, all that c has heard before is committed")
        durable(fleet, "c", "model/models/c.pth")
        for node in FOUR:
            fleet.kill(node)
        write_folder(fleet.nodes["c"].root / step, CHECKPOINT)
        fleet.start("c")
        fleet.until(lambda: fleet.ask("c", "risk"), "c has ingested it", GENEROUS_SECONDS)
        started(fleet, *RELEASED)
        for path in CHECKPOINT:
            durable(fleet, "c", f"checkpoint/{step}/{path}")
        fleet.until(lambda: not fleet.ask("c", "risk"), "nothing is at risk", GENEROUS_SECONDS)


def put_by_each_half_and_got_by_the_other(fleet: LocalFleet, code: Path, folder: Path) -> None:
    (folder / "put").write_bytes(os.urandom(200_000))
    put = ("put", str(folder / "put"), "--kind", "npz", "--wait", "2", "--timeout", "90", "--name")
    released_spore(fleet, code, "a", *put, "from-released")
    fleet.spore("c", *put, "from-today")
    for node, name in (("c", "from-released"), ("d", "from-released"), ("a", "from-today")):
        durable(fleet, node, f"npz/{name}")  # a node without a copy learns the name by gossip
    fleet.spore("d", "get", "npz/from-released", "-o", str(folder / "got-1"))
    released_spore(fleet, code, "a", "get", "npz/from-today", "-o", str(folder / "got-2"))
    assert (folder / "got-1").read_bytes() == (folder / "got-2").read_bytes() == (folder / "put").read_bytes()


def hidden_got_by_the_released(fleet: LocalFleet, code: Path, folder: Path) -> None:
    """Check that released agents get the hidden file that a torch.distributed checkpoint needs besides its shards."""
    written(fleet, "d", "checkpoints/step-7/.metadata", b"which shard has what")
    durable(fleet, "a", "checkpoint/checkpoints/step-7/.metadata")
    released_spore(fleet, code, "a", "get", "checkpoint/checkpoints/step-7/.metadata", "-o", str(folder / "metadata"))
    assert (folder / "metadata").read_bytes() == b"which shard has what"


def directories_got_by_the_other_half(fleet: LocalFleet, code: Path, folder: Path) -> None:
    for node in ("a", "d"):
        write_folder(fleet.nodes[node].root / f"checkpoints/{node}/checkpoint-500", CHECKPOINT)
    for node, origin in (("a", "d"), ("d", "a")):
        name, copy = f"checkpoint/checkpoints/{origin}/checkpoint-500", folder / f"from-{origin}"
        durable(fleet, node, name)
        spore = partial(released_spore, fleet, code) if node in RELEASED else fleet.spore
        spore(node, "get", name, "-o", str(copy))
        assert {path: (copy / path).read_bytes() for path in CHECKPOINT} == CHECKPOINT


def played(fleet: LocalFleet, node: str) -> int:
    """Write to a live database for a while, and return the number of games added."""
    play = SelfPlay(fleet.nodes[node].root / "games/live.db", seed=1)
    play.start()
    fleet.until(lambda: play.games > 60, "some games are played", GENEROUS_SECONDS)  # enough for several snapshots
    play.stop()
    return play.games


def whole(fleet: LocalFleet, models: dict[str, bytes], games: int, folder: Path) -> None:
    """Check that every node has every model and no deleted artifact, and that both halves can get every game."""
    removed = (folder / "put").read_bytes()
    for node in FOUR:
        for path, model in models.items():
            holds(fleet, node, path, model)
        fleet.until(partial(is_gone, fleet, node, removed), f"{node} has dropped what was removed", GENEROUS_SECONDS)
    for path in models:
        durable(fleet, "a", f"model/{path}")
    for node in ("a", "c"):
        fleet.until(lambda node=node: got(fleet, node, folder) == games, f"{node} gets all games", GENEROUS_SECONDS)  # type: ignore[misc]


def is_gone(fleet: LocalFleet, node: str, content: bytes) -> bool:
    known = [fleet.where(node, name) for name in ("npz/from-today", "npz/from-released")]
    return known == [None, None] and not copies_below(fleet, node, content)


def got(fleet: LocalFleet, node: str, folder: Path) -> int:
    """Return the number of games in the newest version that a node can get, or 0 if it knows of no holder yet."""
    done = fleet.spore(node, "get", "game/b/games/live.db", "-o", str(folder / "copy.db"), check=False)
    return 0 if done.returncode else count_games(folder / "copy.db")


# --- the config hash ---

HOSTS_FILES = {
    "least": {"cluster": "c", "hosts": {"a": {"address": "10.0.0.1:7946", "issuer": True}}},
    "routing": {
        "cluster": "c",
        "sync_routing": {
            "min_copies": 3,
            "max_disk_usage_percent": 60,
            "min_free_bytes": "2 GiB",
            "bandwidth_limit": "200 Mbit/s",
            "flush_seconds": 3,
            "exclude_from_sync": ["a"],
            "ephemeral_hosts": ["spot-*"],
            "nfs_sharing_groups": [["b", "c"]],
        },
        "hosts": {
            "a": {"address": "10.0.0.1:7946", "issuer": True, "domain": "here"},
            "b": {"address": "10.0.0.2:7946", "max_concurrent_syncs": 2, "root": "/data"},
            "c": {"address": "10.0.0.3:7946", "root": "/data"},
            "spot-1": {"provider": "vast"},
        },
    },
    "kinds": {
        "cluster": "c",
        "kinds": {
            "model": {"paths": ["models/*.pth"], "strategy": "broadcast", "versions": 5, "priority": "high"},
            "log": {"paths": ["logs/**"], "namespace": "node", "strategy": "pull", "delete": "propagate"},
            "set": {"min_copies": 1, "expire_after": "30d"},
        },
        "hosts": {"a": {"address": "10.0.0.1:7946", "issuer": True, "receive": {"model": False}}},
    },
}


@pytest.mark.ci
def test_an_unchanged_hosts_file_has_the_same_config_hash_in_both_versions(released_code: Path, tmp_path: Path) -> None:
    """Nodes with different config hashes evict nothing, so a half-upgraded cluster would fill its disks."""
    files = [tmp_path / "released-example.yaml"]
    files[0].write_bytes(sources(COMMIT, "distributed_hosts.yaml")["distributed_hosts.yaml"])
    for name, content in HOSTS_FILES.items():
        files.append(tmp_path / f"{name}.yaml")
        files[-1].write_text(json.dumps(content))  # JSON is valid YAML
    said = python(released_code, "-c", HASH_OF_EACH, *map(str, files)).split()
    assert dict(zip(files, said, strict=True)) == {file: load_fleet(file).hash for file in files}
    assert len(set(said)) == len(files)
