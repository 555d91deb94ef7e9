"""The process of a continuous mirror. It logs changes, and polls its control files for pause and stop requests."""

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from node.base.host.thread_errors import ignore_daemon_errors_at_exit
from node.base.ipc.errors import CommandError
from node.base.render.text import Fields, plain
from node.commands.workflows.mirror_output import place_of, remarks, summed
from node.copying.mirror.destination import DestinationSync, listed, warnings_of
from node.copying.mirror.endpoint.sender import Outcome
from node.copying.mirror.mirror import Mirror
from node.copying.mirror.overlays import is_bucket
from node.copying.mirror.plans import Plan
from node.copying.mirror.registry import Registered
from protocol.errors import Code, with_codes
from storage import presence
lazy from node.commands.workflows.mount_sync import MountSource

TICK_SECONDS = 0.5
NODES_TICKS = 6  # between refreshes of the node list
LOG_BYTES_MAX = 8 << 20  # about 80,000 saves; the log is then truncated


def main() -> None:
    """Daemonize and run the mirror. `Registered.start` runs this, and waits only for the parent process."""
    if os.fork():
        os._exit(0)
    os.setsid()
    ignore_daemon_errors_at_exit()
    registered = Registered(Path(sys.argv[1]))
    for _ in statuses(registered, take_over=bool(sys.argv[2:])):
        if os.fstat(1).st_size > LOG_BYTES_MAX:
            os.ftruncate(1, 0)


def mirror_of(plan: Plan, dry: bool, take_over: bool) -> Mirror:
    """Build a mirror. The code for buckets is imported only if it mounts one."""
    if not any(map(is_bucket, plan.pairs)):
        return Mirror(plan, dry, take_over)
    return Mirror(plan, dry, take_over, MountSource)


def statuses(registered: Registered, take_over: bool) -> Iterator[Fields]:
    """Run a mirror until its configuration file is removed, and yield its status whenever that changes."""
    mirror = mirror_of(registered.plan(), False, take_over)
    watchers = [threading.Thread(target=source.watch, daemon=True) for source in mirror.sources]
    for watcher in watchers:
        watcher.start()
    published: Fields = {"notes": []}
    for tick in count():
        if not presence.exists(registered.file):
            return
        if not all(watcher.is_alive() for watcher in watchers):
            raise CommandError("the mirror stopped because its file watcher failed", code=Code.IO_ERROR)
        paused = presence.exists(registered.paused)
        if tick % NODES_TICKS == 0:
            mirror.follow_nodes(_log_batch, paused)
        for destination in mirror.destinations:
            destination.pause(paused)
        status: Fields = {"state": "paused" if paused else "running", "pid": os.getpid(), "notes": list(mirror.notes())}
        status["destinations"] = mirror.facts()
        if status != published:
            registered.write_status(with_codes(status))
            for message in set(status["notes"]) - set(published["notes"]):
                _log(message)
            published = status
            yield status
        time.sleep(TICK_SECONDS)


def _log_batch(destination: DestinationSync, outcome: Outcome | None) -> None:
    place = place_of({"host": destination.address.host, "path": destination.path})
    if outcome is None:
        _log(f"{place}  {destination.state}: {destination.why}")
        return
    facts = listed(outcome) | {"warnings": warnings_of(destination.new_warnings())}
    one = "{change}: {path}".format(**facts["changes"][0]) if len(facts["changes"]) == 1 else ""
    _log(f"{place}  {one or summed(facts['changes'])}", *remarks(facts))


def _log(line: str, *more: str) -> None:
    with suppress(OSError):  # a full disk or a closed pipe must not stop the mirror
        os.write(1, "\n".join([f"{time.strftime('%H:%M:%S')} {plain(line)}", *more, ""]).encode())
