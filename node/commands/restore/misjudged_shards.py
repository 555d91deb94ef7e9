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
from itertools import groupby, takewhile
from pathlib import Path
from typing import Any

from node.base.files.paths import is_within_any, name_of, parent_of
from node.base.ipc.errors import CommandError
from node.capture.watch.saves import SaveFinder
from node.commands.restore.source import LOCAL_CODES, READ_ERRORS, Source
from node.saves.checkpoints import NEVER_FINISHED, is_cut_off, is_usable_without_close
from node.saves.formats import DamagedError, read_shards
from node.saves.save_names import POINTER_BYTES_MAX, pattern_of, resembles_pointer
from node.saves.shards import METADATA, is_finished_shard, is_shard
from protocol.errors import Code
from storage import presence
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing

Row = dict[str, Any]  # see `workflow.Row`
Copies = Mapping[str, Entry]  # the files with `~incomplete` in their paths, by the paths that their program gave them


def unmark_finished(listing: Listing) -> None:
    """Drop the index's marks of the shards that their metadata proves finished."""
    index = listing.index
    mtime_ns_of = _times_of(listing.get)
    finished = {path for path in index.incomplete - index.open_files if is_finished_shard(path, mtime_ns_of)}
    index.incomplete -= finished


def before_failed_attempts(rows: list[Row], source_of: Callable[[str], Source], warn: Callable[[str], None]) -> int:
    """Return the position of the snapshot that a run continues from, among its snapshots from newest to oldest.

    That is 0, unless an earlier attempt has ended with the same named saves, and with a later, unnamed one.
    Raises CommandError for a passing failure, because no later attempt would search again.
    """
    newest = rows[0]
    same_saves = takewhile(lambda row: _saves_of(row) == _saves_of(newest), rows)
    last_of_attempts = [next(group) for _, group in groupby(same_saves, lambda row: row.get("watch"))]
    if len(last_of_attempts) == 1:
        return 0
    for row in last_of_attempts:
        source = source_of(row["snapshot"])
        try:
            if source.index().knows_shards:
                return 0
            has_unnamed_save = _has_finished_shards(_copies_in(source.listing()))
        except READ_ERRORS as error:
            if error.code in (*LOCAL_CODES, Code.BUCKET_UNAVAILABLE):
                raise CommandError(f"{source.name} cannot be restored: {error}", code=error.code) from error
            warn(f"the snapshot {row['snapshot']} may have a later save, and cannot be read: {error}")
            continue
        if has_unnamed_save and not row["available"]:
            warn(f"the snapshot {row['snapshot']} has a later save, but no reachable node has some of its parts")
        elif has_unnamed_save:
            if row is not newest:
                warn(f"continuing from the snapshot {row['snapshot']}, whose last save the later ones lack")
            return rows.index(row)
    return 0


def _saves_of(row: Row) -> tuple[int, str]:
    return row["save"], row["checkpoint"]


def release_last_save(root: str, listing: Listing) -> None:
    """Give the restored `~incomplete` files of a finished save their own names. Raises OSError.

    It renames all or none, because the files beside a save, such as `latest`, are held back with it.
    """
    if listing.index.knows_shards:
        return
    copies = _copies_in(listing)
    if not _has_finished_shards(copies):
        return
    save = _UnnamedSave(root, listing, copies)
    if save.is_whole():
        for top in sorted({_outermost_copy(copy.path) for copy in save.files.values()}):
            os.replace(f"{root}/{top}", f"{root}/{top.removesuffix(NEVER_FINISHED)}")


def _copies_in(listing: Listing) -> Copies:
    copies = (entry for entry in listing.below() if entry.path.count(NEVER_FINISHED) == 1 and entry.type != "d")
    return {copy.path.replace(NEVER_FINISHED, ""): copy for copy in copies}


def _outermost_copy(path: str) -> str:
    return path.partition(NEVER_FINISHED)[0] + NEVER_FINISHED


