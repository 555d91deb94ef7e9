"""Compares mirrors with rsync and lsyncd over SSH: the first copy of a working tree, and the latency of a save.

    python -m tests.benchmarks.bench_mirrors [first] [saves] [--files N] [--rounds N] [--alone]

All nodes and sshd run on this machine. lsyncd gets its best settings: no delay and a persistent SSH connection.
"""

import argparse
import getpass
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from statistics import median, quantiles

import psutil

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import process_id, running
from tests.support.components.mirrors import live, read, ssh_command, workspace, write
from tests.support.servers.sshd import Sshd, sshd_in

NODES = [f"gpu-{number}" for number in range(1, 9)]
LOGIN = f"{getpass.getuser()}@127.0.0.1"
SAVES, IDLE_SECONDS, ARRIVAL_SECONDS, SETUP_SECONDS = 60, 65, 120, 1800
DEFAULT_INTERVALS = dict.fromkeys(["auto_sync_interval_seconds", "gossip_interval_seconds"])


def path_of(number: int) -> str:
    return f"p{number // 400}/m{number // 20}/f{number}.py"


def working_tree(root: Path, files: int) -> Path:
    """Create a 38 MB tree with twenty files per directory and file sizes typical of source code."""
    random = Random(1)
    sizes = (int(random.lognormvariate(8.2, 1.2) * 5000 / files) for _ in range(files))
    return write(root, {path_of(number): random.randbytes(size) for number, size in enumerate(sizes)})


def first_copy(fleet: LocalFleet, ssh: str, files: int, rounds: int) -> None:
    source, out = working_tree(fleet.folder / "first", files), workspace(fleet, NODES[0])
    out.mkdir(exist_ok=True)
    rsync = ["rsync", "-a", "-e", ssh, f"{source}/", f"{LOGIN}:{out}/PLACE"]
    ours = fleet.command("laptop", "mirror", "--once", "--ssh", ssh, f"{source}/")
    tools = {
        "rsync": [rsync],
        "rsync, then sync": [rsync, ["sync", "-f", str(out)]],
        "spore over SSH": [[*ours, f"{LOGIN}:{out}/PLACE"]],
        "spore to 1 node": [[*ours, f"{NODES[0]}:PLACE"]],
        "spore to 8 nodes": [[*ours, "gpu-*:PLACE"]],
    }
    seconds: dict[str, list[float]] = {name: [] for name in tools}
    for turn, (name, commands) in enumerate(list(tools.items()) * rounds):
        os.sync()
        began = time.monotonic()
        for command in commands:
            subprocess.run(
                [word.replace("PLACE", str(turn)) for word in command], check=True, stdout=subprocess.DEVNULL
            )
        seconds[name].append(time.monotonic() - began)
        assert turn >= len(tools) or read(out / str(turn)) == read(source)
    for name, each in seconds.items():
        ratio = median(one / other for one, other in zip(each, seconds["rsync"], strict=True))
        print(f"{name:18} {median(each):.2f} s ({min(each):.2f} to {max(each):.2f}), {ratio:.2f} x rsync")


@contextmanager
def started(*command: str) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def lsyncd(fleet: LocalFleet, stack: ExitStack, ssh: str, files: int) -> list[Path]:
    """Start lsyncd and return its source directory followed by its destinations."""
    source, control = working_tree(fleet.folder / "theirs", files), fleet.folder / "control"
    stack.enter_context(started(*ssh.split(), "-MN", "-S", str(control), LOGIN))
    fleet.until(control.exists, "ssh is connected")
    destinations, how = [fleet.folder / f"lsyncd-{node}" for node in NODES], f'archive=true, rsh="{ssh} -S {control}"'
    lines = [
        f'sync{{default.rsync, source="{source}", target="{LOGIN}:{to}", delay=0, rsync={{{how}}}}}'
        for to in destinations
    ]
    (fleet.folder / "lsyncd.lua").write_text("\n".join(lines))
    stack.enter_context(started("lsyncd", "-nodaemon", "-log", "scarce", str(fleet.folder / "lsyncd.lua")))
    return [source, *destinations]


