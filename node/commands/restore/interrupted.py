"""Judges the last save of an attempt that was killed or lost its agent.

It uses the same signs as `node.capture.watch.save_gate`.
"""

from dataclasses import replace
from pathlib import Path

from node.base.files.exclusions import included_below
from node.base.files.paths import is_within, name_of
from node.capture.watch.mixed_saves import MixedSaves
from node.capture.watch.save_gate import was_written_last
from node.capture.watch.saves import SaveFinder
from node.saves.attempts import write_of
from node.saves.checkpoints import is_cut_off, is_usable_without_close
from node.saves.save_names import final_path, may_have_state, numbers_in
from node.saves.unclosed import PAUSE_SECONDS, UnclosedFiles
from protocol.runs.local_files import SETTINGS_ENDINGS, SOURCE_ENDINGS, Attempt
from storage.snapshots.listing import Listing


def interrupted_save(root: str, listing: Listing, killed_at: float | None, attempt: Attempt) -> list[str]:
    """Return all paths of the last save if it seems unfinished, so that no program gets a part of it.

    `killed_at` is the Unix time at which `spore run` was killed, if it was. It could then not record the open files.
    """
    record = UnclosedFiles.read(root)
    files = [path for path, entry in included_below(root) if entry.is_file(follow_symlinks=False)]
    edited = [path for path in files if _is_later_edit(root, path, listing, attempt)]
    finder = SaveFinder(root, listing, {*record.continuous(), *listing.index.continuous, *edited})
    # A temporary file is no part of the save that it was going to replace.
    final = [path for path in files if final_path(name_of(path)) == name_of(path)]
    comparable = [path for path in final if finder.predecessors(path) or (killed_at and _is_cut_state(root, path))]
    saves = list(finder.saves_among(comparable))
    for each in saves:
        is_new = not each.number and each.folder not in listing.folders
        each.is_new_directory = is_new and bool(finder.predecessors(each.folder))
    save = max(
        MixedSaves(finder, listing, saves, record.mtimes_ns).joined(),
        key=lambda each: (each.mtime, each.number, numbers_in(each.folder)),
        default=None,
    )
    if save is None:
        return []
    since = save.mtime - PAUSE_SECONDS
    latest = {path: status for path, status in save.files.items() if status.st_mtime > since}
    was_aborted = was_written_last(save, record)
    for path, status in latest.items():
        may_be_short = (was_aborted or killed_at) and not is_usable_without_close(root, path)
        is_short = may_be_short and finder.compare_size(path, status.st_size).is_shorter
        if is_short or path in record.mtimes_ns or is_cut_off(Path(root, path)):
            return save.paths
    for half in save.halves or [save]:
        if half.is_new_directory:
            latest = half.files = {path: Path(root, path).lstat() for path in files if is_within(path, half.folder)}
    may_lack_files = was_aborted or (killed_at and killed_at < save.mtime + PAUSE_SECONDS)
    return save.paths if may_lack_files and finder.missing_file(replace(save, files=latest)) else []


def _is_cut_state(root: str, path: str) -> bool:
    return may_have_state(path) and is_cut_off(Path(root, path))


def _is_later_edit(root: str, path: str, listing: Listing, attempt: Attempt) -> bool:
    """Whether a file was edited after the attempt. It must neither hide the last save nor be set aside with it."""
    is_editable = path.endswith(SOURCE_ENDINGS + SETTINGS_ENDINGS) or not may_have_state(path)
    listed = listing.get(path)
    if listed is None or not is_editable:
        return False
    write = write_of(Path(root, path).lstat())
    return write.modified_ns != listed.mtime_ns and not attempt.covers(write)
