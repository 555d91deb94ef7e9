"""Records a run's last attempt on the run's volume, because a stopped container may lose its data directory.

The label says which snapshots the attempt continued, and when it ran. A killed attempt cannot record its end. Every
attempt therefore touches a heartbeat file (ALIVE) in the run's private directory (`node.saves.private_directory`). The
mtime of that file comes from the volume's clock, like the mtimes of the run's files.

In this module, `folder` is the run's directory, `data` is the agent's data directory, and `name` is the watch's name.
"""

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from node.base.host.process_status import START_TICKS, stat_fields
from node.saves.attempts import confirmed_attempt, repeating
from node.saves.labels import read_record, write_record
from node.saves.private_directory import ALIVE, private_directory
from node.saves.provenance import Provenance
from protocol.composites import Position
from protocol.runs.local_files import Directory, Lineage

LABEL = "attempt"
ALIVE_SECONDS = 0.5  # between heartbeats; each may be a request to a file server
LAST_WRITE_NS = 10**9  # a killed attempt may have written for this long after its last heartbeat


@dataclass(frozen=True, slots=True)
class AttemptLabel:
    """The last attempt in a directory. See `Lineage` for `watch`, `generation` and `ancestors`."""

    name: str = ""  # of the watch
    watch: str = ""
    generation: int = 0
    ancestors: dict[str, int] = field(default_factory=dict)
    began_ns: int = 0  # the start of the run's first attempt in this directory, whose saves may still be the newest
    ended_ns: int = 0  # 0 while the attempt is running, and if it was killed
    recorded_ns: int = 0  # the start of this attempt, by its machine's clock instead of the volume's

    @staticmethod
    def read(folder: Path, data: Path, name: str) -> AttemptLabel:
        """Return the label of the watch `name`. Return a blank one if it is missing, damaged or another run's."""
        label = read_record(folder, data, LABEL, AttemptLabel())
        with suppress(ValueError, TypeError, OverflowError):
            if label is not None and label.name == name:
                return replace(label, ancestors={epoch: int(last) for epoch, last in label.ancestors.items()})
        return AttemptLabel()

    @staticmethod
    def last_write_ns(folder: Path, data: Path) -> int:
        """Return the latest time at which any run may have written to a directory, or 0 if it has no label."""
        label = read_record(folder, data, LABEL, AttemptLabel())
        if label is None or not label.name:
            return 0
        return label.ended_ns or label._killed_by_ns(folder, data)

    def write(self, folder: Path, data: Path) -> None:
        write_record(folder, data, LABEL, self)

    def relation_to(self, row: Mapping[str, Any], folder: Path, data: Path) -> Directory:
        """Return whether the directory continues a snapshot or is superseded by it, and when its attempts ran.

        `row` is the agent's description of the snapshot. The result is blank if the label is, or if the row has no
        lineage fields.
        """
        position = Position.parse(row["snapshot"])
        if not self.name or position is None or "watch" not in row:
            return Directory()
        ended_ns = self.ended_ns or self._killed_by_ns(folder, data)
        attempt = confirmed_attempt(folder, data, self.began_ns, ended_ns)
        lineage = Lineage(self.watch, self.generation, self.ancestors)
        return lineage.remembered(attempt, position, row["watch"], row["generation"])

    def _killed_by_ns(self, folder: Path, data: Path) -> int:
        """Return the latest time at which a killed attempt may have written. The first available bound is used:

        1. Its last heartbeat, plus LAST_WRITE_NS.
        2. The start of this container or machine, if the attempt began before that. The heartbeat file is lost with the
           old container if the run's directory is a mount point, because the private directory is then off the volume.
        3. The current time.
        """
        with suppress(OSError):
            return os.stat(private_directory(folder, data) / ALIVE).st_mtime_ns + LAST_WRITE_NS
        with suppress(OSError):
            init_start_ticks = int(stat_fields(1)[START_TICKS])  # when process 1 started, counted from the boot
            booted_ns = time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
            started_ns = booted_ns + init_start_ticks * 10**9 // os.sysconf("SC_CLK_TCK")
            if started_ns > self.recorded_ns:
                return started_ns
        return time.time_ns()


@contextmanager
def labelling(folder: Path, data: Path, name: str, lineage: Mapping[str, Any]) -> Iterator[None]:
    """Record an attempt on its volume for as long as the context lasts. A failure to write is ignored."""
    alive = private_directory(folder, data) / ALIVE

    def touch() -> int:
        """Write a heartbeat, and return the volume's time. If that fails, return this machine's time."""
        with suppress(OSError):  # truncation also works where `utime` is refused
            os.close(os.open(alive, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644))
            return alive.stat().st_mtime_ns
        return time.time_ns()

    now_ns = touch()
    began_ns = AttemptLabel.read(folder, data, name).began_ns or now_ns
    label = AttemptLabel(
        name=name,
        watch=lineage["watch"],
        generation=lineage["generation"],
        ancestors=lineage["ancestors"],
        began_ns=began_ns,
        recorded_ns=time.time_ns(),
    )
    label.write(folder, data)

    def end() -> None:
        if AttemptLabel.read(folder, data, name) == label:  # a later attempt may have overwritten the label
            replace(label, ended_ns=touch()).write(folder, data)

    with repeating(touch, ALIVE_SECONDS, end):
        yield


def release(folder: Path, data: Path, name: str, has_other_files: bool) -> None:
    """Record that the user has restored `name` into a directory, so that a run with another name may fork from it.

    `has_other_files` means that the directory may have files that are not from the snapshot. In that case, the attempt
    label stays, and so does the `Provenance` of another run.
    """
    run = name.partition("/")[0]
    earlier = Provenance.read(folder, data)
    if not has_other_files or earlier is None or earlier.run == run:
        Provenance(run, is_released=True).write(folder, data)
    if not has_other_files:
        AttemptLabel().write(folder, data)
