"""The process of a live mirror, in a terminal or in the background: it says what happens, and heeds the registry."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from node.ipc.errors import CommandError
from node.mirror.destination import Lane, listed
from node.mirror.endpoint.sender import Outcome
from node.mirror.mirror import Mirror
from node.mirror.registry import Registered
from node.render.text import Fields, plain
from node.workflows.mirror_output import place_of, remarks, summed

TICK_SECONDS = 0.5
NODES_TICKS = 6  # between questions which nodes there are
LOG_BYTES_MAX = 8 << 20  # then it begins anew: some 80,000 saves


def main() -> None:
    """Started by `Registered.start`, which waits only for the first of these two processes."""
    if os.fork():
        os._exit(0)
    os.setsid()
    registered = Registered(Path(sys.argv[1]))
    for _ in statuses(registered, take_over=bool(sys.argv[2:])):
        if os.fstat(1).st_size > LOG_BYTES_MAX:
            os.ftruncate(1, 0)


def statuses(registered: Registered, take_over: bool) -> Iterator[Fields]:
    """Run a mirror until its plan is removed; how it stands, whenever that has changed."""
    mirror = Mirror(registered.plan(), take_over=take_over)
    watchers = [threading.Thread(target=source.watch, daemon=True) for source in mirror.sources]
    for watcher in watchers:
        watcher.start()
    told: Fields = {"notes": []}
    for tick in count():
        if not registered.file.exists():
            return
        if not all(watcher.is_alive() for watcher in watchers):
            raise CommandError("the mirror has ended, since it does not hear of changes any more")
        paused = registered.paused.exists()
        if tick % NODES_TICKS == 0:
            mirror.follow_nodes(_tell, paused)
        for lane in mirror.lanes:
            lane.pause(paused)
        status: Fields = {"state": "paused" if paused else "running", "pid": os.getpid(), "notes": list(mirror.notes())}
        status["destinations"] = mirror.facts()
        if status != told:
            registered.write_status(status)
            for message in set(status["notes"]) - set(told["notes"]):
                _say(message)
            told = status
            yield status
        time.sleep(TICK_SECONDS)


def _tell(lane: Lane, outcome: Outcome | None) -> None:
    place = place_of({"host": lane.address.host, "path": lane.path})
    if outcome is None:
        _say(f"{place}  {lane.state}: {lane.why}")
        return
    facts = listed(outcome)
    one = "{change}: {path}".format(**facts["changes"][0]) if len(facts["changes"]) == 1 else ""
    _say(f"{place}  {one or summed(facts['changes'])}", *remarks(facts))


def _say(line: str, *more: str) -> None:
    with suppress(OSError):  # a full disk, or a closed pipe, ends no mirror
        os.write(1, "\n".join([f"{time.strftime('%H:%M:%S')} {plain(line)}", *more, ""]).encode())
