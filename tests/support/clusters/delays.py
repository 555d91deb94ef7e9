"""Delays and drops the packets of one simulated machine, with VDE's `wirefilter`. It needs no netem in the kernel."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.clusters.netns import SECONDS_MAX, Machines

QUEUE_PACKETS = 20_000  # Each tap device queues this many, so that no burst is lost while the filter waits.


@contextmanager
def distant(made: Machines, node: str, folder: Path, round_trip_ms: int, loss_percent: float) -> Iterator[None]:
    """Put a filter between a machine and the bridge. It loses `loss_percent` of the packets in each direction."""
    made.run("net", "ip", "link", "add", "distant", "up", "type", "bridge")
    made.run("net", "ip", "link", "set", f"v-{node}", "master", "distant")
    for tap, bridge in (("tap-a", "distant"), ("tap-b", "bridge")):
        made.run("net", "ip", "tuntap", "add", tap, "mode", "tap")
        made.run("net", "ip", "link", "set", tap, "master", bridge, "txqueuelen", str(QUEUE_PACKETS), "up")
    hub = folder / "hub"
    with ExitStack() as stack:
        stack.enter_context(_running(*made.inside("net"), "vde_switch", "--hub", "--tap", "tap-a", "--sock", str(hub)))
        deadline = time.monotonic() + SECONDS_MAX
        while not (hub / "ctl").exists():
            assert time.monotonic() < deadline, "vde_switch did not start"
            time.sleep(0.05)
        faults = ["-d", str(round_trip_ms // 2), "-l", str(loss_percent)]
        stack.enter_context(_running(*made.inside("net"), "wirefilter", "-v", f"{hub}:tap://tap-b", *faults))
        yield


@contextmanager
def _running(*command: str) -> Iterator[None]:
    """Run a VDE program. It also ends with this process, which closes its standard input."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            os.kill(process.pid, signal.SIGKILL)
