"""Lists the checkpoints in a run's directories again and again, while the command runs.

A scan opens only the files that have changed since the last one. Otherwise it would count as the command's read of the
restored checkpoint. Inspecting a changed directory opens its unchanged files too, which `forbid_opening` prevents.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from node.base.files.exclusions import included_below
from node.run.checkpoint.contents import Contents, contents_of
from node.saves.attempts import bytes_in, files_in
from node.saves.checkpoint_globs import selects
from node.saves.checkpoints import NEVER_FINISHED, framework_at, inspect, mark_of, save_at
from node.saves.frameworks import Framework
from node.saves.names import may_be_save
from node.saves.save_names import is_report
from node.saves.unclosed import UnclosedFiles
from protocol.errors import SporeError
from protocol.steps import is_setting, step_of


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint file or directory. `path` is relative to `root`, which is one of the run's directories."""

    root: Path
    path: str
    saved_ns: int = 0
    size: int = 0
    contents: Contents = Contents.UNKNOWN
    whole: bool = True
    mark: int = 0  # changes with every write, but not with a rename
    file_marks: frozenset[int] = field(default=frozenset(), compare=False)  # one for each file of a directory
    is_unconfirmed: bool = False  # only a guess from its name says that it is not whole

    @property
    def absolute(self) -> Path:
        """The checkpoint's full path, as the command gets it."""
        return self.root / self.path

    @property
    def step(self) -> int | None:
        """The training step in the checkpoint's name, if it has one."""
        return step_of(self.path)

    @property
    def label(self) -> str:
        """The checkpoint's name in messages. If the run's directory is itself the checkpoint, that is its path."""
        return self.path or str(self.root)


@dataclass(slots=True)
class Scan:
    """The result of one scan. `checkpoints` has the whole ones."""

    checkpoints: list[Checkpoint] = field(default_factory=list)
    unfinished: list[Checkpoint] = field(default_factory=list)  # directories, or this host's shares of them
    has_files: bool = False

    def save_times(self, root: Path) -> dict[str, int]:
        """Return when each whole checkpoint in one of the run's directories was saved."""
        return {each.path: each.saved_ns for each in self.checkpoints if each.root == root}


@dataclass(slots=True)
class _Unopened:
    """A directory whose files must not be opened."""

    checkpoint: Checkpoint
    state_ns: int  # when its state was written last
    last_mark: int  # in the last scan


class _Result(NamedTuple):
    """The result of a scan for one path. `checkpoint` is None if the path only has a checkpoint's name."""

    mark: int
    checkpoint: Checkpoint | None


