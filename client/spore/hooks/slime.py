"""Weights from the trainers of slime or miles to their SGLang engines, without a shared directory.

Both write each version as `weight_v<six digits>`, call `post_write` on every rank, and have each engine call `pre_read`
before it reads (slime: update_weight/update_weight_from_disk.py; miles: update_weight_from_distributed/delta.py). Their
hooks take no settings, so $SPORE_WEIGHTS says on both sides below which name the versions stand.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from contextlib import suppress
from glob import escape
from pathlib import Path
from typing import Any

from spore import api
from spore.connection import pause
from spore.hooks.ranks import Ranks
from spore.hooks.runs import locked

VARIABLE = "SPORE_WEIGHTS"
HEARD_SECONDS = 120.0  # until the news of a version has come, which usually takes a fraction of one
LOOK_SECONDS = 0.1
MARKS = ".spore-fetched"  # in an engine's directory: a file for each version, with the name that it came by


def post_write(args: Any, version_dir: str, rollout_engines: Any) -> None:
    """Put the version that the ranks have just written, as one folder."""
    folder = Path(os.path.abspath(version_dir))
    if not re.fullmatch(r"weight_v\d+", folder.name):
        return  # the first rank alone tells that it has emptied the directory
    name, ranks = f"{_prefix()}/{folder.name}", Ranks()

    def work() -> None:
        ranks.assemble(folder)
        ranks.first(lambda: _put(folder, name))

    ranks.now(work)


def pre_read(source_dir: str, target_version: int) -> None:
    """Bring this version into the engine's directory, and those before it of which it is a delta."""
    source, prefix = Path(source_dir), _prefix()
    with locked(source / MARKS):
        fetched: list[Path] = []
        for number in range(target_version, 0, -1):
            folder = source / f"weight_v{number:06d}"
            if _is_here(folder, prefix):
                break
            _fetch(f"{prefix}/{folder.name}", folder)
            fetched.append(folder)
            if not _is_delta(folder):
                _remove_before(folder)
                break
        for folder in reversed(fetched):  # the oldest first: a mark says that all that its version needs is here
            (source / MARKS / folder.name).write_text(prefix)


def _prefix() -> str:
    prefix = os.environ.get(VARIABLE, "").strip().strip("/")
    if "/" not in prefix:
        raise api.Refused(f"set ${VARIABLE} to KIND/RUN, as weights/run7, for the trainers and for the engines")
    return prefix


def _put(folder: Path, name: str) -> None:
    """Numbers begin at 1 in every run: an engine could not tell a new version from that of the run before."""
    if api.ls(escape(name)):
        raise api.Refused(f"{name} is there from an earlier run; give each run its own ${VARIABLE}")
    kind, _, below = name.partition("/")
    api.put(folder, kind=kind, name=below, rotated=True)


def _is_here(folder: Path, prefix: str) -> bool:
    mark = folder.with_name(MARKS) / folder.name
    return folder.is_dir() and mark.exists() and mark.read_text() == prefix


def _fetch(name: str, folder: Path) -> None:
    """What lies under its name is of another run, or the trainer's own of this one: it goes once ours is whole."""
    temp_file, until = folder.with_name(MARKS) / "coming", time.monotonic() + HEARD_SECONDS
    shutil.rmtree(temp_file, ignore_errors=True)
    while not api.ls(escape(name)):
        if time.monotonic() > until:
            raise api.NotFound(f"there is no {name}; do the trainers have the same ${VARIABLE}, and a node that is up?")
        pause(LOOK_SECONDS)
    api.get(name, temp_file)
    shutil.rmtree(folder, ignore_errors=True)
    temp_file.rename(folder)


def _is_delta(folder: Path) -> bool:
    """As the engine tells it, in the `pull` that calls `pre_read`."""
    with suppress(FileNotFoundError):
        return "delta_encoding" in json.loads((folder / "model.safetensors.index.json").read_text()).get("metadata", {})
    return False


def _remove_before(whole: Path) -> None:
    """Nobody reads older ones than a full version again. The one just before it may still be loading."""
    for mark in sorted(mark for mark in whole.with_name(MARKS).glob("weight_v*") if mark.name < whole.name)[:-1]:
        mark.unlink()
        shutil.rmtree(whole.with_name(mark.name), ignore_errors=True)
