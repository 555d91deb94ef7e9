"""Tests that real agents report a disk that returns EIO, lose no data, and recover when the disk works again."""

import os
import shutil
from pathlib import Path

import pytest

from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    holders,
    logged,
    one_sentence,
    plain,
    running,
    spore,
    started,
    stopped,
    written,
)
from tests.support.disks.loop_disks import loop_disk

pytestmark = pytest.mark.processes
MIB = 1 << 20


@pytest.mark.main
def test_a_failing_store_is_reported_and_skipped_and_catches_up_after_its_repair(tmp_path: Path) -> None:
    with loop_disk(tmp_path, 128 * MIB) as disk:
        hosts = {**HOSTS, "d": {"provider": "four", "root": str(disk.at)}}
        with running(hosts) as fleet:
            before, own, during = (os.urandom(2 * MIB) for _ in range(3))
            written(fleet, "a", "models/before.pth", before)
            (disk.at / "training").mkdir()
            (disk.at / "training/own.npz").write_bytes(own)
            durable(fleet, "d", "npz/training/own.npz", plain(own))
            fleet.until((disk.at / "models/before.pth").is_file, "d holds it", GENEROUS_SECONDS)

            disk.fail()
            logged(fleet, "d", "store_failed", "input/output error")
            assert "input/output error" in fleet.spore("d", "status").stdout
            fleet.until(lambda: not accepting(fleet.rows("a", "peers")), "a skips it", GENEROUS_SECONDS)
            written(fleet, "a", "models/during.pth", during)
            durable(fleet, "a", "model/models/during.pth", plain(during))
            # A small artifact is stored in the WAL, which is on another disk. A large one is rejected with an error.
            small, large = tmp_path / "small", tmp_path / "large"
            small.write_bytes(os.urandom(20_000))
            large.write_bytes(during)
            fleet.spore("d", "put", str(small), "--kind", "checkpoint", "--wait", "2")
            refused = fleet.spore("d", "put", str(large), "--kind", "checkpoint", check=False)
            assert refused.returncode == 1
            assert "input/output error" in one_sentence(refused.stderr)

            disk.mend()
            logged(fleet, "d", "store_works")
            for name, content in (("before", before), ("during", during)):
                fleet.until(
                    lambda name=name, content=content: same(disk.at / f"models/{name}.pth", content),  # type: ignore[misc]
                    f"d holds {name} again",
                    GENEROUS_SECONDS,
                )
            assert same(disk.at / "training/own.npz", own)
            fleet.spore("a", "get", "checkpoint/small", "--output", str(tmp_path / "got"))  # from any holder
            assert same(tmp_path / "got", small.read_bytes())
            fleet.until(
                lambda: "d" in holders(fleet, "a", "model/models/during.pth"), "a hears of it", GENEROUS_SECONDS
            )


@pytest.mark.slow
def test_an_agent_whose_data_directory_fails_exits_with_an_error_and_replicates_after_a_restart(
    tmp_path: Path,
) -> None:
    with loop_disk(tmp_path, 128 * MIB) as disk, running(only=("a", "b")) as fleet:
        folder = fleet.nodes["c"].folder
        shutil.copytree(folder, disk.at / "c")
        shutil.rmtree(folder)
        folder.symlink_to(disk.at / "c")
        started(fleet, "c")
        kept = tmp_path / "kept"
        kept.write_bytes(os.urandom(20_000))
        with stopped(fleet, "a", "b"):
            fleet.spore("c", "put", str(kept), "--kind", "checkpoint")
            disk.fail()
            refused = fleet.spore("c", "put", str(kept), "--kind", "npz", check=False)
            assert refused.returncode == 1
            assert "disk" in one_sentence(refused.stderr)
        assert fleet.nodes["c"].process is not None
        assert fleet.nodes["c"].process.wait(GENEROUS_SECONDS) == 1
        fleet.until(lambda: fleet.ask("a", "status")["members"]["alive"] == 2, "it counts as gone", GENEROUS_SECONDS)
        again = spore("agent", folder)
        assert again.returncode == 2
        assert "disk" in one_sentence(again.stderr)
        disk.mend()
        started(fleet, "c")
        durable(fleet, "a", "checkpoint/kept", plain(kept.read_bytes()))


def accepting(peers: list[dict[str, object]]) -> bool:
    return any(peer["node"] == "d" and peer["accepting"] for peer in peers)


def same(path: Path, content: bytes) -> bool:
    return path.is_file() and path.read_bytes() == content
