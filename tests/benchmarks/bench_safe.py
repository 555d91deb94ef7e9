"""How long `spore safe` takes with many artifacts, from the command to its exit code.

    python -m tests.benchmarks.bench_safe [--files 100000] [--rounds 5]

Three local agents hold every artifact. The command runs in turns on their origin and on a holder, beside a `find` that
reads the metadata of all three roots, which is the least that any such proof has to do.
"""

import argparse
import statistics
import subprocess
import time

import psutil

from tests.support.clusters.agents import process_id, running

PER_DIRECTORY = 1_000


def fill(fleet, count):
    for number in range(count):
        path = fleet.nodes["a"].root / f"data/{number // PER_DIRECTORY}/{number}.npz"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(number.to_bytes(8) * 16)
    fleet.until(lambda: fleet.spore("a", "safe", check=False).returncode == 0, "everything is replicated", 3_600)
    fleet.until(lambda: fleet.spore("b", "safe", check=False).returncode == 0, "the holder has heard of it", 600)


def timed(fleet, work):
    """Run `work` and return the wall time and the agents' total CPU time, in seconds."""
    agents = [psutil.Process(process_id(fleet, node)) for node in fleet.nodes]
    before, began = sum(sum(agent.cpu_times()[:2]) for agent in agents), time.monotonic()
    work()
    return time.monotonic() - began, sum(sum(agent.cpu_times()[:2]) for agent in agents) - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=5)
    asked = parser.parse_args()
    with running(auto_sync_interval_seconds=None, gossip_interval_seconds=None) as fleet:
        fill(fleet, asked.files)
        find = ["find", *(node.root for node in fleet.nodes.values()), "-size", "+1G"]
        rows = {
            "safe on the origin": lambda: fleet.spore("a", "safe"),
            "safe on a holder": lambda: fleet.spore("b", "safe"),
            "find": lambda: subprocess.run(find, check=True),
        }
        rounds = [{name: timed(fleet, work) for name, work in rows.items()} for _ in range(asked.rounds)]
    for name in rows:
        wall, cpu = zip(*(each[name] for each in rounds), strict=True)
        spread = f"{min(wall):.1f} to {max(wall):.1f}"
        print(f"{name}: {statistics.median(wall):.1f} s ({spread}), agents' CPU {statistics.median(cpu):.1f} s")


if __name__ == "__main__":
    main()
