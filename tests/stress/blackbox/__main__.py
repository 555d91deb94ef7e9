"""Run one seed of the black-box test: `python -m tests.stress.blackbox --seed 7 --rounds 12`. Needs root."""

import argparse
import os
import sys

from tests.stress.blackbox import training
from tests.stress.blackbox.scenario import SHORT_PLAN, random_plan, run

parser = argparse.ArgumentParser(prog="python -m tests.stress.blackbox", description=__doc__)
parser.add_argument("--seed", type=int, default=1)
parser.add_argument("--rounds", type=int, help="the number of random rounds; default: the fixed plan that CI runs")
parser.add_argument("--mistakes", type=int, help="instead, the number of random mistakes in each of four runs")
options = parser.parse_args()
if os.geteuid() != 0:
    parser.error("network namespaces and tmpfs mounts need root")
if options.mistakes:
    outcome = training.run(training.random_plan(options.seed, options.mistakes))
else:
    outcome = run(options.seed, SHORT_PLAN if options.rounds is None else random_plan(options.seed, options.rounds))
print(outcome)
sys.exit(1 if outcome.violations else 0)
