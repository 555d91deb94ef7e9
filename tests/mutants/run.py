"""Break the code on purpose, one line at a time: every breakage must be caught by the simulator or a test.

    python tests/mutants/run.py [--workers N] [WORDS…]

With words, only the breakages whose heading, name and command together hold all of them.

Works on copies in a temporary folder. First every command must pass on the unbroken code, else it proves nothing.
Exit 1 when a breakage survives. One that the simulator is to catch must break a rule in two seeds: one may be luck.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
from agreement import AGREEMENT_MUTANTS
from asked import ASKED_MUTANTS
from breakages import Mutant
from corrupting import CORRUPTING_MUTANTS
from datapath import DATAPATH_MUTANTS
from differences import DIFFERENCE_MUTANTS
from edge import EDGE_MUTANTS
from filling import FILLING_MUTANTS
from gossip import GOSSIP_MUTANTS
from guesses import GUESS_MUTANTS
from losing import LOSING_MUTANTS
from mirroring import MIRROR_MUTANTS
from rollout import ROLLOUT_MUTANTS
from safety import SAFETY_MUTANTS
from shortcuts import SHORTCUT_MUTANTS
from spot import SPOT_MUTANTS
from swarms import SWARM_MUTANTS
from transports import TRANSPORT_MUTANTS

ALL = (
    *LOSING_MUTANTS,
    *CORRUPTING_MUTANTS,
    *FILLING_MUTANTS,
    *GOSSIP_MUTANTS,
    *ASKED_MUTANTS,
    *AGREEMENT_MUTANTS,
    *ROLLOUT_MUTANTS,
    *SPOT_MUTANTS,
    *SWARM_MUTANTS,
    *GUESS_MUTANTS,
    *DATAPATH_MUTANTS,
    *DIFFERENCE_MUTANTS,
    *SHORTCUT_MUTANTS,
    *EDGE_MUTANTS,
    *MIRROR_MUTANTS,
    *TRANSPORT_MUTANTS,
    *SAFETY_MUTANTS,
)
ROOT = Path(__file__).resolve().parents[2]
COPIED = ("protocol", "storage", "node", "simulations", "client", "tests", "pyproject.toml", "distributed_hosts.yaml")
SECONDS_MAX = 600  # a breakage that hangs is caught, too
WORKERS = min(4, os.cpu_count() or 1)
SEEDS_MAX = 60  # of a scenario: what one seed in eight notices is then missed once in 300 times
NOTICED = 2
SEEDS = f"""
import sys, protocol, simulations
assert protocol.__file__.startswith(sys.argv[2]), f"the copy is not what runs: {{protocol.__file__}}"
noticed = []
for seed in range(1, {SEEDS_MAX} + 1):
    report = simulations.run(sys.argv[1], seed=seed)
    noticed += [seed] if report.violations else []
    if len(noticed) == int(sys.argv[3]):
        sys.exit(f"seeds {{noticed}}: {{report.violations[0]}}")
"""


def copy_tree(to: Path) -> None:
    to.mkdir()
    (to / ".git").symlink_to(ROOT / ".git")  # half-upgraded fleets read the released core from the history
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, to / name)  # with its bytecode, which stays valid because the times are kept
        elif source.exists():
            shutil.copy2(source, to / name)


def commands(line: str, tree: Path, noticed: int) -> list[list[str]]:
    """The processes of a command line: pytest, the simulator, or one after the other."""
    tests, _, seeds = line.partition("seeds ")
    found = []
    if tests.strip():
        plain = ["-q", "-p", "no:cacheprovider", "-p", "no:benchmark"]
        found.append([sys.executable, "-m", "pytest", *plain, *shlex.split(tests)])
    if seeds:
        found.append([sys.executable, "-c", SEEDS, seeds, str(tree), str(noticed)])
    return found


def caught_by(line: str, tree: Path, noticed: int = NOTICED) -> str:
    """What noticed: the last line of the first process that failed; "" when all passed."""
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": "1"}
    for command in commands(line, tree, noticed):
        try:
            done = subprocess.run(
                command, cwd=tree, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX, check=False
            )
        except subprocess.TimeoutExpired:
            return f"it did not end within {SECONDS_MAX} s"
        if done.returncode:
            return summary(done.stdout, done.stderr)
    return ""


def summary(output: str, errors: str) -> str:
    lines = [line for line in (output + "\n" + errors).splitlines() if line.strip()]
    failed = [line for line in lines if re.match(r"FAILED |ERROR ", line)]
    return (failed or lines or ["it failed without a word"])[0 if failed else -1][:110]


def broken(mutant: Mutant, folder: Path) -> str:
    """Apply one breakage to a copy and see what notices."""
    tree = folder / "tree"
    copy_tree(tree)
    target = tree / mutant.file
    text = target.read_text()
    count = text.count(mutant.old)
    if count != 1:
        raise SystemExit(f"{mutant.file} holds the text of {mutant.name!r} {count} times: bring it up to date")
    mutated = text.replace(mutant.old, mutant.new)
    compile(mutated, mutant.file, "exec")
    target.write_text(mutated)
    return caught_by(mutant.command, tree)


def in_a_folder(mutant: Mutant) -> tuple[Mutant, str, float]:
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="mutant-") as folder:
        caught = broken(mutant, Path(folder).resolve())
    return mutant, caught, time.monotonic() - started


def unbroken(line: str) -> str:
    with tempfile.TemporaryDirectory(prefix="unbroken-") as folder:
        tree = Path(folder).resolve() / "tree"
        copy_tree(tree)
        return caught_by(line, tree, noticed=1)


def main(words: list[str], workers: int) -> int:
    chosen = [b for b in ALL if all(word.lower() in f"{b.heading} {b.name} {b.command}".lower() for word in words)]
    lines = list(dict.fromkeys(mutant.command for mutant in chosen))
    with ThreadPoolExecutor(workers) as pool:
        failing = {
            line: complaint for line, complaint in zip(lines, pool.map(unbroken, lines), strict=True) if complaint
        }
        for line, complaint in failing.items():
            print(f"proves nothing: the unbroken code fails `{line}`: {complaint}", flush=True)
        chosen = [mutant for mutant in chosen if mutant.command not in failing]
        survivors = 0
        for mutant, caught, seconds in pool.map(in_a_folder, chosen):
            survivors += not caught
            verdict = f"caught in {seconds:3.0f} s" if caught else "SURVIVED      "
            print(f"{verdict}  {mutant.heading:22} {mutant.name}\n{'':17}{caught}", flush=True)
    print(f"{len(chosen) - survivors} of {len(chosen)} breakages caught")
    return 1 if survivors or failing or not chosen else 0


if __name__ == "__main__":
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("words", nargs="*")
    options.add_argument("--workers", type=int, default=WORKERS)
    asked = options.parse_args()
    sys.exit(main(asked.words, asked.workers))
