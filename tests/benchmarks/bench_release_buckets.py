"""Compares this work tree with the last release: `spore transfer` against a local S3 server, and the start of an agent.

    python -m tests.benchmarks.bench_release_buckets

The runs alternate, and each is timed from the start of the process. Prints the median ratio of the times; below 1, the
work tree is faster. The server is one that tests/setup/stores.sh installs.
"""

import argparse
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from node.cli.demo import local_fleet
from node.cli.demo.local_fleet import LocalFleet
from tests.benchmarks.bench_buckets import MIB, create_files
from tests.support.clusters.released import PACKAGES, unpacked
from tests.support.paths import ROOT
from tests.support.servers.buckets import Store
from tests.support.servers.s3_servers import SERVERS, real_store

Trial = Callable[[Path], dict[str, float]]  # takes the directory with the code, and returns seconds by step


def compare(trial: Trial, old: Path, rounds: int) -> None:
    pairs = []
    for number in range(rounds):
        times = {code: trial(code) for code in ((old, ROOT) if number % 2 else (ROOT, old))}
        pairs.append((times[ROOT], times[old]))
    for step in pairs[0][0]:
        now, then = (statistics.median(pair[side][step] for pair in pairs) for side in (0, 1))
        ratios = sorted(ours[step] / theirs[step] for ours, theirs in pairs)
        spread = f"{statistics.median(ratios):.2f} x ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"{step:24}{now:6.2f} s against {then:6.2f} s: {spread}", flush=True)


def transfers(store: Store, source: Path) -> Trial:
    env = {**os.environ, **store.env, "AWS_ENDPOINT_URL_S3": f"http://127.0.0.1:{store.port}"}

    def trial(code: Path) -> dict[str, float]:
        url, copy, seconds = store.new_bucket(), source.with_name("copy"), {}
        for step, places in (("upload", (source, url)), ("repeat", (source, url)), ("download", (url, copy))):
            command = [sys.executable, "-m", "node.cli", "transfer", *places, "--json", "--dir", "/nonexistent"]
            began = time.monotonic()
            subprocess.run(command, cwd=code, env=env, check=True, stdout=subprocess.DEVNULL)
            seconds[f"{source.name}, {step}"] = time.monotonic() - began
        assert sorted(os.listdir(copy)) == sorted(os.listdir(source))
        shutil.rmtree(copy)
        return seconds

    return trial


def agent_start(code: Path) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder, LocalFleet(Path(folder, "fleet"), {"a": {}}) as fleet:
        fleet.nodes["a"].prefix = ("env", "-C", str(code))
        began = time.monotonic()
        fleet.start("a")
        return {"agent start": time.monotonic() - began}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mib", type=int, default=256, help="the size of the large file")
    parser.add_argument("--files", type=int, default=1000, help="the number of files of 10 KiB")
    parser.add_argument("--server", choices=SERVERS, default="garage")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that agents and files are removed
    local_fleet.POLL_SECONDS = 0.01  # the resolution of an agent's start time
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory(prefix="spore-buckets-") as folder:
        base = Path(folder)
        unpacked(base / "old")
        for code in (base / "old", ROOT):
            subprocess.run([sys.executable, "-m", "compileall", "-q", *PACKAGES], cwd=code, check=True)
        compare(agent_start, base / "old", 2 * arguments.rounds)
        with real_store(arguments.server, base / "store") as (store, _):
            for name, count, size in (("large", 1, arguments.mib * MIB), ("small", arguments.files, 10 << 10)):
                compare(transfers(store, create_files(base / name, count, size)), base / "old", arguments.rounds)


if __name__ == "__main__":
    main()
