"""Finds the directories of runs that this node does not know, such as those from before its container was replaced.

`spore run` labels each `--dir`, and lists it at the top of its volume, so these records stay with the files. A `--dir`
that is a mount point keeps only its extended attribute. Without one, only the run's snapshots have its path.
"""

from __future__ import annotations

import asyncio
import errno
import glob
import os
import re
import stat
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.safety.nodes import other_nodes, stands_for_machine
from node.capture.watch.registry import FILE_NAME, RegistryError, read_registrations
from node.capture.watch.threads import in_thread
from node.external.mirror.endpoint.user_lists import RUNS, add_to_list, listed
from node.saves.formats import DamagedError, read_whole
from node.saves.private_directory import (
    ALIVE,
    LABEL_PREFIX,
    RUN_LABEL,
    is_trusted,
    make_trusted,
    private_directory,
    served_by,
)
from node.saves.provenance import Provenance
from protocol import shell
from protocol.errors import Code, Reason
from protocol.streams.summary import Summary, short_name, stream_of
from protocol.verdict import ignores_directory
from storage.checkouts import hide_in_checkout
from storage.mounts import Mount, all_mounts, is_in_memory, mount_at, network_file_system
from storage.portable.walk import walk
from storage.snapshots.entries import ASIDE

if TYPE_CHECKING:
    from node.agent.agent import Agent

POLL_SECONDS = 0.05
ALIVE_SECONDS_MAX = 5.0  # ten signs of life; with a larger clock error, a live run is checked like an ended one
# A mount's type and point: those of the kernel, triggers that would mount something, and programs' temporary mounts.
_NO_VOLUME = re.compile(r"\S+ /((proc|sys|dev)(/.*)?)?|(autofs|nsfs|squashfs|overlay) .*|\S+ /tmp/.+/.+")
LIST_PREFIX = "runs."  # before the user's id


def note_run(folder: Path, data: Path, visible: Collection[Path]) -> str:
    """List a run's directory at the top of its volume if that can outlast the home directory, and else in the latter.

    Returns a warning if a later node may not find the directory.
    """
    folder = folder.resolve()
    mount = mount_at(folder)
    is_with_records = all(mount_at(Path(each)) == mount for each in (data, os.path.expanduser("~")))
    if mount.is_on_server:
        return ""
    if is_with_records or mount.point == "/":
        with suppress(OSError):
            if stands_for_machine(data):
                add_to_list(RUNS, str(folder))
        return ""
    if _is_volume(mount) and _mark(folder, Path(mount.point), visible):
        return ""
    if is_in_memory(folder):  # nobody expects that to outlast a container
        return ""
    return (
        f"warning: {folder} cannot be recorded on its volume, so `spore safe` may miss it once {data} is lost;"
        " use a subdirectory of a writable volume as --dir"
    )


def _mark(folder: Path, volume: Path, visible: Collection[Path]) -> bool:
    """Record a directory where `_listed_on` looks. Returns whether it will be found."""
    if folder == volume:
        return _takes_label(folder)
    for base in reversed(folder.parents):
        is_visible = any(base.is_relative_to(each.resolve()) for each in visible)
        if volume in (base, base.parent) and not is_visible:
            with suppress(OSError):
                make_trusted(base / ASIDE, base)
                hide_in_checkout(base / ASIDE)
                add_to_list(f"{LIST_PREFIX}{os.geteuid()}", str(folder.relative_to(base)), str(base / ASIDE))
                if folder in _listed_on(volume):
                    return True
    return False


def _takes_label(folder: Path) -> bool:
    with suppress(OSError):
        os.setxattr(folder, f"{LABEL_PREFIX}probe", b"")
        with suppress(OSError):  # another host of the job may have removed it
            os.removexattr(folder, f"{LABEL_PREFIX}probe")
        return True
    return False


def _is_volume(mount: Mount) -> bool:
    return not (mount.is_on_server or _NO_VOLUME.fullmatch(f"{mount.type} {mount.point}"))


