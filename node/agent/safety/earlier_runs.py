"""Finds the places that this node does not know, such as those from before its container was replaced.

It reads `place_lists`. The cluster's snapshots also have the paths in which they were written, even those of older
releases.
"""

import asyncio
import glob
import os
import stat
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.safety.nodes import is_private, other_nodes, outermost, stands_for_machine
from node.agent.safety.place_lists import bases_of, is_volume, listed_on, note_run, unrecorded
from node.capture.watch.registry import FILE_NAME, RegistryError, read_places
from node.capture.watch.threads import in_thread
from node.copying.mirror.endpoint.state import OWNER, read_entry, root_name, states_in
from node.copying.mirror.endpoint.user_lists import RUNS, listed
from node.saves.formats import DamagedError, read_whole
from node.saves.private_directory import (
    ALIVE,
    private_directory,
    served_by,
)
from node.saves.provenance import Provenance
from protocol import shell
from protocol.effects import Report
from protocol.errors import Code, Reason
from protocol.events import CatchUp
from protocol.fleet import WATCH_KIND
from protocol.names import called
from protocol.streams.summary import short_name
from protocol.values import text_in
from protocol.verdict import ignores_directory
from storage import presence
from storage.mounts import all_mounts, mount_among, mount_at, network_file_system
from storage.portable.walk import walk
from storage.snapshots.entries import ASIDE

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from node.base.ipc.json_types.runs import NotedPlace

POLL_SECONDS = 0.05
POLL_SECONDS_MAX = 1.0  # each poll makes the peers compare their manifests
NOTE_SECONDS = 5.0  # a home directory or a volume that hangs must not stop a watch
ALIVE_SECONDS_MAX = 5.0  # ten signs of life; with a larger clock error, a live run is checked like an ended one
NOT_CAUGHT_UP = Reason(
    Code.UNCONFIRMED,
    "has not received the cluster's snapshots, which may name directories here; check `spore peers`, and ask again",
)


async def note_place(agent: Agent, path: str, user: int) -> NotedPlace:
    """Record a new place where a later node finds it, or log and return a warning."""
    data = agent.directory
    if is_private(data) and data.name.startswith("."):  # it only reads a bucket, for one command
        return {}
    # Another user must not choose a directory in which the agent creates files.
    visible = ["/"] if user else [*agent.watches.registry.places]

    def note() -> str:
        root = os.path.realpath(agent.store.root)  # a list there would be an unprotected file
        return note_run(Path(path), data, [*map(Path, (*visible, root))]) if stands_for_machine(data) else ""

    try:
        warning = await asyncio.wait_for(in_thread(note), NOTE_SECONDS)
    except OSError as error:  # also the timeout
        warning = unrecorded(Path(path), data, error.strerror or "a disk did not answer in time")
    if not warning:
        return {}
    agent.report(Report("warning", "place_unrecorded", warning))
    return {"warning": warning}


def _volumes(ignore: Sequence[str]) -> set[str]:
    return {mount.point for mount in all_mounts() if is_volume(mount) and not ignores_directory(mount.point, ignore)}


def earlier_mirrors(ignore: Sequence[str]) -> list[str]:
    """Return the destinations of this user's mirrors that have their state on a volume. Raises OSError."""
    roots = [base / root_name() for volume in _volumes(ignore) for base in bases_of(Path(volume))]
    existing = filter(presence.is_visible, roots)
    return [path for root in existing for state, path in states_in(str(root)) if read_entry(state, OWNER)]


async def earlier_runs(
    agent: Agent, projects: Collection[str], ignore: Sequence[str], pending: dict[str, Reason]
) -> dict[str, str]:
    """Return the watch (or "") of each place that none of the machine's other nodes knows. Raises OSError.

    A volume that fails or hangs stays in `pending`.
    """
    own = [each.path for each in agent.watches.registry.registrations if each.is_attempt]
    found = await in_thread(_runs_near, projects, own, agent.directory)
    is_machine = await in_thread(stands_for_machine, agent.directory)
    if is_machine:
        found |= await in_thread(_runs_at_home, agent.directory)
    for volume in _volumes(ignore):
        skip = shell.command("spore", "safe", "--ignore", f"{glob.escape(volume)}/*")
        shown = os.path.join(volume, ASIDE)
        pending[shown] = Reason(Code.UNCONFIRMED, f"could not be searched for earlier runs; `{skip}` skips the volume")
        top = Path(volume)
        folders = await in_thread(listed_on, top)
        if is_machine:
            bases = await in_thread(bases_of, top)
            folders |= await in_thread(_users_runs_in, bases, agent.directory)
        found |= await in_thread(_watches_of, folders, {top}, agent.directory)
        del pending[shown]
    if found or is_machine:
        await _learn_of_snapshots(agent, pending)
    if is_machine:
        for path, watch in (await _written_here(agent, ignore)).items():
            found[path] = found.get(path) or watch
    return await in_thread(_without_owner, found, agent.directory)


