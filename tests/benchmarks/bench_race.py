"""Compares spore with rsync over SSH as a user's stopwatch does. `make bench-race` runs it.

The clock starts when the data lies finished on the source, and stops when the receivers have it on disk. It includes
starting the command, finding the data and hashing it. rsync runs once per receiver, in parallel, followed by a sync.
Every round has new bytes and a new cluster, and the tools take turns to go first where the row allows it.

    watched      1 GiB moved into the root, until `spore safe` succeeds
    file         `spore put --wait` of 1 GiB from outside the root
    checkpoint   the same for a directory of 8 x 128 MiB
    restore      `spore get` of that directory on a node without a copy, beside one rsync
    folder       `spore put --wait` of a directory of 20,000 x 10 KiB
    changed      the same again, with 20 files changed
    loose        20,000 separate artifacts of 10 KiB moved into the root, until `spore safe` succeeds

CPU seconds are those of all processes on both sides. For spore they run until the agents are idle again, so they
include work that follows the receipts, and "idle" is the time until then. The receivers' files are compared afterwards.
With `--mbit`, which needs root, each machine is a network namespace whose uplink has that rate, and the row
also has the bytes that all machines sent for spore and for rsync.
"""

import argparse
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from node.cli.demo.local_fleet import LocalFleet
from tests.benchmarks import bench_watch, peers
from tests.benchmarks.peers import PATIENCE, succeeds
from tests.support.clusters.agents import process_id
from tests.support.clusters.netns import Machines, spread
from tests.support.servers.sshd import Sshd, sshd_in

LARGE_BYTES, SHARDS, FILES = 1 << 30, 8, 20_000
AGENT_PORT, SSH_PORT = 7946, 7947  # in a namespace
COMPARE_SECONDS = 60.0
IDLE_SECONDS, IDLE_CPU_SECONDS = 1.0, 0.1  # agents are idle once they use less CPU than this for that long


class Cost(NamedTuple):
    seconds: float
    cpu_seconds: float
    idle_seconds: float
    wire_bytes: float  # sent by all machines; 0 on loopback


Result = tuple[Cost, Cost]  # of rsync, and of spore


@dataclass
class Track:
    """One round's machines. `a` is the source, and `d` stores no replicas. Each has an agent, and some an sshd."""

    base: Path
    fleet: LocalFleet
    receivers: str
    sshds: dict[str, tuple[str, Sshd]]  # with their addresses
    scale: float
    spore_first: bool
    machines: Machines | None

    @property
    def large_bytes(self) -> int:
        return int(LARGE_BYTES * self.scale)

    @property
    def files(self) -> int:
        return max(bench_watch.CHANGED, int(FILES * self.scale))

    def spore(self, node: str, *arguments: object) -> None:
        peers.run_checked(self.fleet.command(node, *map(str, arguments)))

    def put(self, source: Path) -> None:
        self.spore("a", "put", source, "--kind", "checkpoint", "--wait", len(self.receivers), "--timeout", PATIENCE)

    def rsync(self, node: str, *copies: tuple[str, str, str]) -> None:
        """Run rsync on a node for each (remote node, source, target), and sync. `{}` stands for the remote address."""
        jobs = []
        for remote, *paths in copies:
            address, daemon = self.sshds[remote]
            options = ["-a", "-e", peers.ssh_command(daemon), *(path.replace("{}", address) for path in paths)]
            jobs.append(subprocess.Popen([*self.fleet.nodes[node].prefix, "rsync", *options]))
        if any([job.wait() for job in jobs]):  # noqa: C419 - every job is waited for
            raise SystemExit("rsync failed")
        peers.synced(self.base)

    def rsync_out(self, source: Path) -> None:
        self.rsync("a", *((name, str(source), f"{{}}:{self.base}/rsync-{name}/") for name in self.receivers))

    def theirs(self, source: Path, work: Callable[[], object]) -> Cost:
        return self._timed(
            source, work, [int((daemon.folder / "pid").read_text()) for _, daemon in self.sshds.values()]
        )

    def ours(self, source: Path, work: Callable[[], object]) -> Cost:
        return self._timed(source, work, self._agents())

    def race(self, source: Path, work: Callable[[], object]) -> Result:
        """Time rsync and some work of spore that leaves the source in place."""
        ours = self.ours(source, work) if self.spore_first else None
        return self.theirs(source, lambda: self.rsync_out(source)), ours or self.ours(source, work)

    def require_copies(self, source: Path, path: str) -> None:
        """Wait until the receivers have the same files. An agent that waits for its disk may have seemed idle."""
        for name in self.receivers:
            command = ["diff", "-rq", str(source), str(self.fleet.nodes[name].root / path)]
            peers.wait_until(partial(succeeds, command), f"{name} has {path}", COMPARE_SECONDS, every=1.0)

    def _agents(self) -> list[int]:
        return [process_id(self.fleet, name) for name in self.fleet.nodes]

    def _timed(self, source: Path, work: Callable[[], object], servers: list[int]) -> Cost:
        until_idle(self._agents())
        cache(source)
        os.sync()
        wire, cpu, began = self._wire_bytes(), cpu_seconds(servers), time.perf_counter()
        work()
        seconds = time.perf_counter() - began
        idle_at, idle_cpu = until_idle(servers)
        return Cost(seconds, idle_cpu - cpu, idle_at - began, self._wire_bytes() - wire)

    def _wire_bytes(self) -> int:
        if (made := self.machines) is None:
            return 0
        return sum(int(made.run(node, "cat", "/sys/class/net/eth0/statistics/tx_bytes")) for node in made.nodes)


