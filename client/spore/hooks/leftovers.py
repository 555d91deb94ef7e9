"""Tells the files that a rank has just saved from those that an earlier save, a replica or a download left there.

If a leftover counted as its host's own file, that host would resume from an earlier step than the others.
"""

from __future__ import annotations

import os
import re
import time
from bisect import bisect
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from spore.hooks.gathering import File

TICK_NS = 10_000_000  # file times come from a clock that lags by up to this much
NAMES_MAX, TIMES_MAX = 1_000, 16  # a script saves under few names again and again

# One rank of the job writes each of these.
_ONE_WRITER = re.compile(
    r"(?:.*/)?(?:__\d+[_.].*|\.metadata|(?:rng_state|random_states)_\d+\.\w+|.*(?:zero_pp|_world_size_\d+)_rank_\d.*)"
)

_stored_ns: dict[str, list[int]] = {}  # when this process last finished storing each name

Dated = Mapping[str, tuple[int, File]]  # by path: the file's age in saves, and the file


def note_stored(name: str) -> None:
    _stored_ns[name] = [*_stored_ns.pop(name, ()), time.time_ns() - TICK_NS][-TIMES_MAX:]
    for old in list(_stored_ns)[:-NAMES_MAX]:
        del _stored_ns[old]


def dated(name: str, files: Mapping[str, File]) -> Dated:
    """Add each file's age: how many saves of a name have ended since it was written. The process's start is one too.

    All ranks make the same calls, so their ages can be compared although their clocks differ.
    """
    times = sorted([_started_ns(), *_stored_ns.get(name, ())])
    return {path: (len(times) - bisect(times, file.mtime_ns), file) for path, file in files.items()}


def _started_ns() -> int:
    """Return when this process started, or 0 if the system does not say. See field 22 in proc_pid_stat(5)."""
    with suppress(OSError, ValueError, IndexError, AttributeError):
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
        running_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) - ticks * 10**9 // os.sysconf("SC_CLK_TCK")
        return time.time_ns() - running_ns - TICK_NS
    return 0


def without_leftovers(seen: Sequence[tuple[str, Dated]]) -> list[dict[str, File]]:
    """Return each rank's files, except those of which another rank has a later version.

    Each rank gives the last component of the path that it saved, which names the file if the path is no directory.
    """
    versions: dict[tuple[str, str], dict[File, tuple[int, int]]] = defaultdict(dict)
    for top, files in seen:
        for path, (age, file) in files.items():
            known = versions[path, "" if path else top]
            order = age, -file.mtime_ns if _ONE_WRITER.fullmatch(path) else 0
            known[file] = min(order, known.get(file, order))  # ranks that share a disk must decide alike
    newest = {key: min(known.values()) for key, known in versions.items()}

    def is_current(top: str, path: str, file: File) -> bool:
        key = path, "" if path else top
        return versions[key][file] == newest[key]

    return [{path: file for path, (_, file) in files.items() if is_current(top, path, file)} for top, files in seen]
