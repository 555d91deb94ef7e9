"""Apply each mutant to a copy of the code and check that a test or the simulator catches it.

    python tests/mutants/run.py [--workers N] [--random COUNT] [WORDS…] [--of MODULE…]

WORDS select the mutants whose heading, name and command together contain all of them. MODULE is a file in this
directory, without its suffix.

A command runs only the tiers up to `system`, and must also pass on the unmodified code. Exits with 1 if a mutant
survives. The simulator must report a violation in two seeds, because a single one may be chance.
"""

import argparse
import importlib
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
sys.path.insert(0, str(Path(__file__).resolve().parent))

from mutant import Mutant

from tests.support.lengths import sampled

ROOT = Path(__file__).resolve().parents[2]
COPIED = (
    "protocol",
    "storage",
    "node",
    "simulations",
    "client",
    "deploy",
    "tests",
    "spore_command.py",
    "pyproject.toml",
    "distributed_hosts.yaml",
)
SECONDS_MAX = 600  # a mutant that hangs counts as caught; CPU time for the simulator, which never waits
WORKERS = min(4, os.cpu_count() or 1)
SEEDS_MAX = 60  # per scenario: a mutant that one seed in eight catches is then missed once in 300 runs
FAILING_SEEDS_MIN = 2
# Exit codes that say nothing about a mutant. SIGKILL comes from a user, or from a machine without memory.
INTERRUPTED = (-signal.SIGHUP, -signal.SIGINT, -signal.SIGKILL, -signal.SIGTERM)
SEEDS = f"""
import signal, sys, protocol, simulations
signal.signal(signal.SIGPROF, lambda *_: sys.exit("timed out after {SECONDS_MAX} s of CPU time"))
signal.setitimer(signal.ITIMER_PROF, {SECONDS_MAX}, 1)
assert protocol.__file__.startswith(sys.argv[2]), f"imported the original instead of the copy: {{protocol.__file__}}"
noticed = []
for seed in range(1, {SEEDS_MAX} + 1):
    report = simulations.run(sys.argv[1], seed=seed)
    noticed += [seed] if report.violations else []
    if len(noticed) == int(sys.argv[3]):
        sys.exit(f"seeds {{noticed}}: {{report.violations[0]}}")
"""


def all_mutants(module: str = "*") -> list[Mutant]:
    found: list[Mutant] = []
    for path in sorted(Path(__file__).parent.glob(f"{module}.py")):
        if path.name == "run.py":
            continue
        for name, value in vars(importlib.import_module(path.stem)).items():
            if name.endswith("_MUTANTS"):
                found.extend(value)
    return found


def copy_tree(to: Path) -> None:
    to.mkdir()
    (to / ".git").symlink_to(ROOT / ".git")  # mixed-version scenarios load the released core from git
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, to / name)  # the bytecode stays valid because mtimes are preserved
        elif source.exists():
            shutil.copy2(source, to / name)


def commands(line: str, tree: Path, noticed: int) -> list[list[str]]:
    """Return the processes to run for a mutant's command: pytest, the simulator, or both in that order."""
    tests, _, seeds = line.partition("seeds ")
    found = []
    if tests.strip():
        plain = ["-q", "-p", "no:cacheprovider", "-p", "no:benchmark", "--up-to=system"]
        found.append([sys.executable, "-m", "pytest", *plain, *shlex.split(tests)])
    if seeds:
        found.append([sys.executable, "-c", SEEDS, seeds, str(tree), str(noticed)])
    return found


def caught_by(line: str, tree: Path, noticed: int = FAILING_SEEDS_MIN) -> str:
    """Run the command and return a one-line summary of the first failure, or "" if everything passed."""
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": "1"}
    for command in commands(line, tree, noticed):
        timeout = None if SEEDS in command else SECONDS_MAX
        try:
            done = subprocess.run(
                command, cwd=tree, env=environment, capture_output=True, text=True, timeout=timeout, check=False
            )
        except subprocess.TimeoutExpired:
            return f"timed out after {SECONDS_MAX} s"
        if done.returncode in INTERRUPTED or "! KeyboardInterrupt" in done.stdout:
            raise SystemExit(f"interrupted: {line}")
        if done.returncode:
            return summary(done.stdout, done.stderr)
    return ""


def summary(output: str, errors: str) -> str:
    lines = [line for line in (output + "\n" + errors).splitlines() if line.strip()]
    failed = [line for line in lines if re.match(r"FAILED |ERROR ", line)]
    return (failed or lines or ["failed without output"])[0 if failed else -1][:110]


def apply_and_run(mutant: Mutant, folder: Path) -> str:
    """Apply the mutant to a copy of the tree and return the failure that it causes, or "" if it survives."""
    tree = folder / "tree"
    copy_tree(tree)
    target = tree / mutant.file
    text = target.read_text()
    count = text.count(mutant.old)
    if count != 1:
        raise SystemExit(f"{mutant.file} contains the text of {mutant.name!r} {count} times: update the mutant")
    mutated = text.replace(mutant.old, mutant.new)
    compile(mutated, mutant.file, "exec")
    target.write_text(mutated)
    return caught_by(mutant.command, tree)


def run_baseline(line: str) -> str:
    with tempfile.TemporaryDirectory(prefix="baseline-") as folder:
        tree = Path(folder).resolve() / "tree"
        copy_tree(tree)
        return caught_by(line, tree, noticed=1)


def check_command(command: str, mutants: list[Mutant]) -> int:
    """Run `command` on the unmodified code, then on each mutant. Returns how many of them were not caught."""
    if failure := run_baseline(command):
        print(f"FAILED on the unmodified code: {command}\n{'':17}{failure}", flush=True)
        return len(mutants)
    survivors = 0
    for mutant in mutants:
        started = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="mutant-") as folder:
            failure = apply_and_run(mutant, Path(folder).resolve())
        if failure:
            verdict = f"caught in {time.monotonic() - started:3.0f} s"
        else:
            survivors += 1
            verdict = "SURVIVED"
        print(f"{verdict:17}{mutant.heading:22} {mutant.name}\n{'':17}{failure}", flush=True)
    return survivors


def is_selected(mutant: Mutant, words: list[str]) -> bool:
    description = f"{mutant.heading} {mutant.name} {mutant.command}".lower()
    return all(word.lower() in description for word in words)


def main(words: list[str], modules: list[str], workers: int, count: int | None) -> int:
    chosen = [mutant for module in modules for mutant in all_mutants(module) if is_selected(mutant, words)]
    chosen = sampled(chosen) if count is None else random.sample(chosen, min(count, len(chosen)))
    pending: dict[str, list[Mutant]] = {}  # by command
    for mutant in chosen:
        pending.setdefault(mutant.command, []).append(mutant)
    pool = ThreadPoolExecutor(workers)
    try:
        checks = [pool.submit(check_command, command, mutants) for command, mutants in pending.items()]
        survivors = sum(check.result() for check in as_completed(checks))
    finally:
        pool.shutdown(cancel_futures=True)
    print(f"{len(chosen) - survivors} of {len(chosen)} mutants caught")
    return 1 if survivors or not chosen else 0


if __name__ == "__main__":
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("words", nargs="*")
    options.add_argument("--of", nargs="*", choices=sorted(path.stem for path in Path(__file__).parent.glob("*.py")))
    options.add_argument("--workers", type=int, default=WORKERS)
    options.add_argument("--random", type=int, metavar="COUNT", help="draw this many of the selected mutants")
    arguments = options.parse_args()
    sys.exit(main(arguments.words, arguments.of or ["*"], arguments.workers, arguments.random))
