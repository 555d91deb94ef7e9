"""Delivers weights from slime or miles trainers to their SGLang engines, without a shared directory.

Both write each version as `weight_v<six digits>`, call `post_write` on every rank, and call `pre_read` in each engine
(slime: update_weight/update_weight_from_disk.py; miles: update_weight_from_distributed/delta.py). These hooks take no
settings, so $SPORE_WEIGHTS gives the name prefix of the versions on both sides.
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
from spore.hooks import shares
from spore.hooks.ranks import Ranks
from spore.hooks.runs import lock_folder

VARIABLE = "SPORE_WEIGHTS"
VERSION = r"weight_v\d+"
APPEAR_SECONDS = 120.0  # timeout for a version to become known; that usually takes under a second
POLL_SECONDS = 0.1
MARKERS = ".spore-fetched"  # in the engine's directory: one marker file per version, containing its name prefix


def post_write(args: Any, version_dir: str, rollout_engines: Any) -> None:
    """Store the version that the ranks have just written under one name."""
    folder = Path(os.path.abspath(_path("post_write", version_dir)))
    if not re.fullmatch(VERSION, folder.name):
        if not any(folder.glob("[!.]*")):
            return  # rank 0 alone also calls this hook after it empties the directory
        raise _not_understood("post_write", f"{folder} has files, but is not named like weight_v000001")
    name, ranks = f"{_prefix()}/{folder.name}", Ranks()

    def work() -> None:
        kind, _, below = name.partition("/")
        ranks.first(lambda: _require_new(name))
        shares.store(ranks, folder, name, lambda: api.put(folder, kind=kind, name=below, rotated=True), None)

    ranks.now(work)


def pre_read(source_dir: str, target_version: int) -> None:
    """Download this version into the engine's directory, with the earlier versions that its delta depends on."""
    source, prefix = _path("pre_read", source_dir), _prefix()
    if type(target_version) is not int or target_version < 0:
        raise _not_understood("pre_read", f"{target_version!r} is not a version number")
    with lock_folder(source / MARKERS):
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
        for folder in reversed(fetched):  # oldest first: a marker means that all its dependencies are present
            (source / MARKERS / folder.name).write_text(prefix)


def _path(hook: str, given: object) -> Path:
    if not isinstance(given, (str, os.PathLike)):
        raise _not_understood(hook, f"it got a {type(given).__name__} where it expects a directory")
    return Path(given)


def _not_understood(hook: str, why: str) -> api.Refused:
    return api.Refused(
        f"spore.hooks.slime.{hook} does not understand this call: {why}; no weights were delivered, so use a release "
        "of slime or miles that the Python reference describes"
    )


def _prefix() -> str:
    prefix = os.environ.get(VARIABLE, "").strip().strip("/")
    if "/" not in prefix:
        raise api.Refused(f"set ${VARIABLE} to KIND/RUN, like weights/run7, for the trainers and for the engines")
    return prefix


def _require_new(name: str) -> None:
    """Reject an existing name: runs count from 1, so an engine could load an old run's."""
    if api.ls(escape(name)):
        raise api.Refused(f"{name} already exists from an earlier run; give each run its own ${VARIABLE}")


def _is_here(folder: Path, prefix: str) -> bool:
    marker = folder.with_name(MARKERS) / folder.name
    return folder.is_dir() and marker.exists() and marker.read_text() == prefix


def _fetch(name: str, folder: Path) -> None:
    """Wait for a version and download it. Only then replace `folder`, which may hold another run's files."""
    temp_file, until = folder.with_name(MARKERS) / "coming", time.monotonic() + APPEAR_SECONDS
    shutil.rmtree(temp_file, ignore_errors=True)
    while not api.ls(escape(name)):
        if time.monotonic() > until:
            raise api.NotFound(f"{name} did not appear; check the trainers' ${VARIABLE} and that their node is up")
        pause(POLL_SECONDS)
    api.get(name, temp_file)
    shutil.rmtree(folder, ignore_errors=True)
    temp_file.rename(folder)


def _is_delta(folder: Path) -> bool:
    """Whether a weights directory holds a delta, by the same test that the inference engine uses."""
    with suppress(FileNotFoundError):
        return "delta_encoding" in json.loads((folder / "model.safetensors.index.json").read_text()).get("metadata", {})
    return False


def _remove_before(whole: Path) -> None:
    """Delete the versions older than a full (non-delta) one, except the last, which an engine may still be loading."""
    older = sorted(marker for marker in whole.with_name(MARKERS).glob("weight_v*") if marker.name < whole.name)
    for marker in older[:-1]:
        marker.unlink()
        shutil.rmtree(whole.with_name(marker.name), ignore_errors=True)
