"""Tests a real agent on a small file system that spore fills to its limit and another program fills beyond it."""

import os
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, durable, running, written
from tests.support.disks.loop_disks import loop_disk

pytestmark = pytest.mark.processes
MIB = 1 << 20
DISK_MIB, CAP_PERCENT, FREE_MIB = 128, 70, 4


def disk(fleet: LocalFleet) -> dict[str, Any]:
    facts: dict[str, Any] = fleet.ask("d", "status")["disk"]
    return facts


def held(root: Path) -> list[str]:
    return sorted(path.name for path in (root / "models").glob("*.pth")) if (root / "models").is_dir() else []


def used_percent(root: Path) -> float:
    status = os.statvfs(root)
    used = status.f_blocks - status.f_bfree
    return 100 * used / (used + status.f_bavail)


@pytest.mark.main
def test_the_disk_limit_holds_an_emergency_evicts_replicated_data_and_freed_space_is_reused(tmp_path: Path) -> None:
    limits = {
        "max_disk_usage_percent": CAP_PERCENT,
        "min_free_disk_percent": 100 - CAP_PERCENT,
        "min_free_bytes": f"{FREE_MIB} MiB",
    }
    with loop_disk(tmp_path, DISK_MIB * MIB) as small:
        root = small.at
        hosts = {**HOSTS, "d": {"provider": "four", "root": str(root), **limits}}
        with running(hosts) as fleet:
            # spore fills the disk up to the limit and no further.
            for number in range(14):
                written(fleet, "a", f"models/{number:02}.pth", os.urandom(8 * MIB))
                durable(fleet, "a", f"model/models/{number:02}.pth")
            fleet.until(
                # no transfer is in progress
                lambda: len(held(root)) >= 8 and not fleet.ask("d", "status")["transfers"],
                "d has reached its disk limit",
                GENEROUS_SECONDS,
            )
            assert used_percent(root) <= CAP_PERCENT
            assert len(held(root)) < 14
            before = held(root)
            # Another program fills the disk. The agent evicts only replicas that enough other nodes confirm.
            own = root / "training/own.npz"
            own.parent.mkdir(exist_ok=True)
            own.write_bytes(os.urandom(100_000))
            durable(fleet, "d", "npz/training/own.npz")
            filler = root / "somebody's"
            free = os.statvfs(root).f_bavail * os.statvfs(root).f_frsize
            filler.write_bytes(bytes(free - 2 * MIB))
            fleet.until(
                lambda: disk(fleet)["excess_bytes"] > 0 or len(held(root)) < len(before),
                "an emergency",
                GENEROUS_SECONDS,
            )
            fleet.until(lambda: disk(fleet)["excess_bytes"] == 0, "the emergency is over", GENEROUS_SECONDS)
            left = held(root)
            assert set(left) < set(before)
            assert own.exists()
            assert not disk(fleet)["accepting"]
            for name in set(before) - set(left):  # evicted artifacts are still durable
                assert durable(fleet, "a", f"model/models/{name}")["copies"] >= 3
            # Once space is free again, the node fetches the replicas that placement assigns to it.
            filler.unlink()
            fleet.until(lambda: disk(fleet)["accepting"], "it accepts again", GENEROUS_SECONDS)
            fleet.until(lambda: len(held(root)) > len(left), "it holds more again", GENEROUS_SECONDS)
            assert used_percent(root) <= CAP_PERCENT
