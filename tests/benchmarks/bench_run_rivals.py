"""Compares `spore run` with rclone and restic. `make bench-run` installs them and runs this. It needs root.

A CPU-bound trainer saves twice while it trains, and once more as it exits. A second machine continues the run and is
killed, and a third continues it. Their restored files are compared. Each machine is a network namespace with a limited
uplink. The home has half of the cores, and the trainer shares the others with the tool. The tools take turns to go
first, and each turn has a new home.

    spore    `spore run` as a guest, so a new machine's time includes joining and starting the agent
    rclone   `rclone sync` and `rclone copy`, with `rclone serve webdav` over TLS
    restic   `restic backup` and `restic restore`, with `rclone serve restic`; restic encrypts, so it needs no TLS

A save's time runs from its first write until the home has synced it: for spore, until the home lists the step as
durable, or `spore run` has exited after the last save. rclone and restic start as soon as a save is whole, as from a
hook in the trainer. Their servers do not sync, so the benchmark syncs the stored files. They need not sync a restore,
prune, or keep the output. All tools have their default settings.

Lost training is the time for which the trainer did not have its cores, so it excludes effects on the CPU's caches.
rclone and restic do not run between saves, so their figure there is the noise of the measurement.
"""

import argparse
import json
import os
import secrets
import shutil
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy
import psutil

from node.cli.demo.local_fleet import LocalFleet
from tests.benchmarks.bench_race import cache
from tests.benchmarks.peers import run_checked, wait_until
from tests.support.clusters.netns import Machines
from tests.support.clusters.rented import Machine
from tests.support.servers.tls import new_certificate

