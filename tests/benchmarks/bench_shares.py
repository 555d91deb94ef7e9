"""Benchmarks multi-host checkpoints. Each agent has its own network namespace and a 200 Mbit/s uplink. Needs root.

Four hosts save 256 MiB each, and eight other nodes hold it. With `resume`, that is a real torch.distributed.checkpoint
with AdamW's state, and otherwise a random file per host.

    one       one host's 256 MiB: seconds to the first remote copy and to the second
    four      all four hosts at once. The bound for both copies is size / uplink, because the holders can forward
    resume    after `four`, the hosts are killed and 4, 3 and 2 ranks load the checkpoint on new nodes: the bytes that
              those nodes receive, with all headers, divided by the bytes of the items in DCP's plans
    rank0     the three other hosts send their files to the first at once over TCP, which then puts the directory

Times run from the first request to the response of `wait`, and include hashing. Every run has a new cluster. Prints
every run and the medians, and asserts only that the ranks loaded the right values.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "client"))

import spore
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.guests import enrol, scope_of
from tests.support.clusters.netns import Machines, spread
from tests.support.programs.resharding import Ranks, ranks_of

HOSTS, HOLDERS, READERS = ([f"{word}{n}" for n in range(count)] for word, count in (("h", 4), ("s", 8), ("r", 4)))
LAYERS, ROW_BYTES = 85, 12_000  # see `ranks_of`
PORT, GATHER_PORT = 7946, 7950
SECONDS_MAX = 600.0
ROUTING = {"settle_seconds": 0.3, "gossip_interval_seconds": 5}
SEND = "import socket, sys; socket.create_connection((sys.argv[1], sys.argv[2])).sendfile(open(sys.argv[3], 'rb'))"
RECEIVE = """
import shutil, socket, sys
with socket.create_server((sys.argv[1], int(sys.argv[2]))) as server, open(sys.argv[3], "wb") as file:
    print(flush=True)
    shutil.copyfileobj(server.accept()[0].makefile("rb"), file)
"""

Figures = dict[str, float]


@dataclass(frozen=True)
class Bench:
    """One cluster. `size` is the bytes of one host, and `saved` has each host's directory of the checkpoint."""

    fleet: LocalFleet
    made: Machines
    ranks: Ranks | None
    saved: Sequence[Path]
    size: int
    bits: int

    def one(self) -> Figures:
        return self._shared("one", [self._random("one/weights")])

    def four(self) -> Figures:
        figures = self._shared("four", self.saved or [self._random(f"four-{host}/{host}") for host in HOSTS])
        return figures | {"four: two copies / bound": figures["four: two copies"] / (self.size * 8 / self.bits)}

    def rank0(self) -> Figures:
        folders = [self._random(f"rank0-{host}/weights") for host in HOSTS]
        began = time.monotonic()
        with ThreadPoolExecutor(len(HOSTS)) as threads:
            list(threads.map(lambda number: self._gather(number, folders), range(1, len(HOSTS))))
        gathered = time.monotonic() - began
        name = spore.put(folders[0], kind="checkpoint", name="rank0/step-1", directory=self._node("h0")).name
        return {"rank0: gathered": gathered, **self._copies("rank0", name, began)}

    def resume(self) -> Figures:
        fleet, name, figures = self.fleet, "checkpoint/four/step-1", Figures()
        for host in HOSTS:
            fleet.kill(host)
        for reader in READERS:  # guests store no replicas, so all that they receive is for the ranks
            enrol(fleet, reader, scope_of(read=["checkpoint/*"]))
        spread(fleet, self.made)
        fleet.start(*READERS)
        fleet.until(lambda: all(self._is_ready(reader, name) for reader in READERS), "the readers know it", 120)
        for world in (4, 3, 2):
            before, nodes = self._received_bytes(), [self._node(reader) for reader in READERS]
            results = self.ranks("load", world, names=[name] * world, nodes=nodes)
            assert all(each.get("equal") for each in results), results
            received, planned = self._received_bytes() - before, sum(each["bytes"] for each in results)
            figures |= {
                f"{world} ranks: MiB read": planned / 2**20,
                f"{world} ranks: fetched / read": received / planned,
            }
        return figures

    def _is_ready(self, node: str, name: str) -> bool:
        down = {peer["node"] for peer in self.fleet.ask(node, "peers") if peer["state"] != "alive"}
        return down >= set(HOSTS) and (self.fleet.where(node, name) or {}).get("copies", 0) >= 2

    def _node(self, name: str) -> Path:
        return self.fleet.nodes[name].folder

    def _random(self, path: str) -> Path:
        file = self.fleet.folder / path
        file.parent.mkdir()
        file.write_bytes(os.urandom(self.size))
        return file.parent

    def _shared(self, run: str, folders: Sequence[Path]) -> Figures:
        """Share each directory from its host, as the hooks do."""
        name, count = f"checkpoint/{run}/step-1", len(folders)

        def share(host: int) -> None:
            job = {"id": run, "host": host, "hosts": count, "ranks": [host], "world": count, "nodes": HOSTS}
            where = {"path": str(folders[host]), "inode": folders[host].stat().st_ino}
            self.fleet.ask(HOSTS[host], "share", name=name, job=job, save="1", **where)

        os.sync()
        began = time.monotonic()
        with ThreadPoolExecutor(count) as threads:
            list(threads.map(share, range(count)))
        return self._copies(run, name, began)

    def _copies(self, run: str, name: str, began: float) -> Figures:
        figures = {f"{run}: accepted": time.monotonic() - began}
        for copies, label in ((1, "first copy"), (2, "two copies")):
            spore.wait(name, copies, timeout=SECONDS_MAX, directory=self._node("h0"))
            figures[f"{run}: {label}"] = time.monotonic() - began
        return figures

    def _gather(self, number: int, folders: Sequence[Path]) -> None:
        python, address = (sys.executable, "-S", "-c"), (self.made.address("h0"), str(GATHER_PORT + number))
        receiving = [*self.made.inside("h0"), *python, RECEIVE, *address, folders[0] / f"weights-{number}"]
        with subprocess.Popen(receiving, stdout=subprocess.PIPE) as receiver:
            try:
                assert receiver.stdout.readline()
                sending = [*self.made.inside(HOSTS[number]), *python, SEND, *address, folders[number] / "weights"]
                subprocess.run(sending, check=True)
                assert receiver.wait(SECONDS_MAX) == 0
            finally:
                receiver.kill()

    def _received_bytes(self) -> int:
        return sum(int(self.made.run(node, "cat", "/sys/class/net/eth0/statistics/rx_bytes")) for node in READERS)