class Inventory:
    """Finds the checkpoints that `globs` select or, without any, those that a watch recognizes."""

    def __init__(self, roots: Sequence[Path], globs: Sequence[str] = ()) -> None:
        self._roots = roots
        self._globs = globs
        self._results: dict[Path, _Result] = {}  # from the current scan, or the last one between scans
        self._last_results: dict[Path, _Result] = {}  # from the scan before that
        self._unopened: dict[Path, _Unopened] = {}
        self._unchanged_files: set[Path] = set()  # checkpoint files that no scan has seen change since `forbid_opening`

    def forbid_opening(self) -> None:
        """Open no file in the checkpoint directories of the last scan, until `allow_opening`.

        The agent is about to observe whether the command reads them, and an open by a scan would pass for that.
        A checkpoint that is one file is opened one scan after its first change.
        """
        for path, (mark, known) in self._results.items():
            if known is None:
                continue
            if not os.path.isdir(path):
                self._unchanged_files.add(path)
                continue
            with suppress(OSError):
                self._unopened[path] = _Unopened(known, _state_time_ns(known), mark)

    @property
    def needs_two_scans(self) -> bool:
        """Whether some checkpoint's next save counts only in the second scan that sees it."""
        return bool(self._unopened or self._unchanged_files)

    def allow_opening(self) -> None:
        """Let scans open all checkpoints again, because the command's read has been seen."""
        self._unopened = {}
        self._unchanged_files = set()

    def scan(self) -> Scan:
        """Walk the run's directories, and return their checkpoints. One with a file that a kill cut off is left out.

        The observer chooses the checkpoint to resume from among them, and compares successive scans to find the
        command's new saves.
        """
        self._last_results = self._results
        self._results = {}
        scan = Scan()
        for root in self._roots:
            self._scan_root(root, scan)
        unclosed = {root: UnclosedFiles.read(str(root), self._globs) for root in self._roots}
        scan.checkpoints = [each for each in scan.checkpoints if not unclosed[each.root].tearing(each.path)]
        return scan

    def _add_if_checkpoint(self, root: Path, folder: str, scan: Scan) -> bool:
        """Add a directory to the scan if it is a checkpoint, and return whether to look for checkpoints inside it.

        The files of a checkpoint are no checkpoints themselves, unless `--checkpoints` selects them instead of it.
        """
        is_selected = selects(self._globs, folder)
        framework = framework_at(str(root), folder, self._globs)
        if framework is None:
            return True
        found = self._inspect_directory(Checkpoint(root, folder), framework)
        scan.has_files |= found is None or found.size > 0
        if found is not None and not found.whole:
            scan.unfinished.append(found)
            return found.is_unconfirmed and bool(self._globs)
        if self._globs and not is_selected:
            return True
        if found is not None:
            scan.checkpoints.append(found)
        return False

    def _scan_root(self, root: Path, scan: Scan) -> None:
        """Add one tree to a scan. A subdirectory that cannot be read is skipped, as the command may be changing it.

        Paths that no snapshot would contain are skipped, because another machine could not resume from them.
        """

        def enters(folder: str) -> bool:
            try:
                return self._add_if_checkpoint(root, folder, scan)
            except SporeError:
                return False

        def matters(path: str, entry: os.DirEntry[str]) -> bool:
            # One plain file proves that the directory is not empty. After that, only possible saves are needed.
            if entry.name.endswith(NEVER_FINISHED):
                return False
            return not scan.has_files or entry.is_dir(follow_symlinks=False) or self._is_candidate_file(path)

        for path, entry in included_below(str(root), matters, enters):
            if entry.is_file(follow_symlinks=False):
                scan.has_files = True
                found = self._inspect_file(Checkpoint(root, path)) if self._is_candidate_file(path) else None
                if found is not None:
                    scan.checkpoints.append(found)

    def _is_candidate_file(self, path: str) -> bool:
        """Whether a file's name makes it worth inspecting: the user's globs decide, or else the usual names."""
        if self._globs:
            return selects(self._globs, path)
        return may_be_save(path) and not is_setting(path)

    def _reuse_last_result(self, path: Path, mark: int) -> bool:
        """Carry over the last scan's result if a path is unchanged, and return whether that was done.

        An incomplete save is inspected again, because it can become whole without a write, when its writer closes it.
        """
        last = self._last_results.get(path)
        if last is None or last.mark != mark:
            return False
        if last.checkpoint is not None and not last.checkpoint.whole:
            return False
        self._results[path] = last
        return True

    def _inspect_directory(self, candidate: Checkpoint, framework: Framework) -> Checkpoint | None:
        """Describe a checkpoint directory, whole or not. None if it has only a step's results. Raises OSError.

        Only a whole one may be passed to the command. Results, such as a step's evaluation, have no state to resume
        from.
        """
        path = candidate.absolute
        if path in self._unopened:
            return self._describe_without_opening(path)
        if self._reuse_last_result(path, mark_of(path)):
            return self._results[path].checkpoint
        inspection = inspect(path, framework, is_selected=selects(self._globs, candidate.path))
        files = files_in(str(path))
        found = replace(
            candidate,
            saved_ns=inspection.saved_ns or inspection.changed_ns,
            size=sum(status.st_size for status in files.values()),
            contents=contents_of(path),
            whole=not inspection.lacks,
            mark=inspection.mark,
            is_unconfirmed=inspection.is_unconfirmed,
            file_marks=frozenset(hash((each.st_ino, each.st_size, each.st_mtime_ns)) for each in files.values()),
        )
        _, before = self._last_results.get(path, (0, None))
        if before is not None and before.whole and found.file_marks < before.file_marks:
            found = replace(before, whole=found.whole, contents=found.contents)  # a deletion is no new save
        self._results[path] = _Result(inspection.mark, None if inspection.is_results else found)
        return self._results[path].checkpoint

    def _describe_without_opening(self, path: Path) -> Checkpoint:
        """Describe a checkpoint directory without opening its files, which would pass for the command's read.

        It counts as a new save once its state files are newer, and it has stayed unchanged from one scan to the next.
        """
        unopened = self._unopened[path]
        mark = mark_of(path)
        is_at_rest = mark == unopened.last_mark
        unopened.last_mark = mark
        if is_at_rest and mark != unopened.checkpoint.mark:
            state_ns = _state_time_ns(unopened.checkpoint)
            if state_ns > unopened.state_ns:
                size = bytes_in(path)
                unopened.checkpoint = replace(unopened.checkpoint, saved_ns=state_ns, size=size, mark=mark)
                unopened.state_ns = state_ns
        self._results[path] = _Result(unopened.checkpoint.mark, unopened.checkpoint)
        return unopened.checkpoint

    def _inspect_file(self, candidate: Checkpoint) -> Checkpoint | None:
        """Describe a whole checkpoint file. Returns None if it is gone, unfinished or no save.

        An unchanged file keeps its last result, because opening the restored checkpoint again would pass for the
        command's read. An empty file is not opened either: the command may be truncating the restored checkpoint, which
        inotify reports only when the truncation has ended.
        """
        path = candidate.absolute
        try:
            status = path.lstat()
        except OSError:
            return None
        mark = hash((status.st_ino, status.st_size, status.st_mtime_ns))
        if self._reuse_last_result(path, mark):
            return self._results[path].checkpoint
        is_first_change = path in self._unchanged_files
        self._unchanged_files.discard(path)
        if is_first_change and status.st_size and path in self._last_results:
            # A write changes the stat first, and inotify reports it last. An open in between would pass for a read.
            self._results[path] = self._last_results[path]
            return self._results[path].checkpoint
        save = save_at(path, candidate.path, self._globs) if status.st_size else None
        found = None
        if save is not None and save.whole:
            found = replace(
                candidate, saved_ns=status.st_mtime_ns, size=status.st_size, contents=contents_of(path), mark=mark
            )
        elif save is not None or self._globs:
            return None  # this is not remembered, because the file may become whole when its writer closes it
        self._results[path] = _Result(mark, found)
        return found


def state_files(checkpoint: Checkpoint) -> list[str]:
    """Return a checkpoint's files without its logs and settings, unless it has no others. Raises OSError.

    The paths are relative to the root, the topmost first.
    """
    files = [os.path.relpath(path, checkpoint.root) for path in files_in(str(checkpoint.absolute))]
    state = [path for path in files if not is_report(path)]
    return sorted(state or files, key=lambda path: (path.count("/"), path))


def _state_time_ns(checkpoint: Checkpoint) -> int:
    """Return when a checkpoint's training state was last written. A later log or setting does not make a new save."""
    return max((os.lstat(checkpoint.root / path).st_mtime_ns for path in state_files(checkpoint)), default=0)
