"""Handles the checkpoints of a multi-host run that are not saves: single files, and directories without ranks' files.

They are in the snapshots of the host that wrote them. If several hosts write such checkpoints, they agree on a step
(see `own_steps`). If only the first host does, the others get a copy of its newest.

A copy must be recognized on the host's next machine too, so its mark has to be in the snapshot. The mark is in the last
digits of the modification time, which adds no file. Only a file system with coarser times gets `.spore-copies`.
"""

import json
import os
import shutil
import zlib
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.commands.restore.plan import is_copy_of
from node.commands.restore.publication import Aside, private_folder, remove_path
from node.commands.restore.source import Source
from node.commands.restore.staging import Staging
from node.run.checkpoint.ranking import is_named_best
from node.run.hosts.trackers import later_than, point_trackers
from node.run.restoring.tidying import HOST
from node.saves.attempts import files_in
from node.saves.checkpoints import Found, checkpoints_in
from node.saves.formats import DamagedError, parse_json, read_whole
from node.saves.labels import read_label, write_label
from protocol.steps import is_called_latest, is_same_step, newest_of, series_key, step_of
from storage import presence
from storage.checkouts import remove_hidden
from storage.portable.attributes import set_mtime
from storage.snapshots.entries import RESTORING, Entry
from storage.snapshots.listing import Listing

COPIES = ".spore-copies"  # the save time of each checkpoint that was copied from the first host, by path
HOST_LABEL = "host"  # the number of the host that the directory serves
MARK_NS = 10**7  # a mark changes a time by less than a tick of the slowest kernel clock
UNNUMBERED = -1  # in place of a step
STEPS_MAX = 16  # in a note; hosts that lag further behind each other have no step in common


def own_checkpoints(folder: Path, globs: Sequence[str], shares: Collection[str]) -> list[Found]:
    """Return the whole checkpoints that this host wrote alone: no shares of saves, and no copies from the first.

    The host offers their steps to the first host. A copy among them would make it look as if every host wrote
    checkpoints of its own.
    """
    copied_ns = _recorded_copies(folder)
    own = []
    for found in checkpoints_in(folder, globs):
        if found.whole and found.path not in shares and not _is_copy(found, copied_ns):
            own.append(found)
    return own


def assign_to_host(
    folder: Path, globs: Sequence[str], data: Path, host: int, shares: Collection[str], aside: Aside
) -> None:
    """Record which host a directory serves. If it served another before, move that host's checkpoints aside.

    Machines may swap their ranks between attempts, and a host must not resume from another host's state.
    """
    number = b"%d\n" % host
    try:
        previous = read_whole(folder / HOST)
    except DamagedError:
        previous = read_label(folder, data, HOST_LABEL)
    if previous not in (number, b""):  # without a number, the directory is new or has served a run on one host
        aside.move(found.path for found in own_checkpoints(folder, globs, shares) if found.path)
    write_label(folder, data, HOST_LABEL, number)
    (folder / HOST).unlink(missing_ok=True)


def convert_copies_file(folder: Path, globs: Sequence[str]) -> None:
    """Replace `.spore-copies`, which release 0.4.0 always wrote, with marks if that is possible. Raises OSError."""
    if presence.exists(folder / COPIES):
        _mark_copies(folder, globs, _unchanged_copies(folder, globs))


def _mark_copies(folder: Path, globs: Sequence[str], paths: Collection[str]) -> None:
    """Mark checkpoints as copies, so that the next attempt does not offer them as this host's own."""
    for path in paths:
        for file, status in files_in(str(folder / path)).items():
            set_mtime(file, _marked(path, status.st_mtime_ns))
    copies = [found for found in checkpoints_in(folder, globs) if found.path in paths]
    unmarked_ns = {found.path: found.saved_ns for found in copies if not _is_copy(found, {})}
    if unmarked_ns:
        replace_file(folder / COPIES, json.dumps(unmarked_ns).encode(), mode=0o644)
    else:
        (folder / COPIES).unlink(missing_ok=True)


def _marked(path: str, time_ns: int) -> int:
    """Return a time with the mark of a checkpoint. The mark is odd, so no rounded time has it."""
    mark = zlib.crc32(os.fsencode(path)) % MARK_NS | 1
    return time_ns - time_ns % MARK_NS + mark