def cpu_seconds(servers: list[int]) -> float:
    """Return the CPU time of these servers, and of the commands that this process has run."""
    return peers.cpu_of(*servers) + sum(os.times()[2:4])


def until_idle(servers: list[int]) -> tuple[float, float]:
    """Wait until the servers are idle. Return since when, and `cpu_seconds` at the end."""
    since, busy_cpu = time.perf_counter(), cpu_seconds(servers)
    deadline = since + peers.TIMEOUT_SECONDS
    while time.perf_counter() < min(since + IDLE_SECONDS, deadline):
        time.sleep(IDLE_SECONDS / 5)
        if (cpu := cpu_seconds(servers)) - busy_cpu > IDLE_CPU_SECONDS:
            since, busy_cpu = time.perf_counter(), cpu
    return since, cpu_seconds(servers)


def cache(source: Path) -> None:
    """Read a file or directory into the page cache, where a program that has just saved it leaves it."""
    buffer = bytearray(1 << 20)
    for path in [source] if source.is_file() else filter(Path.is_file, source.rglob("*")):
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass


@contextmanager
def track_in(base: Path, row: str, options: argparse.Namespace, number: int) -> Iterator[Track]:
    receivers = "bc"[: options.receivers]
    hosts: dict[str, dict[str, object]] = {name: {"provider": name} for name in f"a{receivers}"}
    hosts |= {"d": {"excluded": True}} if row == "restore" else {}
    with ExitStack() as stack:
        made = Machines(list(hosts), "10.92") if options.mbit else None
        if made is not None:
            stack.callback(made.remove)
            made.make()
            for name, host in hosts.items():
                made.limit(name, f"{options.mbit}mbit")
                host["address"] = f"{made.address(name)}:{AGENT_PORT}"
        fleet = stack.enter_context(LocalFleet(base / "fleet", hosts, {"min_copies": len(receivers)}))
        if made is not None:
            spread(fleet, made)
        sshds = {}
        for name in "a" if row == "restore" else receivers:
            address, port = (made.address(name), SSH_PORT) if made else ("127.0.0.1", 0)
            daemon = sshd_in(base / f"sshd-{name}", address, fleet.nodes[name].prefix, port)
            sshds[name] = address, stack.enter_context(daemon)
        fleet.start()
        fleet.until(fleet.meshed, "the agents are connected")
        yield Track(base, fleet, receivers, sshds, options.scale, number % 2 == 1, made)


# --- the rows ---


def large_file(path: Path, size: int) -> Path:
    peers.fresh(path, size, int.from_bytes(os.urandom(16)))
    return path