@contextmanager
def cluster(folder: Path, bits: int) -> Iterator[tuple[LocalFleet, Machines]]:
    made = Machines([*HOLDERS, *HOSTS, *READERS], "10.94")
    try:
        made.make()
        hosts = {name: {"address": f"{made.address(name)}:{PORT}", "provider": "local"} for name in (*HOLDERS, *HOSTS)}
        with LocalFleet(folder, hosts, ROUTING) as fleet:
            spread(fleet, made)
            fleet.start()
            fleet.until(fleet.meshed, "the agents are connected", 120)
            for name in made.nodes:
                made.limit(name, f"{bits}bit")
            yield fleet, made
    finally:
        made.remove()
        shutil.rmtree(folder, ignore_errors=True)


def measured(bench: Bench, what: Sequence[str]) -> Figures:
    figures = Figures()
    parts: dict[str, Callable[[], Figures]] = {"one": bench.one, "four": bench.four, "rank0": bench.rank0}
    for name, part in (*parts.items(), ("resume", bench.resume)):
        if name in what or (name == "four" and "resume" in what):
            figures |= (found := part())
            print(json.dumps({key: round(value, 3) for key, value in found.items()}), flush=True)
            print(f"load {os.getloadavg()[0]:.1f}", flush=True)
    for run in ("four", "rank0"):
        if {"one: first copy", f"{run}: first copy"} <= figures.keys():
            figures[f"{run} / one"] = figures[f"{run}: first copy"] / figures["one: first copy"]
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="*", default=["one", "four", "rank0", "resume"])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--base", type=Path, default=None, help="parent of the data, which takes 36 times --mib")
    parser.add_argument("--mib", type=int, default=256, help="size of each host's files")
    parser.add_argument("--mbit", type=int, default=200, help="bandwidth of each uplink")
    chosen = parser.parse_args()
    if os.geteuid() != 0:
        raise SystemExit("network namespaces need root")
    size, bits, runs = chosen.mib << 20, chosen.mbit * 1_000_000, []
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}; size / uplink is {size * 8 / bits:.2f} s")
    rows = max(1, size // (LAYERS * ROW_BYTES)) * len(HOSTS)
    program = ranks_of(LAYERS, rows) if "resume" in chosen.what else nullcontext()
    with tempfile.TemporaryDirectory(prefix="spore-shares-", dir=chosen.base) as base, program as ranks:
        saved = [Path(base, host, "step-1") for host in HOSTS] if ranks else []
        if ranks:
            ranks("save", len(HOSTS), folders=saved)
        for _ in range(chosen.runs):
            with cluster(Path(base, "cluster"), bits) as (fleet, made):
                runs.append(measured(Bench(fleet, made, ranks, saved, size, bits), chosen.what))
    print(f"medians of {len(runs)}, load {os.getloadavg()[0]:.1f}")
    for key in runs[0]:
        print(f"{key:28} {statistics.median(run[key] for run in runs):9.3f}")


if __name__ == "__main__":
    main()
