"""Benchmarks `spore transfer` against a local MinIO. Needs `minio`, and compares with `rclone` and `s5cmd`.

    large    upload one 2 GiB file: duration of the whole command, with each tool's defaults, in alternating runs
    small    the same for 10,000 files of 10 KiB
    nodes    upload 1 GiB as one object and as 256 files, from one node and from four, each limited to 100 Mbit/s
             in its own network namespace; then from four nodes, one of which is killed halfway. Needs root

The files and the object store are in /dev/shm, so disk speed does not matter. For the run with a kill, "resent" is the
traffic in excess of the run without one. The bound is that run's duration with its second half stretched by 4/3. Prints
every run and the medians, and asserts only that everything arrived.
"""

import argparse
import itertools
import json
import os
import resource
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from tests.support.clusters.netns import Machines
from tests.support.servers.minio import Minio, minio

MIB = 1 << 20
SPORE = [sys.executable, "-m", "node.cli", "transfer"]
NODES = ["n1", "n2", "n3", "n4"]
_numbers = itertools.count()


def create_files(folder: Path, count: int, size: int) -> Path:
    folder.mkdir()
    for number in range(count):
        with (folder / f"{number:05}.bin").open("wb") as file:
            for at in range(0, size, 64 * MIB):
                file.write(os.urandom(min(64 * MIB, size - at)))
    return folder


def commands(server: Minio, folder: Path, bucket: str) -> dict[str, list[str]]:
    remote = f":s3,provider=Minio,env_auth,endpoint='{server.url}':{bucket}/data"
    found = {
        "spore": [*SPORE, str(folder), f"s3://{bucket}/data", "--json", "--dir", "/nonexistent"],
        "rclone": ["rclone", "--config", "/dev/null", "copy", str(folder), remote],
        "s5cmd": ["s5cmd", "--endpoint-url", server.url, "--log", "error", "cp", f"{folder}/", f"s3://{bucket}/data/"],
    }
    return {tool: command for tool, command in found.items() if shutil.which(command[0])}


def compare_tools(base: Path, count: int, size: int, rounds: int) -> None:
    folder, seconds = create_files(base / "source", count, size), dict[str, list[float]]()
    for _ in range(rounds):
        for tool in commands(Minio(base), folder, ""):
            with minio(base / "store") as server:  # new for each run, because MinIO keeps cleaning up after deletes
                url = server.new_bucket("bench")
                env = {"PATH": os.environ["PATH"], "HOME": str(base), **server.env}
                own, stores, began = _children_seconds(), server.processor_seconds(), time.monotonic()
                subprocess.run(commands(server, folder, "bench")[tool], env=env, check=True, stdout=subprocess.DEVNULL)
                seconds.setdefault(tool, []).append(took := time.monotonic() - began)
                own, stores = _children_seconds() - own, server.processor_seconds() - stores
                print(f"  {tool:7}{took:6.2f} s; CPU: tool {own:5.2f} s, MinIO {stores:5.2f} s", flush=True)
                with open_bucket(read_location(url), env=env) as bucket:
                    assert [info.size for info in bucket.objects("data/")] == [size] * count
            shutil.rmtree(base / "store")
    for tool in seconds.keys() - {"spore"}:
        ratios = [ours / theirs for ours, theirs in zip(seconds["spore"], seconds[tool], strict=True)]
        print(f"{count:,} of {size:,} bytes: spore takes {statistics.median(ratios):.2f} x {tool}")
    shutil.rmtree(folder)


def _children_seconds() -> float:
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def by_nodes(base: Path, size: int, shapes: list[str]) -> None:
    machines = Machines([*NODES, "store"], "10.93")
    try:
        machines.make()
        with minio(base / "store", machines.address("store"), machines.inside("store")) as server:
            hosts = {name: {"address": f"{machines.address(name)}:7946"} for name in NODES}
            opened = {"in": {"path": str(base)}, "out": {"path": server.new_bucket("bench"), "writable": True}}
            with LocalFleet(base / "fleet", hosts, {"allowed_paths": opened}, env=server.env) as fleet:
                for name, node in fleet.nodes.items():
                    node.prefix = machines.inside(name)
                    machines.limit(name, "100mbit")
                for shape in shapes:
                    count = {"object": 1, "files": 256}[shape]
                    _one_and_four(fleet, machines, create_files(base / shape, count, size // count), size)
                    shutil.rmtree(base / shape)
    finally:
        machines.remove()


def _one_and_four(fleet: LocalFleet, machines: Machines, folder: Path, size: int) -> None:
    if stopped := [name for name, node in fleet.nodes.items() if not node.running]:
        fleet.start(*stopped)
    fleet.until(fleet.meshed, "the agents are connected", 120)
    one, _ = _timed(fleet, machines, folder, "n1")
    four, usual_bytes = _timed(fleet, machines, folder, "n*")
    print(f"{folder.name}, {size // MIB} MiB: one node {one:.1f} s, four {four:.1f} s: {one / four:.2f} x", flush=True)
    killed, sent_bytes = _timed(fleet, machines, folder, "n*", kill_after=four / 2)
    bound = four / 2 + four / 2 * 4 / 3
    print(
        f"{folder.name}, one of four killed: {killed:.1f} s, {killed / bound - 1:+.0%} over the bound "
        f"({killed / four - 1:+.0%} over four), {(sent_bytes - usual_bytes) / MIB:.0f} MiB resent"
    )


def _timed(fleet: LocalFleet, machines: Machines, folder: Path, nodes: str, kill_after: float = 0) -> tuple[float, int]:
    """Return the command's duration in seconds and the bytes on the wire."""
    where = ["--dir", str(fleet.nodes["n1"].folder), "--json"]
    command = [*SPORE, str(folder), f"s3://bench/{next(_numbers)}", "--nodes", nodes, *where]
    before, began = _wire_bytes(machines), time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        if kill_after:
            time.sleep(kill_after)
            fleet.kill("n4")
        process.communicate()
    seconds, sent_bytes = time.monotonic() - began, _wire_bytes(machines) - before
    left = json.loads(
        subprocess.run([*command[:-4], "n1", *where, "--dry-run"], capture_output=True, check=True).stdout
    )
    assert (process.returncode, left["files"]) == (0, 0)
    return seconds, sent_bytes


def _wire_bytes(machines: Machines) -> int:
    return sum(int(machines.run(node, "cat", "/sys/class/net/eth0/statistics/tx_bytes")) for node in NODES)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=["large", "small", "nodes"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mib", type=int, help="data size (default: 2048 for large, 1024 for nodes)")
    parser.add_argument("--shapes", nargs="+", default=["object", "files"])
    parser.add_argument("--in", dest="base", default="/dev/shm", help="directory for the files and the object store")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that agents and namespaces are removed
    if not shutil.which("minio"):
        sys.exit("minio is not on the PATH; conda-forge has it as minio-server, with rclone and s5cmd")
    benchmarks = {
        "large": lambda base: compare_tools(base, 1, (arguments.mib or 2048) * MIB, arguments.rounds),
        "small": lambda base: compare_tools(base, 10_000, 10 << 10, arguments.rounds),
        "nodes": lambda base: by_nodes(base, (arguments.mib or 1024) * MIB, arguments.shapes),
    }
    for part in arguments.parts:
        with tempfile.TemporaryDirectory(prefix="spore-buckets-", dir=arguments.base) as base:
            benchmarks[part](Path(base))


if __name__ == "__main__":
    main()
