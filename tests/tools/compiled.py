"""The protocol and the simulator as C extensions: the same code and the same traces at nearly twice the speed.

    python tests/tools/compiled.py          makes build/compiled/ (four minutes) and prints from where to run

For runs of hours: `make nightly` begins with it. Agents win nothing by it: their time goes into rows, files and
sockets. The compiler is mypyc, which comes with mypy; it needs a C compiler and Python's headers. Without them the code
runs as it is, and a sentence says so.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COMPILED = ROOT / "build" / "compiled"
PACKAGES = ("protocol", "simulations", "storage", "node", "tests")  # the first two are compiled
OUTPUT = COMPILED / "compiler.txt"


def compile_here() -> None:
    """Compile in the current directory; in a process of its own, for setuptools ends it when something fails."""
    from mypyc.build import mypycify
    from setuptools import setup

    modules = sorted(str(path) for package in PACKAGES[:2] for path in Path(package).rglob("*.py"))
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
    """What five seeds leave as traces, with the code in this folder."""
    line = "from simulations import run; print(*(run('swarm', seed=seed).trace_hash for seed in range(1, 6)))"
    return subprocess.run([sys.executable, "-c", line], cwd=folder, capture_output=True, text=True, check=False).stdout


def build() -> Path:
    """The directory to run from: the compiled copy, or the code as it is."""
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
        print(f"not compiled: mypyc failed, see {OUTPUT}; the code runs as it is", file=sys.stderr)
        return ROOT
    if traces(COMPILED) != traces(ROOT):  # once it was `is` between tuples, which mypyc does not keep as objects
        print("not used: the compiled code leaves other traces than the code as it is, which runs", file=sys.stderr)
        return ROOT
    return COMPILED


if __name__ == "__main__":
    print(build())
