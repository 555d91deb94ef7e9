"""Finds the directories of runs that this node does not know, such as those from before its container was replaced.

`spore run` labels each `--dir`, and lists it at the top of its volume, so these records stay with the files. A `--dir`
that is a mount point keeps only its extended attribute. Without one, only the run's snapshots have its path.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import stat
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.safety.nodes import other_nodes
from node.capture.watch.registry import FILE_NAME, RegistryError, read_registrations
from node.capture.watch.threads import in_thread
from node.external.mirror.endpoint.user_lists import add_to_list, listed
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
from protocol.streams.summary import Summary, short_name, stream_of
from protocol.verdict import ignores_directory
from storage.checkouts import hide_in_checkout
from storage.mounts import Mount, all_mounts, mount_at, network_file_system
from storage.portable.walk import walk
from storage.snapshots.entries import ASIDE

if TYPE_CHECKING:
    from node.agent.agent import Agent

POLL_SECONDS = 0.05
ALIVE_SECONDS_MAX = 5.0  # ten signs of life; with a larger clock error, a live run is checked like an ended one
# A mount's type and point: those of the kernel, triggers that would mount something, and programs' temporary mounts.
_NO_VOLUME = re.compile(r"\S+ /((proc|sys|dev)(/.*)?)?|(autofs|nsfs|squashfs|overlay) .*|fuse\S* /tmp/.*")


def _list_name() -> str:
    """Each home directory has its own list, because users may share a volume, and all may have one id in containers."""
    return "runs." + sha256(os.fsencode(os.path.expanduser("~"))).hexdigest()[:12]


def note_run(folder: Path, data: Path, visible: Collection[Path]) -> None:
    """List a run's directory as high on its volume as possible, if the volume can outlast this node's own records."""
    folder = folder.resolve()
    mount = mount_at(folder)
    if not _is_volume(mount) or all(mount_at(Path(each)) == mount for each in (data, os.path.expanduser("~"))):
        return
    for base in reversed(folder.parents):
        is_visible = any(base.is_relative_to(each.resolve()) for each in visible)
        if base.is_relative_to(mount.point) and not is_visible:
            with suppress(OSError):
                make_trusted(base / ASIDE, base)
                hide_in_checkout(base / ASIDE)
                add_to_list(_list_name(), str(folder.relative_to(base)), str(base / ASIDE))
                if folder in _listed_in(base):
                    return


def _is_volume(mount: Mount) -> bool:
    return not _NO_VOLUME.fullmatch(f"{mount.type} {mount.point}")


def _listed_in(base: Path) -> list[Path]:
    """Return the directories that `note_run` has listed in `base`. Raises OSError."""
    if not (os.path.exists(base / ASIDE) and is_trusted(base / ASIDE, base)):
        return []
    paths = ((base / path).resolve() for path in listed(_list_name(), str(base / ASIDE)))
    return [path for path in paths if path.is_relative_to(base)]


async def earlier_runs(agent: Agent, projects: Collection[str], ignore: Sequence[str] = ()) -> dict[str, str]:
    """Return the watch of each directory of a run that none of the machine's other nodes knows. Raises OSError."""
    volumes = [
        mount.point for mount in all_mounts() if _is_volume(mount) and not ignores_directory(mount.point, ignore)
    ]
    own = [each.path for each in agent.watches.registry.registrations if each.is_attempt]
    found = await in_thread(partial(_recorded_runs, projects, own, volumes, agent.directory))
    unlabelled = await in_thread(lambda: set(filter(_keeps_no_label, volumes)))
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


def _recorded_runs(
    projects: Collection[str], own: Collection[str], volumes: Collection[str], data: Path
) -> dict[str, str]:
    """Read the records around the projects, above this node's `own` runs, and in the lists of the volumes."""
    bases = {base for folder in map(Path, (*projects, *own)) for base in (folder, *folder.parents)}
    for project in map(Path, projects):
        bases.update(_subdirectories(project, project))
    folders: set[Path] = set()
    for base in bases:
        served = map(served_by, _subdirectories(base / ASIDE, base))
        folders.update(folder for folder in served if folder and folder.is_relative_to(base))
    bases.update(map(Path, volumes))
    tops = {*bases}
    for volume in map(Path, volumes):
        if not os.access(volume, os.W_OK) or os.path.exists(volume / ASIDE):  # which may be another user's
            with suppress(OSError):
                tops.update(volume.iterdir())
    for top in tops:
        folders.update(_listed_in(top))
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
