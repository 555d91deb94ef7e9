"""Decides which directories are ingested as one artifact. The files in them are not ingested separately.

A directory qualifies if the hosts file names it, a known framework writes it where a kind is watched, or it is already
a directory artifact. A kind whose globs select only some files of a checkpoint (`runs/**/*.pt`) gets those files.
Among the files of a user's kind, a name such as `step_5` is not enough, because several hosts may fill that directory.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import islice

from node.base.files.paths import with_parents
from node.ingest.root.patterns import NO_GLOBS, KindPatterns, reserved
from node.saves.checkpoints import first_names
from node.saves.frameworks import NAMES_MAX, framework_of, is_temp_file, will_be_renamed
from node.saves.state_files import is_state
from protocol.fleet import Kind
from protocol.names import SQLITE_SIDECARS
from storage.archive.tree import read_tree
from storage.portable.walk import ignore_error, walk

ANY_FILE = "\x01"  # no glob names this file, so a glob that matches it matches every file of its directory


class CheckpointMatcher:
    """Finds the directories to ingest as one artifact. `at` and `find` do I/O in threads; `around` does none."""

    def __init__(
        self,
        root: str,
        stated: Mapping[str, Sequence[str]] = NO_GLOBS,
        usual: Mapping[str, Sequence[str]] = NO_GLOBS,
        mark_of: Callable[[str], int | None] = lambda path: None,
        files: Mapping[str, Sequence[str]] = NO_GLOBS,
        replica_folders: tuple[str, ...] = (),
        has_version: Callable[[str, str], bool] = lambda path, kind: False,
    ) -> None:
        """`mark_of` returns the change token of the artifact at a path, or None. A directory's path ends in a slash.

        `files` has the file globs of the kinds that users define. Checkpoints are recognized among those files.
        `has_version` says whether the cluster has a directory as one artifact of a kind.
        """
        self._root = root
        self.replica_folders = replica_folders  # nothing below them is ingested
        self._stated, self._usual = KindPatterns(stated), KindPatterns(NO_GLOBS, usual)
        self._files, self._mark_of = KindPatterns(files), mark_of
        self._has_version = has_version
        self._by_file: set[str] = set()  # one entry for each run directory with a live database or an open data file
        self.found: dict[str, str] = {}  # the kind of each directory that has matched so far

    @classmethod
    def of_kinds(
        cls,
        root: str,
        kinds: Sequence[Kind],
        replica_folders: tuple[str, ...],
        mark_of: Callable[[str], int | None] = lambda path: None,
        has_version: Callable[[str, str], bool] = lambda path, kind: False,
    ) -> CheckpointMatcher:
        stated = {kind.name: kind.folders for kind in kinds}
        usual = {kind.name: kind.usual_folders for kind in kinds}
        files = {kind.name: kind.paths for kind in kinds if not (kind.usual_folders or kind.snapshot)}
        return cls(root, stated, usual, mark_of, files, replica_folders, has_version)

    def may_hold(self, folder: str) -> bool:
        """Return whether this directory, or one below it, could be a checkpoint according to the configured globs."""
        if reserved(folder, self.replica_folders):
            return False
        patterns = (self._stated, self._usual, self._files)
        return any(known.may_hold(folder) or known.kind_of(folder) for known in patterns)

    def around(self, path: str) -> str | None:
        """Return the known checkpoint directory that contains or equals a path, or None."""
        if not self.found:
            return None
        for folder in with_parents(path):
            if folder in self.found:
                return folder
        return None

    def at(self, folder: str) -> bool:
        """Return whether a directory is to be ingested as one artifact, and cache a positive result."""
        if folder in self.found:
            return True
        has_replicas = any(each.startswith(f"{folder}/") for each in self.replica_folders)
        kind = None if has_replicas or reserved(folder, self.replica_folders) else self._kind_at(folder)
        if kind is None:
            return False
        self.found[folder] = kind
        return True

    def find(self, path: str) -> str | None:
        """Return the outermost directory above a file that is ingested as one artifact, or None."""
        return next(filter(self.at, with_parents(path)[:-1]), None)

    def may_join_checkpoint(self, path: str) -> bool:
        """Return whether a trainer's state beside this file would make its directory a checkpoint. Does no I/O."""
        return any(map(self._needs_state, with_parents(path)[:-1]))

    def is_stated(self, folder: str) -> bool:
        """Return whether the hosts file names this directory explicitly."""
        return self._stated.kind_of(folder) is not None

    def is_among_files(self, folder: str) -> bool:
        """Return whether only a kind's file globs cover this directory, so its files could be ingested separately."""
        return not self._configured_kind(folder) and self._kind_of_files(folder) is not None

    def ingest_by_file(self, folder: str) -> None:
        """Stop recognizing a directory among a kind's files, because waiting for all of it would delay each file."""
        self._by_file.add(folder)

    def is_kept(self, folder: str) -> bool:
        """Return whether a directory is already an artifact in its current state. Raises OSError."""
        mark = self._mark_of(f"{folder}/")
        return mark is not None and read_tree(os.path.join(self._root, folder)).mark == mark

    def forget(self, folder: str) -> None:
        self.found.pop(folder, None)

    def _configured_kind(self, folder: str) -> str | None:
        return self._stated.kind_of(folder) or self._usual.kind_of(folder)

    def _kind_at(self, folder: str) -> str | None:
        configured = self._configured_kind(folder)
        kind = configured or self._kind_of_files(folder)
        if kind is not None and self._qualifies(folder, kind, is_among_files=not configured):
            return kind
        return (kind or "") if self._mark_of(f"{folder}/") is not None else None

    def _qualifies(self, folder: str, kind: str, is_among_files: bool) -> bool:
        """Return whether a directory that a kind's globs cover is one artifact, by its name and its entries."""
        try:
            names = first_names(self._root, folder)
        except OSError:
            return False  # not a directory, deleted or unreadable
        if is_among_files and (folder in self._by_file or any(each.endswith(SQLITE_SIDECARS) for each in names)):
            return False
        name = folder.rpartition("/")[2]
        if is_temp_file(name):
            return will_be_renamed(name, names)
        return self.is_stated(folder) or self._is_checkpoint(folder, name, names, kind)

    def _is_checkpoint(self, folder: str, name: str, names: list[str], kind: str) -> bool:
        if framework_of(name, names) is None:
            return False
        if not self._needs_state(folder) or self._has_version(folder, kind):
            return True
        entries = walk(os.path.join(self._root, folder), ignore_error)
        paths = [path for path, _ in islice(entries, NAMES_MAX)]
        if not (any(is_state(name, path) for path in paths) or framework_of("", names)):
            return False
        # Once a file was replicated alone, other nodes have the directory, and an artifact could not take its path.
        return all(self._mark_of(f"{folder}/{path}") is None for path in paths)

    def _needs_state(self, folder: str) -> bool:
        """Return whether a directory is named like a checkpoint, and a user's kind would also take its files alone."""
        if not is_named_like_a_save(folder.rpartition("/")[2]):
            return False
        return not self.is_stated(folder) and self._files.kind_of(f"{folder}/{ANY_FILE}") is not None

    def _kind_of_files(self, folder: str) -> str | None:
        """Return the kind whose file globs match a directory, or every file in one that is named like a checkpoint."""
        kind = self._files.kind_of(folder)
        if kind is None and (inside := self._files.kind_of(f"{folder}/{ANY_FILE}")):
            return inside if framework_of(folder.rpartition("/")[2], ()) else None
        return kind


@lru_cache(maxsize=1024)  # the event loop asks for each directory above each new file
def is_named_like_a_save(name: str) -> bool:
    """Return whether a directory has a name such as `step_5` or `checkpoint-5`."""
    framework = framework_of(name, ())
    return framework is not None and not framework.still_running  # a run's name has its id, so it has one writer
