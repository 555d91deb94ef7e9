"""`spore safe` and the exit code on real agents, in situations where the manifest alone would say yes."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import time
from contextlib import closing

import pytest

from node.agent.safety.files import UNRECORDED
from node.cli.demo.local_fleet import LocalFleet
from node.ingest.root.unmatched import TICK_NS
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    ROUTING,
    copies_below,
    durable,
    holds,
    lines,
    running,
    signalled,
    started,
    stopped,
    written,
)
from tests.support.disks.loop_disks import small_disk
from tests.support.error_codes import printed_code
from tests.support.programs.checkpoints import write_checkpoint

pytestmark = pytest.mark.processes

PATH = "checkpoints/last.ckpt"
NAME = f"checkpoint/{PATH}"
QUIET = {"auto_sync_interval_seconds": 3600}  # no periodic scan or reconciliation runs during a test


def verdict(fleet, node, *options):
    said = fleet.spore(node, "safe", "--json", *options, check=False)
    facts = json.loads(said.stdout)
    assert said.returncode == (0 if facts["safe"] else 1)
    return facts


def refuses(fleet, node, deadline, has_reason):
    """Check that a node is never safe, and wait for the expected reason: any step may miss a short deadline."""

    def is_explained():
        facts = verdict(fleet, node, "--deadline", deadline)
        assert not facts["safe"]
        return has_reason(facts)

    fleet.until(is_explained, f"{node} gives the reason", GENEROUS_SECONDS)


@pytest.mark.main
def test_only_copies_that_their_holders_confirm_count_and_a_last_copy_is_moved():
    with running(**QUIET) as fleet:
        own = written(fleet, "a", PATH, content := os.urandom(200_000))
        facts = verdict(fleet, "a")
        assert (facts["safe"], facts["confirmed"], facts["directories"]) == (True, 1, [str(fleet.nodes["a"].root)])

        with stopped(fleet, "b", "c"):
            refuses(fleet, "a", "2", lambda facts: [row["name"] for row in facts["lost"]] == [NAME])

        own.unlink()
        for copy in copies_below(fleet, "c", content):
            copy.unlink()
        assert verdict(fleet, "b")["safe"]
        assert copies_below(fleet, "c", content) or copies_below(fleet, "a", content)
        assert not own.exists()


def test_a_file_that_the_manifest_knows_without_a_version_is_not_safe():
    with running(flush_seconds=GENEROUS_SECONDS, **QUIET) as fleet:
        written(fleet, "a", PATH, os.urandom(200_000))
        assert verdict(fleet, "a")["safe"]
        assert fleet.terminate("a") == 0
        fleet.kill("b")
        fleet.kill("c")
        with closing(sqlite3.connect(fleet.nodes["a"].folder / "manifest.db")) as manifest, manifest:
            manifest.execute("DELETE FROM records WHERE name = ?", (NAME,))
        shutil.rmtree(fleet.nodes["a"].folder / "wal")
        fleet.start("a")
        (group,) = verdict(fleet, "a")["unprotected"]
    assert (group["example"], group["why"]) == (PATH, UNRECORDED)


def test_a_link_to_a_checkpoint_that_appears_in_a_watched_directory_is_not_unprotected():
    with running(**QUIET) as fleet:
        written(fleet, "a", "checkpoints/step-1/weights.bin", b"weights")
        assert verdict(fleet, "a")["why"] == ""
        (fleet.nodes["a"].root / "checkpoints/latest").symlink_to("step-1")
        assert verdict(fleet, "a")["why"] == ""


def test_files_that_change_without_a_new_version_are_still_matched():
    with running(**QUIET) as fleet:
        root = fleet.nodes["a"].root
        for name in ("config.json", "optimizer.pt", "model.bin"):
            written(fleet, "a", f"staging/{name}", b"{}")
        (root / "checkpoints").mkdir()
        (root / "staging").rename(root / "checkpoints/step-1")
        (root / "checkpoints/latest").symlink_to("step-1")
        with (root / "checkpoints/train.log").open("wb", buffering=0) as log:
            log.write(content := b"epoch 1\n 40%|####")
            assert verdict(fleet, "a")["why"] == ""
            assert copies_below(fleet, "b", content)

        sidecar = written(fleet, "a", "checkpoints/step-1-journal", b"notes")
        assert [group["example"] for group in verdict(fleet, "a")["unprotected"]] == ["checkpoints/step-1-journal"]
        assert fleet.spore("a", "drain", "--copies", "1").returncode == 0
        fleet.spore("a", "drain", "--undo")
        sidecar.unlink()

        fleet.spore("a", "put", str(written(fleet, "a", "../a.txt", b"put")), "--kind", "checkpoint", "--wait", "2")
        time.sleep(TICK_NS / 1e9)  # only then is the count of a directory reused
        assert verdict(fleet, "b")["safe"]
        with (fleet.nodes["b"].root / "a.txt").open("ab") as replica:
            replica.write(b" and edited")
        assert [group["example"] for group in verdict(fleet, "b")["unprotected"]] == ["a.txt"]


def test_the_remainder_of_a_pruned_checkpoint_needs_a_confirmed_copy():
    with running(**QUIET) as fleet:
        checkpoint = write_checkpoint(fleet.nodes["a"].root, "Accelerate")
        assert verdict(fleet, "a")["safe"]
        (checkpoint / "optimizer.bin").unlink()
        assert verdict(fleet, "a")["safe"]
        with stopped(fleet, "b", "c"):
            assert not verdict(fleet, "a", "--deadline", "2")["safe"]


def test_a_replica_that_was_truncated_on_disk_is_not_mistaken_for_an_unfinished_checkpoint():
    with running(**QUIET) as fleet:
        checkpoint = write_checkpoint(fleet.nodes["a"].root, "Accelerate").relative_to(fleet.nodes["a"].root)
        assert verdict(fleet, "a")["safe"]
        weights = fleet.nodes["b"].root / checkpoint / "model.safetensors"
        with stopped(fleet, "b"):
            before = weights.stat()
            os.truncate(weights, before.st_size // 2)
            os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
        fleet.until(lambda: verdict(fleet, "b")["safe"], "b is safe", GENEROUS_SECONDS)
        original = (fleet.nodes["a"].root / checkpoint / "model.safetensors").read_bytes()
        holds(fleet, "b", f"{checkpoint}/model.safetensors", original)
        os.truncate(weights, before.st_size // 2)  # with a new time, it looks like a save that is in progress
        refuses(fleet, "b", "5", lambda facts: "is incomplete" in facts["why"])


@pytest.mark.slow(cases=["optimizer*"])
@pytest.mark.parametrize(
    ("name", "more_bytes", "age_seconds"), [("notes.txt", 0, 0), ("optimizer.bin", 0, 3600), ("optimizer.bin", 1, 0)]
)
def test_an_old_file_that_was_moved_into_an_incomplete_replica_is_not_safe(name, more_bytes, age_seconds):
    with running(**QUIET) as fleet:
        checkpoint = write_checkpoint(fleet.nodes["a"].root, "Accelerate").relative_to(fleet.nodes["a"].root)
        assert verdict(fleet, "a")["safe"]
        replica = fleet.nodes["b"].root / checkpoint
        with stopped(fleet, "b"):
            before = (replica / "optimizer.bin").stat()
            os.truncate(replica / "model.safetensors", 20)
            os.utime(replica / "model.safetensors", ns=(before.st_mtime_ns,) * 2)
            (old := fleet.folder / name).write_bytes(os.urandom(before.st_size + more_bytes))
            os.utime(old, ns=(before.st_mtime_ns - age_seconds * 10**9,) * 2)
            old.rename(replica / name)
        for _ in range(2):  # the first refusal may come while the original is not yet known to be durable
            durable(fleet, "b", f"checkpoint/{checkpoint}")
            refuses(fleet, "b", "5", lambda facts: "is incomplete" in facts["why"])


@pytest.mark.root
@pytest.mark.parametrize("path", [PATH, "games/live.db"])
def test_a_file_that_cannot_be_recorded_on_a_full_disk_is_not_safe_until_there_is_space(tmp_path, path):
    with LocalFleet(tmp_path / "fleet", HOSTS, {**ROUTING, "min_free_bytes": "1 MiB"}) as fleet:
        folder = fleet.nodes["b"].folder
        folder.rename(tmp_path / "b")
        with small_disk(folder, 60):
            shutil.copytree(tmp_path / "b", folder, dirs_exist_ok=True)
            try:
                started(fleet)
                with stopped(fleet, "b"):
                    with closing(sqlite3.connect(written(fleet, "b", path, b""))) as database:
                        database.executescript("CREATE TABLE games (moves); INSERT INTO games VALUES (1)")
                    subprocess.run(["dd", "if=/dev/zero", f"of={folder}/ballast", "status=none"], check=False)
                assert not any(verdict(fleet, "b", "--deadline", "2")["safe"] for _ in range(3))
                (folder / "ballast").unlink()
                fleet.until(lambda: verdict(fleet, "b")["safe"], "b is safe again", GENEROUS_SECONDS)
                assert any(row["name"].endswith(path) for row in fleet.rows("a", "ls"))
            finally:
                fleet.stop()


def test_a_group_needs_a_copy_outside_it_and_every_member_is_checked():
    hosts = {"a": {}, "gpu-1": {"ephemeral": True}, "gpu-2": {"ephemeral": True}}
    with running(hosts) as fleet:
        written(fleet, "gpu-1", PATH, os.urandom(200_000))
        stray = written(fleet, "gpu-2", "notes.txt", b"not of any kind")
        (row,) = verdict(fleet, "gpu-1", "--with", "gpu-*")["lost"]
        assert (row["name"], "notes.txt" in row["why"]) == ("gpu-2", True)
        assert verdict(fleet, "gpu-1", "--with", "gpu-*", "--local")["safe"]
        stray.unlink()
        facts = verdict(fleet, "gpu-1", "--with", "gpu-*")
        assert (facts["safe"], facts["group"], facts["ephemeral_only"]) == (True, ["gpu-2"], 0)

        assert fleet.spore("gpu-1", "safe", "--with", "gup-*", check=False).returncode == 2
        assert not verdict(fleet, "gpu-1", "--with", "*", "--deadline", "2")["safe"]
        assert "on ephemeral nodes only" in fleet.spore("a", "safe").stdout

        fleet.kill("a")
        (row,) = verdict(fleet, "gpu-1", "--deadline", "8")["lost"]
        assert "only ephemeral nodes confirm a copy" in row["why"]
        assert fleet.terminate("gpu-1") == 1
        assert any("unsafe" in line and NAME in line for line in lines(fleet, "gpu-1"))


def test_a_fleet_of_two_is_safe_with_one_other_copy_and_says_so():
    with running({"a": {}, "b": {}}, flush_seconds=GENEROUS_SECONDS) as fleet:
        written(fleet, "a", PATH, os.urandom(200_000))
        assert "one other copy is enough" in fleet.spore("a", "safe").stdout
        assert durable(fleet, "b", NAME)["copies"] == 2
        signalled(fleet, "a", signal.SIGTERM)
        assert fleet.wait_end("a") == 0
        started(fleet, "a")
        with stopped(fleet, "a"):
            said = fleet.spore("a", "safe", "--deadline", "0.1", check=False)
        assert (said.returncode, printed_code(said.stderr)) == (1, "timeout")