def _times_of(find: Callable[[str], Entry | None]) -> Callable[[str], int | None]:
    return lambda path: entry.mtime_ns if (entry := find(path)) else None


def _has_finished_shards(copies: Copies) -> bool:
    """Whether there are shards, and all of them are finished."""
    shards = list(filter(is_shard, copies))
    mtime_ns_of = _times_of(copies.get)
    return bool(shards) and all(is_finished_shard(path, mtime_ns_of) for path in shards)


class _UnnamedSave:
    """The restored copies that belong to a sharded save. Arguments are the paths that the program gave its files."""

    def __init__(self, root: str, listing: Listing, copies: Copies) -> None:
        self._root = root
        self._listing = listing
        self._finder = SaveFinder(root, listing, ())
        self._folders = {_folder_of_save(path, copy) for path, copy in copies.items() if is_shard(path)}
        self._named_ns = max((entry.mtime_ns for entry in listing.below() if _is_pointer(entry)), default=0)
        self.files = {path: copy for path, copy in copies.items() if self._may_belong(path, copy)}

    def _may_belong(self, path: str, copy: Entry) -> bool:
        """A file outside the save stays a copy if it is new, and nothing shows that it is whole or names the save."""
        if is_within_any(path, self._folders) or self._finder.predecessors(path):
            return True
        return _is_pointer(copy) or is_usable_without_close(self._root, copy.path)

    def is_whole(self) -> bool:
        shard_folders = {parent_of(path) for path in self.files if is_shard(path)}
        return (
            all(map(self._is_intact, self.files))
            and all(map(self._has_all_shards, shard_folders))
            and all(map(self._has_usual_files, self._folders))
        )

    def _is_intact(self, path: str) -> bool:
        """Whether a copy is restored and may take its name, and neither its format nor its size shows a cut."""
        copy = self.files[path]
        restored = Path(self._root, copy.path)
        own_name = _outermost_copy(copy.path).removesuffix(NEVER_FINISHED)
        if not os.path.lexists(restored) or presence.is_dir(f"{self._root}/{own_name}"):
            return False
        if copy.path in self._listing.index.open_files or is_cut_off(restored):
            return False
        if is_shard(path) or copy.mtime_ns <= self._named_ns:  # the program has gone on to name the save
            return True
        usual_bytes = min((entry.size for entry in self._finder.predecessors(path)), default=0)
        return copy.size >= usual_bytes or is_usable_without_close(self._root, copy.path)

    def _has_all_shards(self, folder: str) -> bool:
        """Apply the library's own proof to the copies in one directory, under the names that they will get."""
        files = {name_of(path): copy for path, copy in self.files.items() if parent_of(path) == folder}
        if METADATA not in files:  # ranks that save independently do not say how many they are
            return False
        try:
            ends = read_shards(Path(self._root, files[METADATA].path))
        except DamagedError:
            return False
        return all(name in files and files[name].size >= end for name, end in ends.items())

    def _has_usual_files(self, folder: str) -> bool:
        """Whether a save has a counterpart of each file of the save before it, which it may have overwritten."""
        expected: Counter[str] = Counter()
        for previous in self._finder.predecessors(folder)[:1]:
            files = filter(self._finder.may_be_saved, self._listing.below(previous.path))
            expected.update(pattern_of(entry.path) for entry in files if NEVER_FINISHED not in entry.path)
        return expected <= Counter(map(pattern_of, self.files))


def _is_pointer(entry: Entry) -> bool:
    """Whether an entry may say which save is the newest, as a symlink or a file `latest` does."""
    is_short_text = entry.type == "f" and 0 < entry.size <= POINTER_BYTES_MAX
    return entry.type == "l" or (is_short_text and resembles_pointer(entry.path))


def _folder_of_save(shard: str, copy: Entry) -> str:
    """Return the new directory that was held back with a shard, or else the directory that its save has overwritten."""
    held_back = _outermost_copy(copy.path).removesuffix(NEVER_FINISHED)
    return parent_of(shard) if held_back == shard else held_back
