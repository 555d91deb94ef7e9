"""Describes the local data in a run's directory to the rules of `protocol.runs.local_files`."""

import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from node.commands.restore.attempt_label import AttemptLabel
from node.commands.restore.interrupted import interrupted_save
from node.commands.restore.source import Source
from node.saves.attempts import files_in, last_attempt, write_of
from node.saves.checkpoint_globs import selected_around
from node.saves.checkpoints import Found
from node.saves.inspection import has_writer
from node.saves.names import is_log, is_log_in_checkpoint
from protocol.runs import local_files
from protocol.runs.local_files import Choice, Directory, Local, Snapshot
from storage.snapshots.entries import ASIDE, RESTORING
from storage.snapshots.listing import Listing


@dataclass(frozen=True, slots=True)
class LocalData:
    """The data below `root`, compared with a listing. Paths are relative to `root`. Methods raise OSError."""

    root: str
    listing: Listing
    checkpoints: dict[str, Found]
    directory: Directory
    snapshot: Snapshot
    globs: Sequence[str]  # of `--checkpoints`

    @staticmethod
    def of(
        root: str,
        source: Source,
        listing: Listing,
        checkpoints: Collection[Found],
        rows: Sequence[dict[str, Any]],
        globs: Sequence[str],
    ) -> LocalData:
        """`rows` describes the snapshot of `source`, followed by the earlier ones."""
        inode = source.continuing_directories.get(root)
        is_superseded = root in source.superseded_directories
        registered = Directory(
            attempt=last_attempt(source.directory, source.name, root),
            continues=inode in (0, os.stat(root).st_ino) and not is_superseded,
            is_superseded=is_superseded,
        )
        row, *earlier = rows
        folder = Path(root)
        label = AttemptLabel.read(folder, source.directory, source.name)
        remembered = label.relation_to(row, folder, source.directory)
        directory = local_files.best_informed(registered, remembered, label.recorded_ns)
        by_path = {found.path: found for found in checkpoints}
        was_judged = label.ended_ns and not directory.is_remembered  # by the attempt's last flush
        if remembered.continues and remembered.attempt and not was_judged:
            killed_at = None if label.ended_ns else remembered.attempt.ended_ns / 1e9
            for path in interrupted_save(root, listing, killed_at, remembered.attempt):
                torn = selected_around(globs, path)
                by_path[torn] = Found(torn, step=None, whole=False, saved_ns=0)
        snapshot = Snapshot(
            checkpoints=tuple(listing.index.checkpoints),
            taken_ns=int(row["time"] * 1e9),
            went_back=local_files.went_back(row["checkpoint"], [each["checkpoint"] for each in earlier]),
        )
        return LocalData(root, listing, by_path, directory, snapshot, globs)

    def choose(self, path: str, sidecars: Collection[str] = ()) -> Choice:
        """Decide about a path that differs from the snapshot. A database and its `sidecars` are one unit."""
        if path in self.checkpoints:
            return self._choose_checkpoint(self.checkpoints[path])
        if is_log(path) and has_writer(Path(self.root, path)):
            return Choice.KEEP  # the shell or the scheduler has opened it for the attempt that is starting
        around = self.checkpoints.get(selected_around(self.globs, path))
        if around is not None and not around.whole and not is_log_in_checkpoint(path):
            return Choice.SET_ASIDE  # a table or a text is part of the torn save
        statuses = [os.lstat(f"{self.root}/{each}") for each in (path, *sidecars)]
        statuses += self._files(path).values()
        local = self._described(path, statuses, [path], self.listing.get(path) is not None)
        return local_files.choose_file(local, self.directory, self.snapshot)

    def checkpoints_below(self, folder: str) -> list[str]:
        return [path for path in self.checkpoints if path.startswith(f"{folder}/")]

    def _choose_checkpoint(self, found: Found) -> Choice:
        """SET_ASIDE for a directory that the snapshot has means that its files are compared one by one."""
        if not found.whole:
            return Choice.SET_ASIDE
        is_listed = not found.path or self.listing.get(found.path) is not None
        files = self._files(found.path)
        changed = [path for path in files if not is_log(path) and not self._is_unchanged(path, files[path])]
        if is_listed and not changed:
            return Choice.SET_ASIDE
        replacing = [path for path in changed if self.listing.get(path) is not None]
        local = self._described(
            found.path, [files[path] for path in replacing or changed or files], replacing, is_listed
        )
        return local_files.choose_checkpoint(local, self.directory, self.snapshot)

    def _described(self, path: str, statuses: list[os.stat_result], replaced: list[str], is_listed: bool) -> Local:
        written_ns = max((status.st_mtime_ns for status in statuses), default=0)
        is_older = any(entry and written_ns < entry.mtime_ns for entry in map(self.listing.get, replaced))
        return Local(path, tuple(map(write_of, statuses)), is_listed, is_older)

    def _is_unchanged(self, path: str, status: os.stat_result) -> bool:
        entry = self.listing.get(path)
        return entry is not None and (entry.size, entry.mtime_ns) == (status.st_size, status.st_mtime_ns)

    def _files(self, path: str) -> dict[str, os.stat_result]:
        found = files_in(os.path.join(self.root, path))
        files = {os.path.relpath(each, self.root): status for each, status in found.items()}
        return {each: status for each, status in files.items() if each.partition("/")[0] not in (ASIDE, RESTORING)}
