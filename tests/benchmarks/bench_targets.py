"""Prints the performance targets and their measured values as one table. The rate-limited rows need root.

    python -m tests.benchmarks.bench_targets [--rounds 5] [ROW ...]

Each row comes from another benchmark module and alternates with the tool that it is compared to. Figures are medians.
"""

import argparse
import os
import sys
from contextlib import redirect_stdout

from tests.benchmarks import bench_agents, bench_million, bench_speculative, bench_swarm, bench_weights

ROWS = {
    "closed": bench_speculative.safe_after_close,
    "weights": bench_weights.changed_weights,
    "join": bench_million.joining,
    "eight": bench_swarm.one_to_eight,
    "trickle": bench_agents.four_a_second,
    "latency": bench_agents.one_mebibyte,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"of {', '.join(ROWS)}; all by default")
    parser.add_argument("--rounds", type=int, default=5)
    asked = parser.parse_args()
    if unknown := [name for name in asked.rows if name not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; there are {', '.join(ROWS)}")
    print("| row | what | wanted | measured |\n|---|---|---|---|", flush=True)
    for name in asked.rows or ROWS:
        os.sync()  # keeps the previous row's dirty pages out of this measurement
        with redirect_stdout(sys.stderr):  # individual rounds are printed to stderr
            lines = ROWS[name](asked.rounds)
        for cells in lines:
            print("|", " | ".join((f"`{name}`", *cells)), "|", flush=True)


if __name__ == "__main__":
    main()
