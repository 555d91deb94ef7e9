"""Compiles the protocol and the simulator with mypyc, which nearly doubles their speed without changing traces.

    python tests/tools/compiled.py          builds build/compiled/ (four minutes) and prints the directory to run from

`make nightly` uses this. Agents would not benefit, because their time goes into SQLite, files and sockets. Without a C
compiler and Python's headers, it prints a warning and the uncompiled code runs.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COMPILED = ROOT / "build" / "compiled"
PACKAGES = ("protocol", "simulations", "storage", "node", "tests")  # the first two are compiled
INTERPRETED = {"protocol/errors.py"}  # mypyc cannot compile a subclass of `str`
OUTPUT = COMPILED / "compiler.txt"


def compile_here() -> None:
    """Compile the current directory. Run this in a subprocess, because setuptools exits on failure."""
    from mypyc.build import mypycify
    from setuptools import setup

    modules = sorted({str(path) for package in PACKAGES[:2] for path in Path(package).rglob("*.py")} - INTERPRETED)
    extensions = mypycify(
        ["--explicit-package-bases", "--ignore-missing-imports", *modules],
        opt_level="1",  # level 2 took eight minutes for the protocol alone
        debug_level="0",
        multi_file=True,
    )
    setup(
        name="compiled",
        packages=[],
        ext_modules=extensions,
        script_args=["build_ext", "--inplace", f"-j{os.cpu_count() or 1}"],
    )


def traces(folder: Path) -> str:
    """Return the trace hashes of a few seeds of the main scenarios, run with the code in `folder`."""
    scenarios = ("swarm", "safety", "streams", "shards", "runs")
    cases = [(scenario, seed) for scenario in scenarios for seed in range(1, 6)]
    cases.append(("shards", 844))  # its hosts save into one directory, which few seeds do
    line = f"from simulations import run; print(*(run(scenario, seed=seed).trace_hash for scenario, seed in {cases}))"
    return subprocess.run([sys.executable, "-c", line], cwd=folder, capture_output=True, text=True, check=False).stdout


def build() -> Path:
    """Return the directory to run from: the compiled copy, or the checkout if compiling fails."""
    if not shutil.which("gcc") or not Path(sysconfig.get_path("include"), "Python.h").exists():
        print("not compiled: install gcc and python3-dev to run at nearly twice the speed", file=sys.stderr)
        return ROOT
    shutil.rmtree(COMPILED, ignore_errors=True)
    for package in PACKAGES:
        shutil.copytree(ROOT / package, COMPILED / package, ignore=shutil.ignore_patterns("__pycache__"))
    with OUTPUT.open("w") as output:
        done = subprocess.run(
            [sys.executable, "-c", "from tests.tools.compiled import compile_here; compile_here()"],
            cwd=COMPILED,
            stdout=output,
            stderr=subprocess.STDOUT,
            check=False,
        )
    if done.returncode:
        print(f"not compiled: mypyc failed, see {OUTPUT}; using the uncompiled code", file=sys.stderr)
        return ROOT
    if traces(COMPILED) != traces(ROOT):  # mypyc unboxes tuples, for example, which changes the result of `is`
        print("the compiled code produces different traces; using the uncompiled code", file=sys.stderr)
        return ROOT
    return COMPILED


if __name__ == "__main__":
    print(build())
