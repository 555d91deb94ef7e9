"""Compare real agents with a plain directory: `python -m tests.stress.comparison 7 20-29 --jobs 5`."""

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context

from node.cli.demo.local_fleet import LocalFleet
from tests.stress.comparison.scenario import Plan, run
from tests.support.clusters import forkserver
from tests.support.orphans import die_with_the_parent


def seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise ValueError(text)
    return seeds


def main() -> int:
    usual = Plan()
    parser = argparse.ArgumentParser(prog="python -m tests.stress.comparison", description=__doc__)
    parser.add_argument("seeds", nargs="+", type=seed_range, help="a seed, or a range such as 1-30")
    parser.add_argument("--jobs", type=int, default=5, help="seeds at a time")
    parser.add_argument("--rounds", type=int, default=usual.rounds)
    parser.add_argument(
        "--timeout", type=float, default=usual.timeout_seconds, help="seconds that a difference may last"
    )
    parser.add_argument("--default-intervals", action="store_true", help="do not shorten the agents' intervals")
    parser.add_argument("--guests", action="store_true", help="the players join with `--guest --role selfplay`")
    parser.add_argument(
        "--released", nargs="+", default=[], choices=("learner", "holder"), help="these hosts run the last release"
    )
    parser.add_argument(
        "--nfs",
        default="",
        metavar="OPTIONS",
        help="put the shared root on real NFS, mounted with these, as `vers=4.2`",
    )
    options = parser.parse_args()
    released = tuple(options.released)
    plan = Plan(options.rounds, options.timeout, options.default_intervals, options.guests, released, options.nfs)
    seeds = [seed for chosen in options.seeds for seed in chosen]
    if not plan.nfs:  # the server would stay in the network of its first seed
        LocalFleet.popen = forkserver.popen
    failed = []
    with ProcessPoolExecutor(options.jobs, get_context("fork"), die_with_the_parent) as pool:
        for future in as_completed([pool.submit(run, seed, plan) for seed in seeds]):
            outcome = future.result()
            print(outcome, flush=True)
            if outcome.failure:
                failed.append(outcome.seed)
    print(f"{len(failed)} of {len(seeds)} seeds failed", *sorted(failed))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
