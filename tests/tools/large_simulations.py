"""Simulates clusters of 1,000 and 10,000 nodes, or measures the simulated figures. `make nightly` runs both.

    python tests/tools/large_simulations.py large|figures

Exits with 1 if there was a violation.
"""

import argparse
import resource
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from simulations import Case, run_case
from simulations.world import gc_disabled
from tests.benchmarks import bench_agreement, bench_simulated_fleet, bench_simulated_shares, bench_swim
from tests.support.lengths import scaled

GIB = 1 << 30


def run_a_thousand() -> int:
    """Run a full simulation of 1,000 nodes and return the number of violations."""
    begun = time.process_time()
    report = run_case(Case("convergence", seed=1, nodes=scaled(1_000, least=10)))
    took = time.process_time() - begun
    print(
        f"convergence of {report.nodes:,} nodes: {took:.0f} s, {report.steps / took:.0f} events/s, "
        f"{report.hops} hops at most, full after {report.seconds_to_full:.1f} s, {len(report.violations)} violations",
        flush=True,
    )
    return len(report.violations)


def run_ten_thousand() -> None:
    """Simulate only the membership protocol with 10,000 nodes."""
    begun = time.process_time()
    nodes = scaled(10_000, least=100)
    with gc_disabled():
        bench_swim.settled(nodes)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / GIB
    print(f"{nodes:,} nodes: {time.process_time() - begun:.0f} s, {peak:.1f} GiB at most", flush=True)


FIGURES = (  # the longest first
    partial(bench_simulated_fleet.main, *bench_simulated_fleet.LARGE),
    bench_simulated_shares.main,
    *(partial(bench_agreement.parted, *case) for case in reversed(bench_agreement.PARTITIONS)),
    *(partial(bench_agreement.main, (name,), large=True) for name in bench_agreement.FIGURES if name != "partition"),
    bench_swim.main,
)
LONG: dict[str, tuple[Callable[[], int | None], ...]] = {
    "figures": FIGURES[-scaled(len(FIGURES)) :],
    "large": (run_ten_thousand, run_a_thousand),
}


def main() -> int:
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("part", choices=LONG)
    with ProcessPoolExecutor(max_tasks_per_child=1) as pool:
        jobs = [pool.submit(job) for job in LONG[options.parse_args().part]]
        broken = sum(job.result() or 0 for job in jobs)
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
