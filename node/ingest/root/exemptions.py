"""Decides which of the root's files without a kind need no copy.

Those are the files that git tracks, that a tool recreates, or that `ignore_files` lists. A tracked file is exempt even
while a user edits it, so a safety check must also ask for `unsaved_work`. All methods run in threads.
"""

import os
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from node.base.files.exclusions import is_environment, is_regenerated
from node.base.files.git import Repository, has_content
from protocol.errors import Code, Reason
from protocol.verdict import ignores_directory, ignores_file
from storage.blobstore.mappings import COARSE_TICK_NS

UNCOMMITTED = Reason(
    Code.NO_MATCHING_KIND, "has uncommitted changes; commit and push them (content in Git LFS counts as uncommitted)"
)
REFS_NAMED_MAX = 5  # keeps the message on one line


class Checkout:
    """A git working tree in the root or around it. Paths are relative to the root."""

    def __init__(self, root: str, top: str) -> None:
        self._root = root
        self._top = top
        self._repository = Repository(top)
        self._index: Path | None = None
        self._index_token: object = None
        self._verified: dict[str, tuple[object, str]] = {}  # the change token and blob of each unedited file
        self.path = os.path.relpath(os.path.join(top, ".git"), root)
        self.tracked: dict[str, str] = {}  # object ids
        self.error = ""

    def refresh(self) -> bool:
        """Read the index if it has changed, and return whether the set of tracked files has."""
        before = self.tracked
        try:
            self._index = self._index or self._repository.path_of("index")
            token = _change_token(self._index)
            if token == self._index_token:
                return False
            self.tracked = self._in_root(self._repository.staged())
            self._index_token = token
            self.error = ""
        except OSError as error:
            self.tracked = {}
            self._index = self._index_token = None
            self.error = str(error)
        return before.keys() != self.tracked.keys()

    def _in_root(self, ids: dict[str, str]) -> dict[str, str]:
        prefix = os.path.join(self._root, "")
        absolute = ((os.path.join(self._top, path), blob) for path, blob in ids.items())
        return {path.removeprefix(prefix): blob for path, blob in absolute if path.startswith(prefix)}

    def unsaved_work(self, matters: Callable[[str], bool]) -> Iterator[tuple[str, Reason]]:
        """Yield the tracked files that differ from HEAD, and `.git` if it has unpushed commits."""
        try:
            committed = self._in_root(self._repository.committed())
            if refs := self._repository.unpushed(self._root):
                why = f"has unpushed work in {', '.join(refs[:REFS_NAMED_MAX])}; push it to a branch on another machine"
                yield self.path, Reason(Code.NO_MATCHING_KIND, why)
        except OSError as error:
            committed = {}
            yield self.path, _unreadable(error)
        for path, blob in self.tracked.items():
            if matters(path) and (committed.get(path) != blob or self._is_edited(path, blob) or self._has_log(path)):
                yield path, UNCOMMITTED

    def _has_log(self, path: str) -> bool:
        """Whether a database has data in an untracked sidecar, which the scans count as part of it."""
        for sidecar in (f"{path}-wal", f"{path}-journal"):
            with suppress(OSError):
                if sidecar not in self.tracked and os.path.getsize(os.path.join(self._root, sidecar)):
                    return True
        return False

    def _is_edited(self, path: str, blob: str) -> bool:
        """A deleted file has nothing to lose, and a submodule is a checkout of its own."""
        full = Path(self._root, path)
        try:
            state = (_change_token(full), blob)
            has_bytes = stat.S_IFMT(full.lstat().st_mode) in (stat.S_IFREG, stat.S_IFLNK)
            if has_bytes and self._verified.get(path) != state and not has_content(str(full), blob):
                return True
        except OSError as error:
            return not isinstance(error, FileNotFoundError | NotADirectoryError)
        self._verified[path] = state
        return False


