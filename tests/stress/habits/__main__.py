"""Run writing habits on real agents, as root: `python -m tests.stress.habits 7 20-29`."""

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.stress.comparison.__main__ import seed_range
from tests.stress.habits.plans import DISKS, disks_of
from tests.stress.habits.scenario import run
from tests.support.clusters import forkserver, released


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.stress.habits", description=__doc__)
    parser.add_argument("seeds", nargs="+", type=seed_range, help="a seed, or a range such as 0-39")
    parser.add_argument("--disks", nargs="+", choices=DISKS, default=DISKS, help="only the seeds with these disks")
    parser.add_argument("--released", action="store_true", help="the agents run the last release")
    options = parser.parse_args()
    LocalFleet.popen = forkserver.popen
    folder = Path(tempfile.mkdtemp(prefix="spore-habits-"))
    code = released.unpacked(folder / "released") if options.released else None
    has_failed = False
    for disks in options.disks:
        if seeds := [seed for chosen in options.seeds for seed in chosen if disks_of(seed) == disks]:
            faults = run(folder, seeds, code)
            print(*faults, f"{disks} disks: {len(faults)} faults in {len(seeds)} seeds", sep="\n", flush=True)
            has_failed |= bool(faults)
    if has_failed:
        print(f"The agents' logs are in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