def _is_copy(found: Found, copied_ns: dict[str, object]) -> bool:
    has_time_mark = found.saved_ns == _marked(found.path, found.saved_ns)
    is_listed = found.saved_ns == copied_ns.get(found.path)
    return has_time_mark or is_listed


def _recorded_copies(folder: Path) -> dict[str, object]:
    """Return the save time of each checkpoint that was copied from the first host. Without a record, none was."""
    with suppress(DamagedError):
        return parse_json(read_whole(folder / COPIES))
    return {}


def steps_of(checkpoints: Sequence[Found]) -> list[int]:
    """Return the highest steps of some checkpoints in ascending order, as a host offers them to the first host."""
    steps = {UNNUMBERED if found.step is None else found.step for found in checkpoints}
    return sorted(steps)[-STEPS_MAX:]


def newest_in(listing: Listing) -> list[str]:
    """Return the checkpoints of a snapshot that a trainer may resume from, with the newest at the end.

    They are those of the newest step, and those named like `last`. If no name has a step, any of them may be needed.
    The other hosts copy only these from the first host, because older ones would waste bandwidth.
    """
    saved_ns = listing.index.checkpoints
    numbered = [path for path in saved_ns if step_of(path) is not None and not is_named_best(path)]
    if not numbered:
        return sorted(saved_ns, key=saved_ns.__getitem__)
    last_saved = max(numbered, key=saved_ns.__getitem__)
    series = series_key(last_saved)  # the steps of different series cannot be compared
    newest = newest_of({path: saved_ns[path] for path in numbered if series_key(path) == series})
    assert newest is not None, "the series has a checkpoint"
    named_last = [path for path in saved_ns if step_of(path) is None and is_called_latest(path)]
    same_step = [path for path in numbered if is_same_step(path, newest) and path != newest]
    return [*named_last, *same_step, newest]


def copy_newest(source: Source, folder: Path, globs: Sequence[str], is_first_host: bool, aside: Aside) -> None:
    """Make the newest checkpoints of the first host's snapshot the newest in this host's directory.

    The download comes first, so a failure changes nothing. Only copies that an earlier call made are deleted; other
    local checkpoints that are in the way or later are moved aside. Raises OSError and SporeError.
    """
    listing = source.listing()
    staging = Path(private_folder(str(folder), RESTORING), "copy")
    earlier_copies = _unchanged_copies(folder, globs)
    wanted = _entries_by_checkpoint(listing, newest_in(listing))
    missing = [path for path, entries in wanted.items() if not _has_all_files(folder, entries)]
    missing_entries = [entry for path in missing for entry in wanted[path]]
    Staging(str(staging), source, listing.index).fill(missing_entries)

    for path in earlier_copies:
        if path not in wanted or path in missing:
            remove_path(f"{folder}/{path}")
    later = [each for path in wanted for each in later_than(folder, path)]
    aside.move([*missing, *later])
    for path in missing:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (staging / path).rename(folder / path)
    for path in wanted:
        # Some trainers resume from the checkpoint that a file such as `latest` names.
        point_trackers(folder, path)

    if not is_first_host:
        _mark_copies(folder, globs, wanted)
    shutil.rmtree(staging)
    with suppress(OSError):
        remove_hidden(staging.parent)


def _unchanged_copies(folder: Path, globs: Sequence[str]) -> set[str]:
    """Return the copies from the first host that this host has not saved over since. They are safe to delete."""
    copied_ns = _recorded_copies(folder)
    inner = [found for found in checkpoints_in(folder, globs) if found.path]  # "" is the run's directory itself
    return {found.path for found in inner if _is_copy(found, copied_ns)}


def _entries_by_checkpoint(listing: Listing, paths: Sequence[str]) -> dict[str, list[Entry]]:
    """Return each checkpoint's own entry and all entries below it. The run's directory itself is left out.

    `copy_newest` compares them with the local files, and downloads only the checkpoints that differ. It moves each one
    into place by a rename, which cannot replace the run's directory.
    """
    entries = {}
    for path in paths:
        top = listing.get(path) if path else None
        if top is not None:
            entries[path] = [top, *listing.below(path)]
    return entries


def _has_all_files(folder: Path, entries: Sequence[Entry]) -> bool:
    """Whether a directory has each of a snapshot's files with the same content, so that no download is needed."""
    return all(is_copy_of(entry, f"{folder}/{entry.path}") for entry in entries if entry.type == "f")