CORES = sorted(os.sched_getaffinity(0))
HOME_CORES, TRAINER_CORES = CORES[: len(CORES) // 2], CORES[len(CORES) // 2 :]
PORT = 7946
STEPS = (500, 1000, 1500)
AFTER_SECONDS = 1.0  # work that follows a save counts towards its cost for this long
QUIET_SECONDS = 4.0
Figures = dict[str, float]


def create_checkpoints(folder: Path, megabytes: float) -> None:
    """Write bf16 weights and Adam's two fp32 moments. Between saves, weights move by 1% and the moments are new."""
    chance = numpy.random.default_rng(0)
    count = int(megabytes * 1e6 / 10)
    weights = 0.02 * chance.standard_normal(count, numpy.float32)
    header = json.dumps({"w": {"dtype": "BF16", "shape": [count], "data_offsets": [0, 2 * count]}}).encode().ljust(120)
    for step in STEPS:
        weights += 0.0002 * chance.standard_normal(count, numpy.float32)
        moments = 0.001 * chance.standard_normal((2, count), numpy.float32)
        moments[1] **= 2
        bf16 = weights.view(numpy.uint16)[1::2].tobytes()
        checkpoint = folder / f"checkpoint-{step}"
        checkpoint.mkdir()
        (checkpoint / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + bf16)
        (checkpoint / "optimizer.pt").write_bytes(moments.tobytes())
        (checkpoint / "rng_state.pth").write_bytes(chance.bytes(1000))
        (checkpoint / "trainer_state.json").write_text(json.dumps({"global_step": step}))


class Rented(Machine):
    """A machine in a namespace, on the trainer's cores."""

    def __init__(self, disk: Path, network: Machines, node: str) -> None:
        super().__init__(disk, {"SPORE_LISTEN": f"{network.address(node)}:{PORT}", "SPORE_NODE": node})
        self.prefix = [*network.inside(node), "taskset", "-c", ",".join(map(str, TRAINER_CORES))]
        self.requests = disk / "requests"
        self.requests.mkdir()
        script = Path(__file__).with_name("busy_trainer.py")
        self.trainer = [sys.executable, "-I", str(script), str(self.outputs), str(self.requests)]

    def destroy(self) -> None:
        """Disconnect first, because a machine that vanishes does not close its connections."""
        try:
            run_checked([*self.prefix, "ip", "link", "set", "eth0", "down"])
        finally:
            super().destroy()

    def call(self, *words: object) -> None:
        assert self._spawn([*self.prefix, *map(str, words)], self._log).wait() == 0, self.said()

    def start_trainer(self) -> None:
        self.process = self._spawn([*self.prefix, *self.trainer], self._log)

    def training(self) -> psutil.Process:
        return psutil.Process(int(self.heard(r"process (\d+) trains")[1]))

    def save(self, source: Path) -> None:
        request = self.requests / source.name
        request.symlink_to(source)
        wait_until(lambda: not request.exists(), "the trainer saves")

    def lost_seconds(self) -> float:
        """Read a clock that advances while the trainer does not have its cores."""
        return time.monotonic() - sum(self.training().cpu_times()[:2]) / len(TRAINER_CORES)


# --- the tools ---


class Tool(ABC):
    def __init__(self, home: Path, network: Machines) -> None:
        self.home = home
        self.network = network
        self.address = f"{network.address('home')}:{PORT}"

    @abstractmethod
    def serve(self, stack: ExitStack) -> None:
        """Start the home's server, which stops with the stack."""

    @abstractmethod
    def start(self, machine: Rented, resume: bool) -> None:
        """Start the trainer, with the newest save if it resumes."""

    @abstractmethod
    def protect(self, machine: Rented, step: int) -> None:
        """Return once the home has synced this save."""


class Spore(Tool):
    def serve(self, stack: ExitStack) -> None:
        self.fleet = stack.enter_context(LocalFleet(self.home, {"home": {"address": self.address}}))
        self.fleet.nodes["home"].prefix = self.network.inside("home")
        self.fleet.env = {"SPORE_METADATA_URL": "http://127.0.0.1:1"}  # closed, in the home's namespace
        self.fleet.start()
        invited = self.fleet.spore("home", "invite", "--guest", "--write", "bench/*", "--uses", "3", "--json")
        self.token = json.loads(invited.stdout)["token"]

    def start(self, machine: Rented, resume: bool) -> None:
        machine.env["SPORE_TOKEN"] = self.token
        machine.start("bench", machine.trainer, "--again", prefix=machine.prefix)

    def protect(self, machine: Rented, step: int) -> None:
        machine.until(lambda: self.fleet.ask("home", "runs")[0]["durable_step"] == step, f"step {step} is durable")


class Rival(Tool):
    def serve_with_rclone(self, stack: ExitStack, protocol: str, *options: str) -> None:
        command = ["rclone", "--config", "/dev/null", "-q", "serve", protocol, str(self.home / "store")]
        (self.home / "store").mkdir()
        server = subprocess.Popen([*self.network.inside("home"), *command, "--addr", self.address, *options])
        stack.enter_context(server)
        stack.callback(server.kill)
        wait_until(lambda: self.address in self.network.run("home", "ss", "-ltn"), "rclone listens", 60)

    def sync_store(self) -> None:
        """Sync only the server's files. The file system also has the trainer's."""
        run_checked(["sync", *map(str, self.home.rglob("*"))])


class Rclone(Rival):
    def serve(self, stack: ExitStack) -> None:
        certificate = str(new_certificate(self.home, self.network.address("home")))
        self.serve_with_rclone(stack, "webdav", "--cert", certificate, "--key", certificate)
        self.command = ["rclone", "--config", "/dev/null", "--ca-cert", certificate]
        self.command += ["--webdav-url", f"https://{self.address}", "--webdav-vendor", "rclone"]

    def start(self, machine: Rented, resume: bool) -> None:
        if resume:
            machine.call(*self.command, "copy", ":webdav:bench", machine.outputs)
        machine.start_trainer()

    def protect(self, machine: Rented, step: int) -> None:
        machine.call(*self.command, "sync", machine.outputs, ":webdav:bench")
        self.sync_store()


class Restic(Rival):
    def serve(self, stack: ExitStack) -> None:
        self.serve_with_rclone(stack, "restic")
        password = self.home / "password"
        password.write_text(secrets.token_hex())
        self.command = ["restic", "--repo", f"rest:http://{self.address}/", "--password-file", str(password)]
        self.network.run("home", *self.command, "--no-cache", "init")

    def start(self, machine: Rented, resume: bool) -> None:
        machine.env["RESTIC_CACHE_DIR"] = str(machine.disk / "cache")
        if resume:
            machine.call(*self.command, "restore", f"latest:{machine.outputs}", "--target", machine.outputs)
        machine.start_trainer()

    def protect(self, machine: Rented, step: int) -> None:
        machine.call(*self.command, "backup", machine.outputs)
        self.sync_store()


TOOLS: dict[str, type[Tool]] = {"spore": Spore, "rclone": Rclone, "restic": Restic}


# --- one turn ---


def wire_bytes(network: Machines) -> int:
    counters = [f"/sys/class/net/eth0/statistics/{direction}_bytes" for direction in ("rx", "tx")]
    return sum(map(int, network.run("home", "cat", *counters).split()))


@contextmanager
def measured(figures: Figures, row: str, network: Machines) -> Iterator[None]:
    wire = wire_bytes(network)
    began = time.monotonic()
    yield
    figures[f"{row}, s"] = time.monotonic() - began
    figures[f"{row}, MB sent"] = (wire_bytes(network) - wire) / 1e6


def measure_saves(tool: Tool, machine: Rented, sources: Path) -> Figures:
    figures: Figures = {}
    tool.start(machine, resume=False)
    machine.training()
    time.sleep(AFTER_SECONDS)
    for row, step in zip(("first save", "later save"), STEPS, strict=False):
        os.sync()
        lost = machine.lost_seconds()
        with measured(figures, row, tool.network):
            machine.save(sources / f"checkpoint-{step}")
            tool.protect(machine, step)
        time.sleep(AFTER_SECONDS)
        figures[f"{row}, s of training lost"] = machine.lost_seconds() - lost
    os.sync()
    lost = machine.lost_seconds()
    time.sleep(QUIET_SECONDS)
    figures["between saves, % of training lost"] = 100 * (machine.lost_seconds() - lost) / QUIET_SECONDS
    (machine.requests / "last").touch()
    with measured(figures, "last save and exit", tool.network):
        machine.save(sources / f"checkpoint-{STEPS[-1]}")
        assert machine.wait() == 0, machine.said()
        tool.protect(machine, STEPS[-1])
    return figures


def turn(kind: type[Tool], sources: Path, mbit: int) -> Figures:
    network = Machines(["home", "first", "second", "third"], "10.91")
    newest = sources / f"checkpoint-{STEPS[-1]}"
    cache(sources)
    with ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=sources.parent)))
        stack.callback(network.remove)
        network.make()
        for node in network.nodes:
            network.limit(node, f"{mbit}mbit")
        (base / "home").mkdir()
        tool = kind(base / "home", network)
        tool.serve(stack)
        with Rented(base / "disk", network, "first") as machine:
            figures = measure_saves(tool, machine, sources)
        for node, row in (("second", "next machine trains"), ("third", "the same after a kill")):
            os.sync()
            with Rented(base / "disk", network, node) as machine:
                with measured(figures, row, network):
                    tool.start(machine, resume=True)
                    machine.training()
                run_checked(["diff", "-rq", str(newest), str(machine.outputs / newest.name)])
                time.sleep(AFTER_SECONDS)
    return figures