def shards(track: Track) -> Path:
    for number in range(SHARDS):
        large_file(track.base / f"step-1/part-{number}.bin", track.large_bytes // SHARDS)
    return track.base / "step-1"


def small_files(track: Track) -> Path:
    bench_watch.create(track.base / "set", track.files)
    return track.base / "set"


def by_put(track: Track, source: Path) -> Result:
    result = track.race(source, lambda: track.put(source))
    track.require_copies(source, source.name)
    return result


def by_moving(track: Track, source: Path, folder: str) -> Result:
    target = track.fleet.nodes["a"].root / folder / source.name
    target.parent.mkdir(parents=True, exist_ok=True)
    theirs = track.theirs(source, lambda: track.rsync_out(source))
    ours = track.ours(source, lambda: (source.rename(target), peers.until_safe(track.fleet, "a")))
    track.require_copies(target, f"{folder}/{source.name}")
    return theirs, ours


def changed(track: Track) -> Result:
    source = small_files(track)
    track.rsync_out(source)
    track.put(source)
    time.sleep(1)  # rsync may compare whole seconds of the modification times
    bench_watch.change(source, track.files, bench_watch.FILE_BYTES)
    return by_put(track, source)


def restore(track: Track) -> Result:
    source, back = shards(track), track.base / "back"
    track.put(source)
    theirs = track.theirs(source, lambda: track.rsync("d", ("a", f"{{}}:{source}", f"{track.base}/rsync-d/")))
    for name in track.receivers:
        cache(track.fleet.nodes[name].root / source.name)
    own = track.fleet.nodes["a"].root / source.name
    ours = track.ours(own, lambda: track.spore("d", "get", f"checkpoint/{source.name}", "-o", back))
    peers.run_checked(["diff", "-rq", str(source), str(back)])
    return theirs, ours


ROWS: dict[str, Callable[[Track], Result]] = {
    "watched": lambda track: by_moving(track, large_file(track.base / "w.bin", track.large_bytes), "checkpoints"),
    "file": lambda track: by_put(track, large_file(track.base / "w.bin", track.large_bytes)),
    "checkpoint": lambda track: by_put(track, shards(track)),
    "restore": restore,
    "folder": lambda track: by_put(track, small_files(track)),
    "changed": changed,
    "loose": lambda track: by_moving(track, small_files(track), "training"),
}
SMALL_FILES = ("folder", "changed", "loose")


def line_of(row: str, results: list[Result]) -> str:
    ratios = sorted(ours.seconds / theirs.seconds for theirs, ours in results)
    theirs, ours = (Cost(*map(statistics.median, zip(*costs, strict=True))) for costs in zip(*results, strict=True))
    wire = f"; on the wire {ours.wire_bytes / 1e6:.2f} and {theirs.wire_bytes / 1e6:.2f} MB"
    return (
        f"{row:10} ratio {statistics.median(ratios):5.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f}, n={len(ratios)}); "
        f"spore {ours.seconds:.2f} s, CPU {ours.cpu_seconds:.1f} s, idle after {ours.idle_seconds:.1f} s; "
        f"rsync {theirs.seconds:.2f} s, CPU {theirs.cpu_seconds:.1f} s{wire * bool(ours.wire_bytes)}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help="all by default")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--receivers", type=int, choices=(1, 2), default=2)
    parser.add_argument("--mbit", type=int, default=0, help="each machine's uplink, such as 1000 or 200")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the large sizes and the number of files")
    options = parser.parse_args()
    if unknown := [row for row in options.rows if row not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; there are {', '.join(ROWS)}")
    if options.rounds < 1 or options.scale <= 0 or (options.mbit and os.geteuid()):
        parser.error("--rounds and --scale must be positive, and --mbit needs root")
    link = f"{options.mbit} Mbit/s" if options.mbit else "loopback"
    print(f"receivers: {options.receivers}, {link}, scale {options.scale:g}, load {os.getloadavg()[0]:.1f}", flush=True)
    with ExitStack() as last:  # small files are deleted last, because deletions slow down the creation of files
        for row in options.rows or ROWS:
            results = []
            for number in range(options.rounds):
                with ExitStack() as stack:
                    scratch = tempfile.TemporaryDirectory(prefix="spore-race-", dir=os.environ.get("SPORE_BENCH_DIR"))
                    base = Path((last if row in SMALL_FILES else stack).enter_context(scratch))
                    results.append(ROWS[row](stack.enter_context(track_in(base, row, options, number))))
            print(line_of(row, results), flush=True)


if __name__ == "__main__":
    main()
