"""Compares spore with rsync over SSH across a long link that loses packets. Needs root, vde-switch and vde-wirefilter.

Each machine is a network namespace. Machine `a` is 150 ms from the holders `b` and `c`, and its link loses 0.1% of the
packets in each direction. It is a member, or with `--guest` a guest. The rows are:

    upload     `spore watch --wait` of a directory with one large file, beside one rsync to each holder
    download   `spore restore` of such a directory that `b` watches, beside one rsync from `b`

The filter handles each packet in user space and needs much of a core, so compare with `--round-trip 0 --loss 0`.
"""

import argparse
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.benchmarks.bench_race import AGENT_PORT, SSH_PORT, Track, large_file
from tests.support.clusters.delays import distant
from tests.support.clusters.guests import enrol, scope_of
from tests.support.clusters.netns import Machines, spread
from tests.support.servers.sshd import sshd_in

HOLDERS = "bc"


@contextmanager
def track_in(base: Path, options: argparse.Namespace) -> Iterator[Track]:
    made = Machines(["a", *HOLDERS], "10.91")
    with ExitStack() as stack:
        stack.callback(made.remove)
        made.make()
        stack.enter_context(distant(made, "a", base, options.round_trip, options.loss))
        for node in made.nodes if options.congestion else ():
            subnet = made.address(node).rpartition(".")[0] + ".0/24"
            made.run(node, "ip", "route", "replace", subnet, "dev", "eth0", "congctl", options.congestion)
        members = HOLDERS if options.guest else f"{HOLDERS}a"
        hosts: dict[str, dict[str, object]] = {
            name: {"provider": name, "address": f"{made.address(name)}:{AGENT_PORT}"} for name in members
        }
        if not options.guest:
            hosts["a"]["excluded"] = True  # so that it has no replica of what it downloads
        hosts["b"]["min_copies"] = 1  # only `c` can hold a copy of its data
        fleet = stack.enter_context(LocalFleet(base / "fleet", hosts))
        if options.guest:
            enrol(fleet, "a", scope_of(read=["down/*"], write=["up/*"]))
        spread(fleet, made)
        sshds = {}
        for name in HOLDERS:
            daemon = sshd_in(base / f"sshd-{name}", made.address(name), made.inside(name), SSH_PORT)
            sshds[name] = made.address(name), stack.enter_context(daemon)
        fleet.start()
        fleet.until(lambda: fleet.ask("a", "status")["members"]["alive"] > len(HOLDERS), "the agents are connected")
        yield Track(base, fleet, HOLDERS, sshds, 1.0, False, made)


def timed(track: Track, work: Callable[[], object]) -> str:
    """Return the time of some work, and the bytes that the distant machine sent and received."""
    before = link_mib(track)
    began = time.perf_counter()
    work()
    seconds = time.perf_counter() - began
    sent, received = (now - then for now, then in zip(link_mib(track), before, strict=True))
    return f"{seconds:.1f} s; sent {sent:.0f} MiB, received {received:.0f} MiB"


def link_mib(track: Track) -> list[float]:
    assert track.machines is not None
    counters = [f"/sys/class/net/eth0/statistics/{way}_bytes" for way in ("tx", "rx")]
    return [int(count) / 2**20 for count in track.machines.run("a", "cat", *counters).split()]


def upload(track: Track, size: int, with_rsync: bool) -> None:
    source = large_file(track.base / "up/weights.dat", size).parent
    print("upload    spore", timed(track, lambda: track.spore("a", "watch", source, "--name", "up", "--wait")))
    if with_rsync:
        print("upload    rsync", timed(track, lambda: track.rsync_out(source)))


def download(track: Track, size: int, with_rsync: bool) -> None:
    source, back = large_file(track.base / "down/weights.dat", size).parent, track.base / "back"
    track.spore("b", "watch", source, "--name", "down", "--wait")
    time.sleep(2)  # for the records to reach `a`
    print("download  spore", timed(track, lambda: track.spore("a", "restore", "down", back)))
    subprocess.run(["cmp", source / "weights.dat", back / "weights.dat"], check=True)
    if with_rsync:
        print("download  rsync", timed(track, lambda: track.rsync("a", ("b", f"{{}}:{source}", f"{back}-rsync/"))))


ROWS = {"upload": upload, "download": download}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help="all by default")
    parser.add_argument("--mib", type=int, default=512)
    parser.add_argument("--round-trip", type=int, default=150, metavar="MS")
    parser.add_argument("--loss", type=float, default=0.1, metavar="PERCENT")
    parser.add_argument("--congestion", default="", help="the machines' congestion control, such as cubic")
    parser.add_argument("--guest", action="store_true")
    parser.add_argument("--without-rsync", action="store_true")
    options = parser.parse_args()
    if os.geteuid() or not set(options.rows) <= ROWS.keys():
        parser.error(f"run this as root, with rows among {', '.join(ROWS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the agents and namespaces are removed
    scratch = tempfile.TemporaryDirectory(prefix="spore-distance-", dir=os.environ.get("SPORE_BENCH_DIR"))
    with scratch as base, track_in(Path(base), options) as track:
        for row in options.rows or ROWS:
            ROWS[row](track, options.mib << 20, not options.without_rsync)


if __name__ == "__main__":
    main()
