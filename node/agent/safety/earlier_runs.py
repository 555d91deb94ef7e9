"""Finds the directories of runs that this node does not know, such as those from before its container was replaced.

`spore run` leaves a record in a parent of each `--dir`, so the records stay on the volume with the files. A `--dir`
that is a mount point keeps only its extended attribute.
"""

from __future__ import annotations

import json
import os
import stat
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from node.agent.safety.nodes import other_nodes
from node.capture.watch.registry import FILE_NAME, RegistryError, read_registrations
from node.saves.formats import DamagedError, read_whole
from node.saves.private_directory import ALIVE, LABEL_PREFIX, RUN_LABEL, private_directory, served_by
from storage.mounts import network_file_system
from storage.portable.walk import walk
from storage.snapshots.entries import ASIDE

ALIVE_SECONDS_MAX = 5.0  # ten signs of life; with a larger clock error, a live run is checked like an ended one
_NO_LABEL = (OSError, DamagedError, ValueError, TypeError, KeyError)


def runs_near(project: str, own: Iterable[str], data: Path) -> dict[str, str]:
    """Return the watch of each directory that is recorded around `project`, or above the `own` directories. Blocks.

    The nodes that `safe` asks together with the one in `data` answer for their own directories. Raises OSError.
    """
    bases = {base for folder in map(Path, (project, *own)) for base in (folder, *folder.parents)}
    if project != "/":
        bases.update(_subdirectories(Path(project), Path(project)))
    found = {}
    for base in bases:
        with suppress(*_NO_LABEL):
            if watch := json.loads(os.getxattr(base, LABEL_PREFIX + RUN_LABEL))["watch"]:
                found[str(base)] = str(watch)
        for place in _subdirectories(base / ASIDE, base):
            folder = served_by(place)
            if folder is None or not folder.is_relative_to(base):
                continue
            with suppress(*_NO_LABEL):  # an input's directory has no such label
                label = json.loads(read_whole(place / RUN_LABEL))
                found[str(folder)] = str(label["watch"] or label["run"])
    for node in other_nodes(data):
        with suppress(RegistryError):
            for registration in read_registrations(node / FILE_NAME):
                found.pop(registration.path, None)
    return {path: watch for path, watch in found.items() if not _is_live_on_file_server(Path(path), data)}


def _subdirectories(folder: Path, base: Path) -> list[Path]:
    """List the directories in `folder`, unless anybody could have made them because `base` is like /tmp."""
    with suppress(OSError, ValueError):
        if not base.stat().st_mode & stat.S_ISVTX:
            entries = walk(folder, enters=lambda _: False)
            return [folder / name for name, entry in entries if entry.is_dir(follow_symlinks=False)]
    return []


def _is_live_on_file_server(folder: Path, data: Path) -> bool:
    """Whether an attempt is writing a shared directory now. Its own node protects it, and no snapshot would match."""
    with suppress(OSError, DamagedError):
        if network_file_system(folder):
            alive = private_directory(folder, data) / ALIVE
            read_whole(alive)  # opening it renews the cached times; see "close-to-open" in nfs(5)
            return abs(time.time() - alive.stat().st_mtime) < ALIVE_SECONDS_MAX
    return False
