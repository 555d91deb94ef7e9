"""How much slower a command that prints much is under `spore run`.

    python -m tests.benchmarks.bench_output [--megabytes 100] [--rounds 5] [file] [pipe] [terminal]

A Python program prints lines of 100 bytes, and measures its own time. The rounds alternate between the program alone
and under `spore run`, with two agents running in both cases. `cat` reads the pipe and the terminal.

The speed of a shared machine varies by more than the difference. The second figure is therefore the time that the
program spent writing or waiting: its elapsed time minus its CPU time in user mode.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, ROOT, SPORE

PRINT = """
import os, sys, time
began, user = time.monotonic(), os.times().user
for step in range(int(sys.argv[1])):
    print(f"step {step:9d} loss {1 / (step + 1):.8f} ".ljust(99, "."))
sys.stdout.flush()
seconds = time.monotonic() - began
open(sys.argv[2], "w").write(f"{seconds} {seconds - (os.times().user - user)}")
"""
DESTINATIONS = ("file", "pipe", "terminal")


@contextmanager
def destination(kind: str, folder: Path) -> Iterator[int]:
    if kind == "file":
        with tempfile.TemporaryFile(dir=folder) as file:
            yield file.fileno()
        return
    source, sink = os.pipe() if kind == "pipe" else os.openpty()
    with subprocess.Popen(["cat"], stdin=source, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
        os.close(source)
        try:
            yield sink
        finally:
            os.close(sink)


def seconds_of(prefix: list[str], kind: str, folder: Path, megabytes: float) -> list[float]:
    program = [sys.executable, "-I", "-c", PRINT, str(int(megabytes * 10_000)), str(folder / "seconds")]
    with destination(kind, folder) as fd:
        subprocess.run([*prefix, *program], stdout=fd, stderr=fd, cwd=ROOT, check=True)
    return [float(word) for word in (folder / "seconds").read_text().split()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", default=DESTINATIONS)
    parser.add_argument("--megabytes", type=float, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with running(KEEPERS) as fleet, tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        places = ["--dir", str(folder / "outputs"), "--data-dir", str(fleet.nodes["keeper-1"].folder)]
        spore_run = [*SPORE, "run", "--name", "bench", "--again", *places, "--"]
        for kind in options.kinds:
            alone, wrapped = [], []
            for _ in range(options.rounds):
                alone.append(seconds_of([], kind, folder, options.megabytes))
                wrapped.append(seconds_of(spore_run, kind, folder, options.megabytes))
            _report(kind, alone, wrapped)


def _report(kind: str, alone: list[list[float]], wrapped: list[list[float]]) -> None:
    elapsed_alone = statistics.median(each[0] for each in alone)
    for at, figure in enumerate(("elapsed", "writing or waiting")):
        before = [each[at] for each in alone]
        after = [each[at] for each in wrapped]
        change = (statistics.median(after) - statistics.median(before)) / elapsed_alone
        print(f"{kind:9}{figure:19} alone {_spread(before)}  spore run {_spread(after)}  {change:+.1%}", flush=True)


def _spread(seconds: list[float]) -> str:
    return f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


if __name__ == "__main__":
    main()
