"""Checks and creates the directory of `spore run --to DIRECTORY`. No other command or agent creates one."""

import os
import secrets
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.errors import usage_errors
from node.objectstore.locations import OWN_FOLDER, VOLUME, directory_in, directory_location
from node.objectstore.volumes import Durability, WriteCache, durability_of
from node.run.messages import say
from protocol.errors import Code
from storage import presence
from storage.mounts import breaks_renamed_directories, is_in_memory, may_be_remote, mount_at
lazy from node.objectstore.directory import sync_names
lazy from node.objectstore.opening import open_bucket
lazy from node.objectstore.values import ObjectConflictError
lazy from node.run.agent.bucket import has_used_other_volume
lazy from node.run.options import Options


def require_apart(to: str | None, folders: Iterable[Path]) -> None:
    """Raise CommandError if `--to` overlaps a run's directory. A run would store itself, or a restore move it."""
    root = directory_in(to)
    for folder in map(Path, map(os.path.realpath, folders)):
        if root and (root.is_relative_to(folder) or folder.is_relative_to(root)):
            raise CommandError(f"--to {root} overlaps {folder}; choose two separate directories", EXIT_USAGE)


def prepare_directory(options: Options) -> Durability:
    """Prepare the directory of `--to`, if any, and classify its mount. Raises CommandError and BucketError."""
    root = directory_in(options.to)
    if root is None:
        return Durability.REMOTE
    own = root / OWN_FOLDER
    require_apart(options.to, (*options.folders, *options.given))
    if own == options.data.resolve() or os.path.exists(own / "store"):
        raise CommandError(f"{own} belongs to a node; give --to another directory", EXIT_USAGE)
    if options.require_mount and (doubt := _why_no_volume(root, options.folders)):
        remedy = "mount its volume, or add --no-require-mount if that disk outlives the machine"
        raise CommandError(f"{root} {doubt}; {remedy}", code=Code.UNAVAILABLE)
    location = directory_location(root)
    if has_used_other_volume(options.data, location, options.name) and not options.force:
        message = f"{root} is not the directory that stored {options.name} before"
        raise CommandError(f"{message}; mount its volume, or start without it with --force", code=Code.UNAVAILABLE)
    with usage_errors(writing=root):
        created = [folder for folder in own.parents if not presence.exists(folder)]
        own.mkdir(0o700, parents=True, exist_ok=True)  # the run's files may be private
        for folder in created:
            sync_names(folder.parent)
        _require_renames(own)
        if not location.profile:
            with suppress(ObjectConflictError):  # another run was first
                open_bucket(location).put(VOLUME, secrets.token_hex(16).encode())
        durability = durability_of(root)
        if durability is Durability.CACHED and (why := WriteCache.find(root).why_unsafe({})):
            say(f"warning: this run will exit with 74, because {why}")
    return durability


def _why_no_volume(root: Path, folders: Iterable[Path]) -> str:
    """Return why a directory seems to be below an empty mount point, as text that follows its path, or ""."""
    if is_in_memory(root):
        return "is in this machine's memory"
    own_disks = [Path("/")] if may_be_remote(root) else [Path("/"), *folders]
    if mount_at(root) in map(mount_at, own_disks):
        return "is on the same local disk as the run or the system"
    return ""


def _require_renames(own: Path) -> None:
    """Raise CommandError unless a mount renames files and directories, by which objects and leases are committed."""
    probe = own / f".probe-{secrets.token_hex(8)}"
    draft = probe / "before/draft"
    draft.parent.mkdir(parents=True)
    try:
        draft.write_bytes(b"spore")
        try:
            draft.rename(probe / "before/object")
            if not breaks_renamed_directories(own):
                draft.parent.rename(probe / "after")
        except OSError as error:
            message = f"the mount of {own.parent} cannot rename files or directories ({error.strerror})"
            advice = "give --to the URL of its bucket, or a directory on another volume"
            raise CommandError(f"{message}; {advice}", EXIT_USAGE, code=Code.UNSUPPORTED_REQUEST) from error
    finally:
        shutil.rmtree(probe, ignore_errors=True)
