"""Finds the files of a run's directory whose reads and writes show whether a command has resumed.

Extensions, the user's globs and the layouts of frameworks decide which files these are. Words in names do not.
"""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from node.base.files.exclusions import IGNORE_FILE, included_below
from node.base.files.paths import is_within_any
from node.saves.checkpoint_globs import selects
from node.saves.save_names import is_report, may_have_state
from protocol.names import INCOMPLETE
from protocol.runs.local_files import SETTINGS_ENDINGS, SOURCE_ENDINGS
from protocol.runs.resuming import File, Role
from storage.portable.sqlite_files import SIDECARS
from storage.snapshots.index import FirstWrite

DATABASE_ENDINGS = (".db", ".sqlite", ".sqlite3", ".duckdb")


def role_of(path: str, globs: Sequence[str], checkpoints: Collection[str] = ()) -> Role | None:
    """Return the role of a path in a watched directory, or None if it is no evidence."""
    if f"~{INCOMPLETE}" in path or path.endswith((*SIDECARS, IGNORE_FILE)):
        return None
    if selects(globs, path) or path in checkpoints:
        return Role.SAVE
    if path.endswith(".json"):  # it may be a setting, or the state of XGBoost or of a batch job
        return Role.UNKNOWN
    if is_report(path) or path.endswith(SOURCE_ENDINGS + SETTINGS_ENDINGS):
        return None
    if path.endswith(DATABASE_ENDINGS):
        return Role.DATABASE
    if may_have_state(path) or is_within_any(path, checkpoints):
        return Role.SAVE
    return Role.UNKNOWN


def candidates_in(
    root: str, globs: Sequence[str], checkpoints: Collection[str] = ()
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield the directories that a snapshot would have, and its files that may be evidence."""

    def matters(path: str, entry: os.DirEntry[str]) -> bool:
        if entry.is_dir(follow_symlinks=False):
            return True
        return entry.is_file(follow_symlinks=False) and role_of(path, globs, checkpoints) is not None

    return included_below(root, matters)


@dataclass(slots=True)
class Evidence:
    """The evidence in the directories of a run. All paths are absolute."""

    files: list[File] = field(default_factory=list)
    folders: list[str] = field(default_factory=list)

    def add(
        self, root: str, globs: Sequence[str], checkpoints: Collection[str], trail: Mapping[str, FirstWrite]
    ) -> None:
        """Add a directory's files, and the deleted saves that its trail remembers. This blocks."""
        self.folders.append(root)
        deleted = dict(trail)
        for path, entry in candidates_in(root, globs, checkpoints):
            with suppress(OSError):
                status = entry.stat(follow_symlinks=False)
                role = role_of(path, globs, checkpoints)
                if entry.is_dir(follow_symlinks=False):
                    self.folders.append(f"{root}/{path}")
                elif role is not None and status.st_size:
                    first = deleted.pop(path, FirstWrite(status.st_mtime_ns))
                    self.files.append(
                        File(f"{root}/{path}", role, first.time_ns, status.st_mtime_ns, first.is_rewritten)
                    )
        for path, first in deleted.items():
            self.files.append(File(f"{root}/{path}", Role.SAVE, first.time_ns, None))