def save(path: str, source: Path, *destinations: Path) -> float:
    """Save a file by atomic rename and return the milliseconds until all destinations have it."""
    content = os.urandom(4000)
    write(source, {f"{path}.tmp": content}).joinpath(f"{path}.tmp").rename(source / path)
    began = time.monotonic()
    for destination in destinations:
        while not ((destination / path).exists() and (destination / path).read_bytes() == content):
            assert time.monotonic() - began < ARRIVAL_SECONDS, f"{path} does not reach {destination}"
            time.sleep(0.002)
    return (time.monotonic() - began) * 1000


def saves(fleet: LocalFleet, ssh: str, files: int, alone: bool) -> None:
    def is_equal() -> bool:
        time.sleep(2)
        rows = [
            row
            for each in json.loads(fleet.spore("laptop", "mirrors", "--json").stdout)["mirrors"]
            for row in each["destinations"]
        ]
        return [row["state"] for row in rows] == ["equal"] * len(NODES)

    with ExitStack() as stack:
        source = working_tree(fleet.folder / "ours", files)
        mirror = stack.enter_context(live(fleet, "laptop", f"{source}/", "gpu-*:live"))
        fleet.until(is_equal, "the first copy is made", SETUP_SECONDS)
        tools = {"spore": [source, *(workspace(fleet, node) / "live" for node in NODES)]}
        if shutil.which("lsyncd") and not alone:
            tools["lsyncd"] = lsyncd(fleet, stack, ssh, files)
        for number, folders in enumerate(
            [*tools.values()] * 3
        ):  # lsyncd misses a save of equal size in the same second
            save(path_of(number), *folders)
        os.sync()
        times: dict[str, list[float]] = {name: [] for name in tools}
        for number in Random(2).sample(range(files), SAVES):
            for name, folders in tools.items():
                times[name].append(save(path_of(number), *folders))
                time.sleep(0.2 if name == "spore" else 0.8)  # lets lsyncd's rsync processes finish
        for name, each in times.items():
            print(f"{name:7} saved until on 8 nodes: p50 {median(each):.0f} ms, p95 {quantiles(each, n=20)[-1]:.0f} ms")
        endpoints = {
            "near": psutil.Process(mirror.pid),
            "far": psutil.Process(process_id(fleet, NODES[0])).children()[0],
        }
        for end in endpoints.values():
            end.cpu_percent()
        time.sleep(IDLE_SECONDS)
        for name, end in endpoints.items():
            print(f"idle {name} end: {end.cpu_percent()}% of a core, {end.memory_info().rss >> 20} MiB")


def equalize_conditions(fleet: LocalFleet, sshd: Sshd) -> None:
    """Make the comparison fair: skip shell startup files, and apply `nice` to every session (sched(7), autogroup)."""
    lines = [f"SetEnv HOME={sshd.folder}"]
    daemon, nice = int((sshd.folder / "pid").read_text()), os.nice(0)
    if nice < 0 and os.path.exists("/proc/self/autogroup"):
        for process in ("self", *(process_id(fleet, node) for node in fleet.nodes)):
            Path(f"/proc/{process}/autogroup").write_text(str(nice))
        lines.append(
            f'ForceCommand for p in $$ $PPID; do echo {nice} >/proc/$p/autogroup; done; eval "$SSH_ORIGINAL_COMMAND"'
        )
    with (sshd.folder / "sshd_config").open("a") as config:
        config.write("\n".join(lines) + "\n")
    os.kill(daemon, signal.SIGHUP)
    fleet.until(lambda: (sshd.folder / "log").read_text().count("listening") > 1, "sshd listens again")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=["first", "saves"])
    parser.add_argument("--files", type=int, default=5000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--alone", action="store_true", help="without lsyncd")
    arguments = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    hosts = {**{node: {} for node in NODES}, "laptop": {"address": None, "excluded": True}}
    with running(hosts, **DEFAULT_INTERVALS) as fleet, sshd_in(fleet.folder / "sshd") as sshd:
        equalize_conditions(fleet, sshd)
        print(f"{arguments.files:,} files; load {os.getloadavg()[0]:.1f}")
        if "first" in arguments.parts:
            first_copy(fleet, ssh_command(sshd), arguments.files, arguments.rounds)
        if "saves" in arguments.parts:
            saves(fleet, ssh_command(sshd), arguments.files, arguments.alone)


if __name__ == "__main__":
    main()
