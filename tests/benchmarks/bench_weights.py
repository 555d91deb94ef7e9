"""Compares deltas of model weights with rsync over SSH at 200 Mbit/s: `python tests/benchmarks/bench_weights.py`.

Both sides have the previous version. Each round changes 1% of the bf16 elements, and rsync and spore take turns
transferring the result, timed as in `bench_peers`. Then spore transfers entirely new weights, under a new name and over
the old ones, which shows the cost of trying a delta in vain. Asserts only that the copies match. Servers run in their
own namespaces and are stopped afterwards.
"""

import argparse
import filecmp
import os
import shutil
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.benchmarks import peers
from tests.benchmarks.bench_peers import Table, Target, agents, moved_in, scratch
from tests.benchmarks.peers import Link, LinkedFleet, run_checked, synced
from tests.support.programs.weights import trained, weights

OURS, THEIRS = "1% changed: spore agents", "1% changed: rsync over ssh"
ALL_CHANGED, FIRST = "all changed: spore agents", "first save: spore agents"


def by_rsync(source: Path, target: Path, link: Link, daemon: Any) -> dict[str, float]:
    wire, began = link.transferred_bytes(), time.perf_counter()
    ssh = peers.ssh_command(daemon)
    run_checked([*link.near, "rsync", "-I", "--no-whole-file", "-e", ssh, str(source), f"{link.addresses[1]}:{target}"])
    synced(target)
    return {"seconds": time.perf_counter() - began, "wire_mb": (link.transferred_bytes() - wire) / 1e6}


def by_agents(source: Path, name: str, link: Link, fleet: LinkedFleet) -> dict[str, float]:
    """Save the weights by atomic rename and measure their replication."""
    copy = shutil.copy(source, source.with_name("saving"))
    wire = link.transferred_bytes()
    figures = moved_in(fleet, copy, name)
    figures["wire_mb"] = (link.transferred_bytes() - wire) / 1e6
    assert filecmp.cmp(source, fleet.nodes["b"].root / "checkpoints" / name, shallow=False)
    return figures


def saved(path: Path, content: bytes) -> bytes:
    path.write_bytes(content)
    synced(path)
    return content


def changed_weights(rounds: int) -> list[Target]:
    table, size = Table(), 512 << 20
    with scratch() as base:
        measure(table, base, rounds, size, all_new=False)
    what, share = "512 MiB of bf16 weights, 1% of the elements changed", table.median(OURS, "wire_mb") * 1e6 / size
    return [
        (f"{what}: bytes on the wire", "≤ 4%", f"{share:.1%}"),
        ("the same, until `spore safe`, beside rsync over ssh at 200 Mbit/s", "≤ 0.25 x", table.beside(OURS, THEIRS)),
    ]


def measure(table: Table, base: Path, rounds: int, size: int, all_new: bool = True) -> None:
    source, target = base / "source.pt", base / "rsync.pt"
    with Link("200mbit") as link, peers.sshd(base / "sshd", link) as daemon, agents(base / "agents", link) as fleet:
        content = saved(target, weights(size))
        by_agents(target, "best.pt", link, fleet)
        for number in range(1, rounds + 1):
            content = saved(source, trained(content, number))
            table.add(THEIRS, **by_rsync(source, target, link, daemon))
            table.add(OURS, **by_agents(source, "best.pt", link, fleet))
        for number in range(1, rounds + 1) if all_new else ():
            name = f"{'x' * number}.pt"  # no digits, so it is not part of a checkpoint series
            for seed, row in enumerate((FIRST, ALL_CHANGED)):
                saved(source, weights(size, 2 * number + seed))
                table.add(row, **by_agents(source, name, link, fleet))
            fleet.spore("a", "rm", f"checkpoint/checkpoints/{name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mib", type=int, default=512)
    chosen = parser.parse_args()
    table = Table()
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    with scratch() as base:
        measure(table, base, chosen.rounds, chosen.mib << 20)
    table.show()
    print(f"\nwire: {table.median(OURS, 'wire_mb') * 1e6 / (chosen.mib << 20):.1%} of the file (wanted: at most 4%)")
    table.ratio(OURS, THEIRS, "seconds", "at most 0.25")
    for key in ("seconds", "cpu", "wire_mb"):
        table.ratio(ALL_CHANGED, FIRST, key, "about 1")


if __name__ == "__main__":
    main()
