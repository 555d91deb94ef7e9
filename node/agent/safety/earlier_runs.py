"""Finds the directories of runs that this node does not know, such as those from before its container was replaced.

`spore run` leaves a record in a parent of each `--dir`, so the records stay on the volume with the files.
"""

from __future__ import annotations

import json
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from node.agent.safety.nodes import other_nodes
from node.capture.watch.registry import FILE_NAME, RegistryError, read_registrations
from node.saves.formats import DamagedError, read_whole
from node.saves.private_directory import RUN_LABEL, served_by
from storage.snapshots.entries import ASIDE


def runs_near(folders: Iterable[str], data: Path) -> dict[str, str]:
    """Return the watch of each directory that is recorded in one of `folders` or their parents. Blocks.

    The nodes that `safe` asks together with the one in `data` answer for their own directories. Raises OSError.
    """
    bases = {base for folder in map(Path, folders) for base in (folder, *folder.parents)}
    found = {}
    for base in bases:
        for place in _records_in(base):
            folder = served_by(place)
            if folder is None or not folder.is_relative_to(base):
                continue
            with suppress(DamagedError, ValueError, TypeError, KeyError):  # an input's directory has no such label
                label = json.loads(read_whole(place / RUN_LABEL))
                found[str(folder)] = str(label["watch"] or label["run"])
    for node in other_nodes(data):
        with suppress(RegistryError):
            for registration in read_registrations(node / FILE_NAME):
                found.pop(registration.path, None)
    return found


def _records_in(base: Path) -> list[Path]:
    """List the private directories in `base`. Anybody could have written those in a directory such as /tmp."""
    with suppress(OSError, ValueError):
        if not base.stat().st_mode & stat.S_ISVTX:
            return list((base / ASIDE).iterdir())
    return []