class Exemptions:
    """Finds the checkouts as the scans reach them, and classifies paths."""

    def __init__(self, root: str, ignore: Sequence[str] = ()) -> None:
        self._root = root
        self._ignore = ignore
        self._checkouts: dict[str, Checkout] = {}  # by absolute top directory
        self.changed_ns = 0  # earlier answers may be outdated

    def refresh(self) -> None:
        """Notice the changes to the known checkouts, and a new one around the root."""
        for top, checkout in self._checkouts.copy().items():
            if not _is_checkout(top):
                del self._checkouts[top]
            elif not checkout.refresh():
                continue
            self.changed_ns = time.time_ns()
        for outer in Path(self._root).parents:
            self.discover(str(outer))

    def enter(self, folder: str) -> bool:
        """Prepare for listing a directory, and return whether all of it is exempt."""
        if self.covers(folder, is_folder=True):
            return True
        self.discover(str(Path(self._root, folder)))
        return False

    def discover(self, top: str) -> None:
        """Note the checkout in a directory, if it has one. The path is absolute."""
        if top not in self._checkouts and _is_checkout(top):
            checkout = Checkout(self._root, top)
            checkout.refresh()
            self._checkouts[top] = checkout
            self.changed_ns = time.time_ns()

    def covers(self, path: str, *, is_folder: bool) -> bool:
        """Whether a path or a directory above it is ignored or regenerated."""
        while not self._is_listed(path, is_folder):
            path = path.rpartition("/")[0]
            is_folder = True
            if not path:
                return False
        return True

    def _is_listed(self, path: str, is_folder: bool) -> bool:
        ignores = ignores_directory if is_folder else ignores_file
        return ignores(path, self._ignore) or is_regenerated(self._root, path, is_folder)

    def covers_link(self, path: str) -> bool:
        """Whether a symlink's target is exempt. If git tracks the link, it has only the target's name."""
        full = os.path.join(self._root, path)
        return (
            ignores_file(path, self._ignore) or self.covers(path, is_folder=os.path.isdir(full)) or is_environment(full)
        )

    def covers_file(self, path: str) -> bool:
        """Whether a file is exempt, in a directory that is not."""
        top = os.path.join(self._root, path)
        while top:
            top = top.rpartition("/")[0]
            if (checkout := self._checkouts.get(top)) and path in checkout.tracked:
                return True
        return self._is_listed(path, is_folder=False)

    def unreadable(self) -> Iterator[tuple[str, Reason]]:
        """Yield each `.git` in the root that git cannot read. No file counts as tracked there."""
        for checkout in self._relevant():
            if checkout.error and not ignores_directory(checkout.path, self._ignore):
                yield checkout.path, _unreadable(checkout.error)

    def unsaved_work(self, matters: Callable[[str], bool]) -> Iterator[tuple[str, Reason]]:
        """Yield the uncommitted files for which `matters` is true, and each `.git` with unpushed commits."""
        for checkout in self._relevant():
            for path, why in () if checkout.error else checkout.unsaved_work(matters):
                if not (ignores_file(path, self._ignore) or ignores_directory(path, self._ignore)):
                    yield path, why

    def _relevant(self) -> list[Checkout]:
        """An outer checkout, such as that of a home directory, matters only if it tracks files in the root."""
        return [each for each in self._checkouts.copy().values() if each.tracked or not each.path.startswith("../")]


def _is_checkout(top: str) -> bool:
    return os.path.lexists(f"{top}/.git")


def _unreadable(error: object) -> Reason:
    return Reason(Code.NO_MATCHING_KIND, f"cannot be read, so the checkout's files count as unprotected: {error}")


def _change_token(file: Path) -> object:
    """Return a value that equals an earlier one only if the file is unchanged. A recent ctime proves nothing."""
    with suppress(FileNotFoundError):
        status = file.lstat()
        if status.st_ctime_ns < time.time_ns() - COARSE_TICK_NS:
            return status.st_ino, status.st_size, status.st_ctime_ns
    return object()