def _listed_on(volume: Path) -> set[Path]:
    """Return the directories that this user has listed on a volume, or for root those of all users. Raises OSError."""
    bases = [volume]
    with suppress(OSError):
        bases += volume.iterdir()
    folders: set[Path] = set()
    for base in bases:
        if os.path.exists(base / ASIDE) and is_trusted(base / ASIDE, base):
            for file in filter(os.path.isfile, (base / ASIDE).glob(f"{LIST_PREFIX}{os.geteuid() or '*'}")):
                paths = ((base / path).resolve() for path in listed(file.name, str(file.parent)))
                folders.update(path for path in paths if path.is_relative_to(base))
    return folders


async def earlier_runs(
    agent: Agent, projects: Collection[str], ignore: Sequence[str], pending: dict[str, Reason]
) -> dict[str, str]:
    """Return the watch of each directory of a run that none of the machine's other nodes knows. Raises OSError.

    A volume that fails or hangs stays in `pending`.
    """
    own = [each.path for each in agent.watches.registry.registrations if each.is_attempt]
    found = await in_thread(partial(_runs_near, projects, own, agent.directory))
    unlabelled = set()
    for volume in {mount.point for mount in all_mounts() if _is_volume(mount)}:
        if ignores_directory(volume, ignore):
            continue
        skip = shell.command("spore", "safe", "--ignore", f"{glob.escape(volume)}/*")
        shown = os.path.join(volume, ASIDE)
        pending[shown] = Reason(Code.UNCONFIRMED, f"could not be searched for earlier runs; `{skip}` skips the volume")
        folders = await in_thread(partial(_listed_on, Path(volume)))
        found |= await in_thread(partial(_watches_of, folders, {Path(volume)}, agent.directory))
        if await in_thread(partial(_keeps_no_label, volume)):
            unlabelled.add(volume)
        del pending[shown]
    view = agent.core.streams
    while (found or unlabelled) and agent.core.members.has_contact():  # a new node must first learn of the snapshots
        if view.is_up_to_date() or view.level_with(since_ms=1):
            break
        await asyncio.sleep(POLL_SECONDS)
    for run in agent.run_monitor.index.names() if unlabelled else ():
        for stream in view.names(stream_of(run), shared=False):
            for path in unlabelled & {Summary.of(index).path for index in view.snapshots(stream)}:
                found.setdefault(path, short_name(stream))
        await asyncio.sleep(0)
    return await in_thread(partial(_without_owner, found, agent.directory))


def _keeps_no_label(volume: str) -> bool:
    try:
        os.getxattr(volume, LABEL_PREFIX + RUN_LABEL)
    except OSError as error:
        return error.errno == errno.ENOTSUP and os.access(volume, os.W_OK)
    return False


def _runs_near(projects: Collection[str], own: Collection[str], data: Path) -> dict[str, str]:
    """Read the records around the projects, above this node's `own` runs, and of the runs in the user's list."""
    bases = {base for folder in map(Path, (*projects, *own)) for base in (folder, *folder.parents)}
    for project in map(Path, projects):
        bases.update(_subdirectories(project, project))
    folders = set(map(Path, listed(RUNS) if stands_for_machine(data) else ()))
    for base in bases:
        served = map(served_by, _subdirectories(base / ASIDE, base))
        folders.update(folder for folder in served if folder and folder.is_relative_to(base))
    return _watches_of(folders, bases, data)


def _watches_of(folders: set[Path], bases: set[Path], data: Path) -> dict[str, str]:
    """Read the labels of runs' `folders`, and of the `bases` that may be such directories too."""
    found = {}
    for folder in folders | bases:
        record = Provenance.read(folder, data)
        if record and (record.watch or folder in folders):  # a restore labels its destination without a watch
            found[str(folder)] = record.watch or record.run
    return found


def _without_owner(found: dict[str, str], data: Path) -> dict[str, str]:
    """Leave out the directories for which another node answers."""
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