def print_table(results: dict[str, list[Figures]]) -> None:
    print(f"{'median (range)':34}", *(f"{name:>26}" for name in results))
    for row in results["spore"][0]:
        columns = [[figures[row] for figures in turns] for turns in results.values()]
        cells = [f"{statistics.median(each):.2f} ({min(each):.2f} to {max(each):.2f})" for each in columns]
        print(f"{row:34}", *(f"{cell:>26}" for cell in cells))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, default=150, help="the size of a checkpoint")
    parser.add_argument("--mbit", type=int, default=1000, help="each machine's uplink")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if min(options.megabytes, options.mbit, options.rounds) <= 0:
        parser.error("--megabytes, --mbit and --rounds must be positive")
    if os.geteuid() or not HOME_CORES:
        parser.error("this needs root and two cores")
    for program in ("rclone", "restic"):
        if not shutil.which(program):
            parser.error(f"{program} is not on the PATH; `make bench-run` installs it from conda-forge")
        print(run_checked([program, "version"]).stdout.splitlines()[0])
    print(f"{options.megabytes:g} MB, {options.mbit} Mbit/s, load {os.getloadavg()[0]:.1f}", flush=True)
    os.sched_setaffinity(0, HOME_CORES)  # the servers inherit this
    results: dict[str, list[Figures]] = {name: [] for name in TOOLS}
    order = list(TOOLS)
    with tempfile.TemporaryDirectory(prefix="spore-run-", dir=os.environ.get("SPORE_BENCH_DIR")) as sources:
        create_checkpoints(Path(sources), options.megabytes)
        for number in range(1, options.rounds + 1):
            began = time.monotonic()
            for name in order:
                results[name].append(turn(TOOLS[name], Path(sources), options.mbit))
            order.append(order.pop(0))
            print(f"\nafter round {number}, which took {time.monotonic() - began:.0f} s:")
            print_table(results)
            sys.stdout.flush()


if __name__ == "__main__":
    main()
