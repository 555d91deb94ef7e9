"""Deterministic simulation: the real core in virtual time, with failing disks and networks.

A run is a function of (scenario, nodes, seed). It draws its options from the seed, runs a workload while it injects
faults, heals all faults, waits for convergence, and checks the result with an oracle. `Report.reproduce` is the command
that repeats the run exactly, on any machine.

From the lowest layer up:

- `engine`: virtual time, disks and the network.
- `checks`: the oracle, which tracks what was promised and what is on the disks.
- `fakes`: the simulated node, which executes the core's effects.
- `inspection`, `workloads`: checks of the nodes' state, and users and faults.
- `world` assembles and executes a run, `reporting` summarizes it, and `scenarios` is the entry point.
- `remedies` and `shrink` repeat a run with other settings or a smaller case.
"""

from simulations.reporting.report import Report
from simulations.scenarios import SCENARIOS, Case, run, run_case, run_sampled
from simulations.workloads.script import Request

__all__ = ["SCENARIOS", "Case", "Report", "Request", "run", "run_case", "run_sampled"]
