"""Compares a watched directory with rsync over SSH to two nodes, in alternating rounds. `make bench-watch` runs it.

The clock starts when the files appear or when the first one is changed, and stops when two other nodes have them on
disk. Every round has new files and a new cluster. The rows are:

    new        the files are moved into a watched directory, and `spore watch --wait` returns
    changed    20 files are rewritten, and the agent by itself reports a durable snapshot that has them
    waited     20 files are rewritten, and `spore watch --wait` returns: a new process and a full scan more
    restore    `spore restore` on a node without copies, beside rsync from one node and a sync

`--files 200000 --rounds 1` shows how time and the agent's peak memory grow.
"""

import argparse
import os
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.benchmarks import peers
from tests.support.clusters.agents import process_id

HOSTS = {name: {"provider": name} for name in "abc"} | {"d": {"excluded": True}}
ROUTING = {"max_disk_usage_percent": 99, "min_free_disk_percent": 1, "bandwidth_limit": "none"}
FILE_BYTES, PER_FOLDER, CHANGED = 10 << 10, 500, 20
POLL_SECONDS = 0.01


def path_of(top: Path, number: int) -> Path:
    return top / f"{number // PER_FOLDER:03}" / f"{number}.npz"


def create(top: Path, files: int) -> None:
    for number in range(files):
        if not number % PER_FOLDER:
            path_of(top, number).parent.mkdir(parents=True)
        path_of(top, number).write_bytes(os.urandom(FILE_BYTES))


def change(top: Path, files: int, size: int) -> None:
    for number in range(0, files, files // CHANGED)[:CHANGED]:
        path_of(top, number).write_bytes(os.urandom(size))


def rsync(ssh: str, base: Path, *pairs: tuple[str, str]) -> None:
    jobs = [subprocess.Popen(["rsync", "-a", "-e", ssh, source, target]) for source, target in pairs]
    if any([job.wait() for job in jobs]):  # noqa: C419 - every job is waited for
        raise SystemExit("rsync failed")
    peers.synced(base)


def timed(*steps: Callable[[], object]) -> float:
    os.sync()
    time.sleep(1)
    began = time.perf_counter()
    for step in steps:
        step()
    return time.perf_counter() - began


def peak_mib(fleet: LocalFleet, node: str) -> float:
    status = Path(f"/proc/{process_id(fleet, node)}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def one_round(base: Path, files: int) -> tuple[dict[str, tuple[float, float]], float]:
    """Return the seconds of rsync and of spore for each row, and the watching agent's peak memory."""
    source, watched, rows = base / "set", base / "watched", {}
    watched.mkdir()
    create(source, files)
    with peers.sshd(base / "sshd") as daemon, LocalFleet(base / "fleet", HOSTS, ROUTING, {}, {}) as fleet:
        fleet.start()
        fleet.until(fleet.meshed, "the agents are connected")
        ssh = peers.ssh_command(daemon)

        def to_two(top: Path) -> None:
            rsync(ssh, base, *((f"{top}/", f"127.0.0.1:{base}/rsync-{name}/") for name in "bc"))

        def spore(node: str, *arguments: str) -> None:
            peers.run_checked(fleet.command(node, *arguments))

        def wait() -> None:
            spore("a", "watch", str(watched), "--wait")

        def until_durable(size: int) -> None:
            while (row := fleet.ask("a", "watches")[0])["bytes"] != size or not row["durable"]:
                time.sleep(POLL_SECONDS)

        wait()
        rows["new"] = timed(lambda: to_two(source)), timed(lambda: source.rename(watched / "set"), wait)
        peers.run_checked(["cp", "-a", str(watched / "set"), str(source)])
        to_two(source)
        for name, size in (("changed", FILE_BYTES + 1), ("waited", FILE_BYTES + 2)):
            total = files * FILE_BYTES + CHANGED * (size - FILE_BYTES)
            theirs = timed(lambda size=size: change(source, files, size), lambda: to_two(source))
            finish = wait if name == "waited" else lambda total=total: until_durable(total)
            rows[name] = theirs, timed(lambda size=size: change(watched / "set", files, size), finish)
        theirs = timed(lambda: rsync(ssh, base, (f"127.0.0.1:{source}/", f"{base}/rsync-d/")))
        rows["restore"] = theirs, timed(lambda: spore("d", "restore", "watched", str(base / "back")))
        peers.run_checked(["diff", "-rq", str(watched), str(base / "back")])
        return rows, peak_mib(fleet, "a")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--files", type=int, default=20_000)
    options = parser.parse_args()
    pairs, peaks = defaultdict(list), []
    with tempfile.TemporaryDirectory(prefix="spore-bench-") as top:  # deleted last: deletions slow down creations
        for _ in range(options.rounds):
            rows, peak = one_round(Path(tempfile.mkdtemp(dir=top)), options.files)
            peaks.append(peak)
            for name, pair in rows.items():
                pairs[name].append(pair)
    for name, each in pairs.items():
        theirs, ours = (statistics.median(column) for column in zip(*each, strict=True))
        ratio = statistics.median(b / a for a, b in each)
        print(f"{name:8} spore {ours:6.2f} s, rsync {theirs:6.2f} s, ratio {ratio:.2f} (n={len(each)})")
    print(f"{options.files:,} files; the watching agent's peak memory was {max(peaks):.0f} MiB")


if __name__ == "__main__":
    main()
