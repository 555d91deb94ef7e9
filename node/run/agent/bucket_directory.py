"""Checks and creates the directory of `spore run --to DIRECTORY`. No other command or agent creates one."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from node.ipc.errors import EXIT_USAGE, CommandError
from node.objectstore.locations import OWN_FOLDER, VOLUME, directory_in, directory_location
from node.run.messages import say
from node.workflows.errors import usage_errors
from protocol.errors import Code
from storage.mounts import is_in_memory, is_on_fuse, network_file_system

if TYPE_CHECKING:
    from node.run.options import Options


def require_apart(to: str | None, folders: Iterable[Path]) -> None:
    """Raise CommandError if `--to` overlaps a run's directory. A run would store itself, or a restore move it."""
    root = directory_in(to)
    for folder in map(Path, map(os.path.realpath, folders)):
        if root and (root.is_relative_to(folder) or folder.is_relative_to(root)):
            raise CommandError(f"--to {root} overlaps {folder}; choose two separate directories", EXIT_USAGE)


def prepare_directory(options: Options) -> bool:
    """Prepare the directory of `--to`, if any, and return whether it is local. Raises CommandError and BucketError."""
    root = directory_in(options.to)
    if root is None:
        return False
    from node.objectstore.directory import sync_names
    from node.objectstore.opening import open_bucket
    from node.objectstore.values import ObjectConflictError
    from node.run.agent.bucket import has_used_other_volume

    own = root / OWN_FOLDER
    require_apart(options.to, (*options.folders, *options.given))
    if own == options.data.resolve() or os.path.exists(own / "store"):
        raise CommandError(f"{own} belongs to a node; give --to another directory", EXIT_USAGE)
    location = directory_location(root)
    if has_used_other_volume(options.data, location, options.name) and not options.force:
        message = f"{root} is not the directory that stored {options.name} before"
        raise CommandError(f"{message}; mount its volume, or start without it with --force", code=Code.UNAVAILABLE)
    with usage_errors(writing=root):
        created = [folder for folder in own.parents if not folder.exists()]
        own.mkdir(parents=True, exist_ok=True)
        for folder in created:
            sync_names(folder.parent)
        if not location.profile:
            with suppress(ObjectConflictError):  # another run was first
                open_bucket(location).put(VOLUME, secrets.token_hex(16).encode())
        local_devices = {folder.stat().st_dev for folder in (Path("/"), *options.folders)}
        is_on_other_device = root.stat().st_dev not in local_devices
    if is_in_memory(root):
        say(f"warning: {root} is in this machine's memory; give --to a directory on a volume")
        return True
    if is_on_other_device or network_file_system(root) or is_on_fuse(root):
        return False
    say(f"warning: {root} is on the same local disk as the run or the system; check that its volume is mounted")
    return True
