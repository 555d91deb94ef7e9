"""Times large files between agents on long links whose connections are each limited, beside the links' minimum.

Every host that accepts connections is behind a proxy (`tests.support.servers.long_links`). The rows are:

    run     a guest's `spore run` saves one file and exits; then the next attempt starts on another guest
            "save" lasts from the file's rename until `spore run` exits, and "next attempt" until its command starts
    model   `spore put --wait 2` of one file, which two players download from the source and from each other

The minimum is the file's size divided by the rate of a link. The rows alternate, each with new bytes and new agents.
The agents have no bandwidth limit, because the default of 20 MB/s would bound every figure except the save at the end
of a run.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
from blake3 import blake3

from node.cli.demo.local_fleet import LocalFleet, free_ports
from tests.benchmarks import peers
from tests.benchmarks.bench_race import large_file
from tests.support.clusters.guests import enrol, scope_of
from tests.support.servers.long_links import LongLink, Shape, long_link

# Both print the time at which the measurement begins or ends.
SAVE = "import os, sys, time; os.rename(*sys.argv[1:]); print(time.time()); sys.exit(1)"
RESUME = "import time; print(time.time())"


@dataclass
class Scene:
    base: Path
    fleet: LocalFleet
    links: dict[str, LongLink]
    size: int
    shape: Shape

    def attempt(self, guest: str, *command: object) -> tuple[float, float]:
        """Run one attempt on a guest. Return the time that its command has printed, and the time of its end."""
        options = ["--name", "wide", "--dir", self.base / "outputs", "--data-dir", self.fleet.nodes[guest].folder]
        words = [sys.executable, "-m", "node.cli", "run", *options, "--", sys.executable, "-c", *command]
        done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)
        assert done.stdout, done.stderr
        return float(done.stdout), time.time()

    def start_guest(self, name: str) -> None:
        enrol(self.fleet, name, scope_of(write=["wide/*"]))
        self.fleet.start(name)
        self.fleet.until(lambda: self.fleet.ask(name, "status")["members"]["alive"] > 1, f"{name} reaches its home")

    def report(self, what: str, seconds: float) -> None:
        minimum = self.size / self.shape.link_rate
        print(f"{what}: {seconds:.1f} s, {seconds / minimum:.2f} times the minimum of {minimum:.1f} s", flush=True)
        print(f"    the proxies, so far: {time.process_time():.1f} CPU s")
        for name in self.fleet.running_names():
            process = self.fleet.nodes[name].process
            assert process is not None
            status = Path(f"/proc/{process.pid}/status").read_text()
            peak_mib = int(status.partition("VmHWM:")[2].split()[0]) >> 10
            line = f"    {name}, so far: {peers.cpu_of(process.pid):.1f} CPU s, at most {peak_mib} MiB"
            line += f", now {psutil.Process(process.pid).num_threads()} threads"
            if link := self.links.get(name):
                line += f"; its port: {link.inward.total_bytes >> 20} MiB in, {link.outward.total_bytes >> 20} MiB out"
                line += f", at most {link.connections_max} connections"
            print(line, flush=True)


@contextmanager
def scene_of(members: list[str], options: argparse.Namespace) -> Iterator[Scene]:
    shape = Shape(options.round_trip / 1000, options.connection * 1e6, options.link * 1e6)
    with ExitStack() as stack:
        scratch = tempfile.TemporaryDirectory(prefix="spore-wide-", dir=os.environ.get("SPORE_BENCH_DIR"))
        base = Path(stack.enter_context(scratch))
        hosts, links = {}, {}
        for name in members:
            port, hidden_port = free_ports(2)
            links[name] = stack.enter_context(long_link(port, hidden_port, shape))
            hosts[name] = {"provider": name, "address": f"127.0.0.1:{port}", "listen": f"127.0.0.1:{hidden_port}"}
        routing = {"min_copies": max(1, len(members) - 1), "bandwidth_limit": options.limit}
        fleet = stack.enter_context(LocalFleet(base / "fleet", hosts, routing))
        fleet.start()
        fleet.until(fleet.meshed, "the agents are connected")
        yield Scene(base, fleet, links, options.mib << 20, shape)


def run(options: argparse.Namespace) -> None:
    with scene_of(["home"], options) as scene:
        source, saved = large_file(scene.base / "new.dat", scene.size), scene.base / "outputs/weights.dat"
        expected = _hash_of(source)
        scene.start_guest("gpu1")
        saved_at, ended_at = scene.attempt("gpu1", SAVE, source, saved)
        scene.report("save", ended_at - saved_at)
        scene.fleet.kill("gpu1")
        shutil.rmtree(scene.fleet.nodes["gpu1"].folder)
        shutil.rmtree(saved.parent)
        scene.start_guest("gpu2")
        began = time.time()
        started_at, _ = scene.attempt("gpu2", RESUME)
        scene.report("next attempt", started_at - began)
        assert _hash_of(saved) == expected


def model(options: argparse.Namespace) -> None:
    with scene_of(["trainer", "player1", "player2"], options) as scene:
        source = large_file(scene.base / "model.dat", scene.size)
        waits = ["--wait", "2", "--timeout", peers.PATIENCE]
        began = time.time()
        peers.run_checked(scene.fleet.command("trainer", "put", str(source), "--kind", "checkpoint", *waits))
        scene.report("model", time.time() - began)
        for name in ("player1", "player2"):
            assert _hash_of(scene.fleet.nodes[name].root / source.name) == _hash_of(source)


def _hash_of(path: Path) -> str:
    return blake3().update_mmap(path).hexdigest()


ROWS = {"run": run, "model": model}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", choices=list(ROWS), metavar="ROW", help="all by default")
    parser.add_argument("--mib", type=int, default=4096)
    parser.add_argument("--round-trip", type=int, default=50, metavar="MS")
    parser.add_argument("--connection", type=float, default=10, metavar="MB/S", help="the rate of one connection")
    parser.add_argument("--link", type=float, default=250, metavar="MB/S", help="the rate of all connections of a host")
    parser.add_argument(
        "--limit", default="none", metavar="RATE", help="every agent's bandwidth limit, such as '20 MB/s'"
    )
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the agents are stopped
    for _ in range(options.rounds):
        for row in options.rows or ROWS:
            ROWS[row](options)


if __name__ == "__main__":
    main()
