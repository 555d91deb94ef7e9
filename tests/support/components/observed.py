"""Observes a command in restored directories, as the watches of an attempt do."""

import os
from pathlib import Path

from node.capture.watch.read_probe import ReadProbe, observe
from node.capture.watch.terms import Choice
from node.capture.watch.trail import Trail
from tests.support.disks.trees import write

HOUR_NS = 3600 * 10**9


def restore(top: Path, *paths: str) -> None:
    """Write files whose times are an hour apart, in this order."""
    for number, path in enumerate(paths, 1):
        os.utime(write(top / path, b"restored"), ns=(0, number * HOUR_NS))


def probe_of(root: Path) -> ReadProbe:
    return ReadProbe(Trail(str(root)))


def observed(*roots: Path) -> ReadProbe:
    """Return the probe of the first directory. Its command starts now, and has a checkpoint to resume from."""
    probes = list(map(probe_of, roots))
    observe([(probe, {}) for probe in probes], Choice(["state"], is_required=True))
    return probes[0]


def state_of(probe: ReadProbe) -> str:
    probe.observation.poll()
    return probe.observation.verdict().state