async def _learn_of_snapshots(agent: Agent, pending: dict[str, Reason]) -> None:
    """Wait until a new node has the rows of one peer. It stays in `pending` if it has never heard from any."""
    view = agent.core.streams
    members = agent.core.members
    pending[str(agent.directory)] = NOT_CAUGHT_UP
    pause_seconds = POLL_SECONDS
    while members.has_contact() and not (view.is_up_to_date() or view.level_with(since_ms=1)):
        agent.post(CatchUp(since_ms=1))
        await asyncio.sleep(pause_seconds)
        pause_seconds = min(POLL_SECONDS_MAX, 2 * pause_seconds)
    if not members.peers or any(map(members.row, members.peers)):
        del pending[str(agent.directory)]


async def _written_here(agent: Agent, ignore: Sequence[str]) -> dict[str, str]:
    """Return the directories here whose paths are those of snapshots, each with the watch that wrote there last.

    Any node may have had a volume. The data directory's own disk was not that of a live node. It was that of an ended
    rental only if a run has labelled the directory here, because rentals often have the same paths.
    """
    members = agent.core.members
    mounts = all_mounts()
    own_mount = await in_thread(mount_at, agent.directory)
    indexes = sorted(agent.core.streams.indexes(WATCH_KIND), key=lambda index: index.order, reverse=True)
    watches: dict[tuple[str, bool], str] = {}
    of_ended_nodes: set[str] = set()
    for index in indexes:
        writer = index.origin
        path = text_in(index.meta, "path")
        if not members.is_alive(writer):
            of_ended_nodes.add(path)
        is_persistent = members.row(writer) is not None and not (
            members.is_ephemeral(writer) or writer in members.guests
        )
        may_be_predecessor = writer == agent.node or (is_persistent and not members.is_alive(writer))
        watches.setdefault((path, may_be_predecessor), short_name(called(index.name)))

    def existing() -> dict[str, str]:
        found: dict[str, str] = {}
        for (path, may_be_predecessor), watch in watches.items():
            mount = mount_among(path, mounts)
            is_local = is_volume(mount) or mount.point == "/"
            may_be_here = is_local and os.path.isabs(path) and not ignores_directory(path, ignore)
            if not (may_be_here and _may_be_readable_directory(path)):
                continue
            is_labelled = path in of_ended_nodes and Provenance.read(Path(path), agent.directory) is not None
            if may_be_predecessor or mount != own_mount or is_labelled:
                found.setdefault(os.path.realpath(path), watch)
        return found

    return await in_thread(existing)


def _may_be_readable_directory(path: str) -> bool:
    """True after a disk fault, so that the check of the directory reports it by its path."""
    try:
        return presence.is_dir(path) and os.access(path, os.R_OK)
    except OSError as error:
        return error.errno in presence.DISK_FAULTS


def _runs_near(projects: Collection[str], own: Collection[str], data: Path) -> dict[str, str]:
    """Read the records around the projects, above this node's `own` runs, and of the runs in the user's list."""
    bases = {base for folder in map(Path, (*projects, *own)) for base in (folder, *folder.parents)}
    for project in map(Path, projects):
        bases.update(_subdirectories(project, project))
    folders = set(map(Path, listed(RUNS) if stands_for_machine(data) else ()))
    return _watches_of(folders | _runs_in(bases, data), bases, data)


def _runs_at_home(data: Path) -> dict[str, str]:
    """Read the records in the home directory and one level below it, on the system disk only: others may hang."""
    home = Path(os.path.realpath(os.path.expanduser("~")))
    mounts = all_mounts()
    bases = [base for base in (home, *_subdirectories(home, home)) if mount_among(str(base), mounts).point == "/"]
    return _watches_of(_users_runs_in(bases, data), set(), data)


def _users_runs_in(bases: Collection[Path], data: Path) -> set[Path]:
    """Find the runs that this user may have written, also those of releases up to 0.6.0, which are in no list."""
    folders = _runs_in({*bases} - {outermost(data)}, data)  # its records lead to other mounts, which may hang
    return {folder for folder in folders if os.access(folder, os.W_OK) and not mount_at(folder).is_on_server}


def _runs_in(bases: Collection[Path], data: Path) -> set[Path]:
    """Return the labelled directories whose private directories are in the `bases`."""
    folders: set[Path] = set()
    for base in bases:
        served = map(served_by, _subdirectories(base / ASIDE, base))
        inside = (folder for folder in served if folder and folder.is_relative_to(base))
        folders.update(folder for folder in inside if Provenance.read(folder, data))
    return folders


def _watches_of(folders: set[Path], bases: set[Path], data: Path) -> dict[str, str]:
    """Read the labels of the `folders`, which need none, and of the `bases` that may be runs' directories too."""
    found = dict.fromkeys(map(str, folders), "")
    for folder in folders | bases:
        record = Provenance.read(folder, data)
        if record and (record.watch or folder in folders):  # a restore labels its destination without a watch
            found[str(folder)] = record.watch or record.run
    return found


def _without_owner(found: dict[str, str], data: Path) -> dict[str, str]:
    """Leave out the directories for which another node answers."""
    for node in other_nodes(data):
        with suppress(RegistryError):
            for path in read_places(node / FILE_NAME):
                found.pop(path, None)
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
