"""A seed gives the same trace in every run and process, regardless of the hash seed."""

import os
import subprocess
import sys

import pytest

from simulations import run

# Fast seeds of several scenarios. Each has about a dozen fault types, except the what-if run.
SEEDS = {
    **{"swarm": (3, 8), "first-light": (6,), "crash": (4,)},
    **{"disk-full": (4,), "rolling-restart": (12,), "rehearsal": (4,)},
    "streams": (32,),
    "shards": (2,),
    "runs": (2,),
}
PROGRAM = f"""
from simulations import run
for scenario, seeds in {SEEDS}.items():
    for seed in seeds:
        print(scenario, seed, run(scenario, seed=seed).trace_hash)
"""


@pytest.mark.slow
@pytest.mark.system
def test_no_trace_depends_on_the_hash_seed() -> None:
    started = [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM], env={**os.environ, "PYTHONHASHSEED": hash_seed}, stdout=subprocess.PIPE
        )
        for hash_seed in ("0", "4242")
    ]
    said, other = (process.communicate()[0].decode().splitlines() for process in started)
    assert [process.returncode for process in started] == [0, 0]
    assert len(said) == sum(map(len, SEEDS.values()))
    assert said == other


@pytest.mark.system
def test_equal_seeds_give_equal_reports_and_others_do_not() -> None:
    assert run("crash", seed=5) == run("crash", seed=5)
    assert run("crash", seed=5).trace_hash != run("crash", seed=6).trace_hash
