"""Recovers the saves of torch.distributed.checkpoint that releases 0.8.0 and 0.9.0 stored as incomplete.

When a command failed or was preempted, those releases took each shard above 64 KiB for cut off. Their snapshots have
such a save in one of two forms:

- It was stored earlier, and its shards are marked as incomplete. `unmark_finished` drops those marks.
- It was not stored yet, and is listed as `step-30~incomplete`. `release_last_save` gives it its name.

The attempts that followed could load no save, and their snapshots lack the second form. `before_failed_attempts` finds
the snapshot that still has it.
"""

import os
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import takewhile
from pathlib import Path
from typing import Any

from node.base.files.paths import name_of, parent_of
from node.capture.watch.saves import SaveFinder
from node.commands.restore.source import Source
from node.saves.checkpoints import NEVER_FINISHED, is_usable_without_close
from node.saves.formats import DamagedError, read_shards
from node.saves.names import is_log_in_checkpoint
from node.saves.save_names import POINTER_BYTES_MAX, pattern_of, resembles_pointer
from node.saves.shards import METADATA, is_finished_shard, is_shard
from storage import presence
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing, joined

Copies = Mapping[str, Entry]  # the files with `~incomplete` in their paths, by the paths that their program gave them


def unmark_finished(listing: Listing) -> None:
    """Drop the index's marks of the shards that their metadata proves finished."""
    index = listing.index
    mtime_ns_of = _times_of(listing.get)
    finished = {path for path in index.incomplete - index.open_files if is_finished_shard(path, mtime_ns_of)}
    index.incomplete -= finished


def before_failed_attempts(rows: list[dict[str, Any]], source_of: Callable[[str], Source]) -> int:
    """Return the position of the snapshot that a run continues from, among its snapshots from newest to oldest.

    That is 0, unless the newest one has misjudged shards, and an earlier one with no other saves also has a later,
    unnamed save. Raises one of `READ_ERRORS`.
    """
    newest = rows[0]
    index = source_of(newest["snapshot"]).index()
    if index.knows_shards or not any(map(is_shard, index.incomplete)):
        return 0
    same_saves = takewhile(lambda row: (row["save"], row["checkpoint"]) == (newest["save"], newest["checkpoint"]), rows)
    for position, row in enumerate(same_saves):
        if row["available"] and _has_finished_shards(_copies_in(source_of(row["snapshot"]).listing())):
            return position
    return 0


def release_last_save(root: str, listing: Listing) -> None:
    """Give the restored `~incomplete` files their own names, if all of them are whole. Raises OSError.

    It renames all or none, because the files beside a save, such as `latest`, are held back with it.
    """
    if listing.index.knows_shards:
        return
    copies = _copies_in(listing)
    if not (_has_finished_shards(copies) and _are_whole(root, listing, copies)):
        return
    for top in sorted({_outermost_copy(entry.path) for entry in copies.values()}):
        os.replace(f"{root}/{top}", f"{root}/{top.removesuffix(NEVER_FINISHED)}")


def _copies_in(listing: Listing) -> Copies:
    copies = (entry for entry in listing.below() if NEVER_FINISHED in entry.path and entry.type != "d")
    return {entry.path.replace(NEVER_FINISHED, "", 1): entry for entry in copies}


def _outermost_copy(path: str) -> str:
    return path.partition(NEVER_FINISHED)[0] + NEVER_FINISHED


def _times_of(find: Callable[[str], Entry | None]) -> Callable[[str], int | None]:
    return lambda path: entry.mtime_ns if (entry := find(path)) else None


def _has_finished_shards(copies: Copies) -> bool:
    """Whether there are shards, and all of them are finished."""
    shards = list(filter(is_shard, copies))
    mtime_ns_of = _times_of(copies.get)
    return bool(shards) and all(is_finished_shard(path, mtime_ns_of) for path in shards)


def _are_whole(root: str, listing: Listing, copies: Copies) -> bool:
    """Whether each restored copy proves that it is whole, and no save among them lacks a file."""
    for path, entry in copies.items():
        if NEVER_FINISHED in path or entry.path in listing.index.open_files or not _is_restored(root, entry):
            return False
        if name_of(path) == METADATA:
            is_whole = _has_all_shards(root, path, copies) and _has_usual_files(root, listing, path, copies)
        else:
            is_pointer = entry.type == "l" or (resembles_pointer(path) and 0 < entry.size <= POINTER_BYTES_MAX)
            is_whole = is_shard(path) or is_pointer or is_usable_without_close(root, entry.path)
        if not is_whole:
            return False
    return True


def _is_restored(root: str, entry: Entry) -> bool:
    """Whether a copy is on the disk, and no local directory has taken its name."""
    own_name = _outermost_copy(entry.path).removesuffix(NEVER_FINISHED)
    return os.path.lexists(f"{root}/{entry.path}") and not presence.is_dir(f"{root}/{own_name}")


def _has_all_shards(root: str, metadata: str, copies: Copies) -> bool:
    try:
        ends = read_shards(Path(root, copies[metadata].path))
    except DamagedError:
        return False
    for name, end in ends.items():
        shard = copies.get(joined(parent_of(metadata), name))
        if shard is None or shard.size < end:
            return False
    return True


def _has_usual_files(root: str, listing: Listing, metadata: str, copies: Copies) -> bool:
    """Whether a save has a counterpart of each file of the save before it, which it may have overwritten."""
    outermost = _outermost_copy(copies[metadata].path).removesuffix(NEVER_FINISHED)
    folder = parent_of(metadata) if outermost == metadata else outermost
    expected: Counter[str] = Counter()
    for previous in SaveFinder(root, listing, ()).predecessors(folder)[:1]:
        files = (entry.path for entry in listing.below(previous.path) if entry.type != "d")
        saved = (path for path in files if NEVER_FINISHED not in path and not is_log_in_checkpoint(name_of(path)))
        expected.update(map(pattern_of, saved))
    return expected <= Counter(map(pattern_of, copies))
