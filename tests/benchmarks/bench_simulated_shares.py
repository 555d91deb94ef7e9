"""Simulates one checkpoint of 64 hosts and 1 TB, and compares its time with the bound that the uplinks set.

Every node has an uplink of 1 Gbit/s, and `--holders` nodes store the two copies. The bound is the larger of two times:
a host sending its share once, and all nodes together sending every copy. The simulator does not limit downlinks, so the
bytes that the busiest holder received are printed as a time too, at the same speed. Exits with 1 above 1.3 times the
bound, or if the oracle found a violation.
"""

import argparse
import sys
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from protocol.fleet import Bandwidth, Fleet, Host, Routing
from protocol.shares.records import Share
from protocol.streams.sharing import ShareWriter
from simulations.checks.saves import TrueSave
from simulations.workloads.jobs import hosts_of
from simulations.workloads.options import GIB, Options
from simulations.workloads.programs import run_program
from simulations.world import World, gc_disabled

NAME = "checkpoint/checkpoints/run/step-1"
UPLINK_MEGABYTES = 125
RANKS = 8  # per host
BEGIN_MS, STEP_MS = 2_000, 1_000
TIMES_MAX = 1.3


def build(hosts: int, holders: int, size: int, seed: int) -> World:
    names = [*(f"gpu-{at:03d}" for at in range(hosts)), *(f"store-{at:03d}" for at in range(holders))]
    limit = Bandwidth.megabytes(UPLINK_MEGABYTES)
    machines = {
        name: Host(name, f"10.0.{at // 250}.{at % 250 + 1}:7946", "nebius", f"zone{at % 2}", bandwidth_limit=limit)
        for at, name in enumerate(names)
    }
    options = Options(len(names), capacity_bytes=4 * size + 40 * GIB, settled=True)
    world = World(options, Fleet("simulated", Routing(), hosts=machines), seed)
    world.env.folders = True
    return world


@gc_disabled()
def measure(hosts: int, holders: int, size: int, files: int = 1, seed: int = 1) -> tuple[dict[str, float], list[str]]:
    """Return the times in virtual seconds with their ratios to the bound, and the oracle's violations."""
    world, random = build(hosts, holders, size, seed), Random(seed)
    world.start()
    world.schedule.run_until(BEGIN_MS)
    nodes = [node for _, node in sorted(world.nodes.items())]
    shares = [{random.randbytes(32): size // hosts // files for _ in range(files)} for _ in range(hosts)]
    true = TrueSave(NAME, [node.store for node in nodes[:hosts]], shares, "")
    for host in hosts_of("attempt", nodes[:hosts], RANKS):
        writer = ShareWriter(host.node.core.streams, NAME, host.job, "1")
        run_program(host.node, world.jobs.store(host.node, writer, true, Share(saved_ms=host.node.clock_ms())))
    rate, view = UPLINK_MEGABYTES * 1e6, nodes[0].core.streams
    bound = max(size / hosts, 2 * size / len(nodes)) / rate
    while not true.records and world.schedule.now_ms < BEGIN_MS + 4_000 * bound + 60_000:
        world.schedule.run_until(world.schedule.now_ms + STEP_MS)
        if not nodes[0].core.backlog.open:  # reading all records takes long
            for save in (save for save in view.saves(NAME) if save.head and view.is_durable(save.head)):
                world.jobs.rules.reported_durable(nodes[0].name, save)
    if not true.records:
        return {}, [*world.oracle.violations, f"{NAME} did not become durable"]
    stores = [node.store for node in nodes[hosts:]]
    first_ms = max(min(s.held_since[r.digest] for s in stores if r.digest in s.held_since) for r in true.records)
    seconds = {
        "first copy": (first_ms - BEGIN_MS) / 1000,
        "reported durable": (world.schedule.now_ms - BEGIN_MS) / 1000,
        "busiest downlink": max(store.used_bytes() for store in stores) / rate,
    }
    figures = {"bound": bound, **seconds, "sent / size": world.env.streams.payload_bytes / size}
    return figures | {"ratio": max(seconds.values()) / bound}, world.oracle.violations


def main(hosts: int = 64, holders: int = 0, gigabytes: int = 1_000, files: int = 1) -> int:
    figures, violations = measure(hosts, holders or 2 * hosts, gigabytes * 10**9, files)
    measured = ", ".join(f"{what} {figure:.2f}" for what, figure in figures.items())
    print(f"{hosts} hosts, {gigabytes} GB: {measured}", *violations, sep="\n", flush=True)
    return int(bool(violations) or figures["ratio"] > TIMES_MAX)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, default=64)
    parser.add_argument("--holders", type=int, default=0, help="default: two for each host")
    parser.add_argument("--gigabytes", type=int, default=1_000)
    parser.add_argument("--files", type=int, default=1, help="per host; the CPU time grows in proportion")
    sys.exit(main(**vars(parser.parse_args())))
