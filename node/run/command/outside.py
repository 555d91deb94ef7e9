"""Finds the files that the command wrote outside the run's directories, and the saves among them."""

import errno
import os
import re
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path

from node.base.files.exclusions import Scope, has_rule, included_entries, is_secret
from node.base.files.paths import with_parents
from node.base.host.daemon_calls import finishes_within
from node.commands.restore.attempt_label import AttemptLabel
from node.saves.checkpoint_globs import selects
from node.saves.checkpoints import framework_at, inspect, save_at
from node.saves.inspection import has_writer
from node.saves.names import may_be_save
from protocol.errors import SporeError
from storage import presence
from storage.portable.walk import ignore_error, walk
from storage.portable.writers import written_by

FILES_MAX = 10_000  # that a rehearsal remembers
REHEARSAL_SECONDS = 30.0  # for its search; the command's arguments may name a data set
LINKED_MAX = 200  # entries that decide whether to search behind a symlink, which may lead to a large data set
CLOCK_NS = 10**7  # a file's time comes from a clock that is up to one tick behind
ROUNDING_NS = 2 * 10**9  # some file systems round times down to whole or even seconds
VIRTUAL = (Path("/proc"), Path("/sys"), Path("/dev"))
CACHE_VARIABLES = ("HF_HOME", "XDG_CACHE_HOME")
# The directories of compilers and of downloads, such as huggingface_hub's `TYPE--OWNER--NAME` and that of torch.hub.
CACHES = re.compile(r"/(\.cache|\.triton|\.nv|(models|datasets|spaces)--[^/]+|hub/checkpoints)(/|$)")
NOT_SEARCHED = ("CACHEDIR.TAG", ".spore/store", ".spore/volume")  # mark a cache, a node's root and a `--to` directory
# A directory has vanished, or it or its ignore file is unusable. After other errors, its content is unknown.
HARMLESS_ERRORS = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.EISDIR, errno.EILSEQ, errno.EFBIG)


class Changes:
    """The files that have been written since a Unix time.

    A moved or copied file may keep its modification time, so a new file counts too if it has one of `known_mtimes_ns`.
    The ctime alone would count each file that another run has linked.
    """

    def __init__(self, since_ns: int, known_mtimes_ns: Collection[int] = ()) -> None:
        self._since_ns = since_ns
        self._known_mtimes_ns = known_mtimes_ns

    def below(self, tops: Sequence[Path], without: Iterable[Path]) -> Iterator[tuple[Path, str]]:
        """Yield each changed file below some real paths, as its top and its relative path. Raises OSError.

        New weights come with the other files of their save's directory, which may be older. This leaves out caches,
        secrets, the directories `without`, and whatever a snapshot would. A symlink that leads out of all tops becomes
        another top if something has changed near its target.
        """
        caches = [Path(os.environ[name]) for name in os.environ.keys() & CACHE_VARIABLES]
        searched = list(tops)
        skipped = {Path(os.path.realpath(each)) for each in (*VIRTUAL, *tops, *without, *caches)}
        queue: deque[tuple[Path, str, Scope]] = deque((top, "", ()) for top in tops)
        while queue:
            top, folder, outer = queue.popleft()
            is_top = not folder and top in tops
            with self._skipping_on_error(top / folder):
                matters = self._matters if is_top or not self._has_new_weights(top / folder) else lambda *_: True
                for path, entry, scope in included_entries(str(top), folder, outer, matters):
                    real = Path(os.path.realpath(top / path))
                    is_cache = CACHES.search(str(real) if entry.is_symlink() else f"/{path}")
                    if is_cache or real in skipped or any(os.path.exists(real / mark) for mark in NOT_SEARCHED):
                        continue
                    is_folder = entry.is_dir(follow_symlinks=False)
                    if is_secret(path, is_folder) and not has_rule(scope, path, is_folder):
                        continue
                    if is_folder:
                        queue.append((top, path, scope))
                    elif entry.is_symlink() and any(map(real.is_relative_to, (*searched, *VIRTUAL))):
                        continue
                    elif os.path.isfile(real):
                        yield top, path
                    elif self._has_changes_near(real):
                        searched.append(real)
                        queue.append((top / path, "", ()))

    def has(self, path: Path | os.DirEntry[str]) -> bool:
        """Whether a file has changed. Symlinks are followed."""
        try:
            status = path.stat()
        except OSError as error:
            return error.errno in presence.DISK_FAULTS  # the search then fails on it
        since_ns = self._since_ns - (CLOCK_NS if status.st_ctime_ns % 10**9 else ROUNDING_NS)
        is_written = status.st_mtime_ns >= since_ns or status.st_mtime_ns in self._known_mtimes_ns
        return is_written and status.st_ctime_ns >= since_ns

    @contextmanager
    def _skipping_on_error(self, folder: Path) -> Iterator[None]:
        """Skip a directory that cannot be searched. Raises OSError if it may have a new save."""
        try:
            yield
        except OSError as error:
            changed = (path for path, entry in walk(folder, ignore_error) if self.has(entry))
            saves = (path for path in changed if may_be_save(path) or framework_at(str(folder), path))
            if error.errno not in HARMLESS_ERRORS or any(saves):
                raise OSError(error.errno, f"{folder}: {error.strerror}") from error

    def _matters(self, path: str, entry: os.DirEntry[str]) -> bool:
        with suppress(OSError):  # a symlink may form a loop
            return self.has(entry) or entry.is_dir()  # in this order, because `is_dir` raises after a disk fault
        return False

    def _has_new_weights(self, folder: Path) -> bool:
        """Whether a directory is one save, and a file in it that is named like a save has changed. Raises OSError."""
        if framework_at(str(folder.parent), folder.name) is None:
            return False
        return any(may_be_save(file.name) and self.has(file) for file in folder.iterdir())

    def _has_changes_near(self, folder: Path) -> bool:
        return self.has(folder) or any(self.has(entry) for _, entry in islice(walk(folder, ignore_error), LINKED_MAX))


def saves_among(changed: Iterable[tuple[Path, str]], data: Path, globs: Sequence[str]) -> Iterator[tuple[Path, bool]]:
    """Yield the changed files that belong to saves, each with whether its save is whole.

    The command has ended, so a file that is open is another program's. So are the files of another run's attempt.
    """
    judged: dict[Path, bool | None] = {}  # None for a directory that is no save
    for top, path in changed:
        file = top / path
        # A top may be a symlink to a save. The working directory itself is none: it has the user's other files.
        folders = [top / each for each in ("", *with_parents(path)[:-1]) if each or presence.is_symlink(top)]
        with suppress(FileNotFoundError, PermissionError):
            for folder in folders:
                if folder not in judged:
                    judged[folder] = _is_whole_save(folder, globs)
            is_whole = next((judged[each] for each in folders if judged[each] is not None), None)
            is_named = may_be_save(path) or selects(globs, path)
            if is_named and not os.access(file, os.R_OK):
                is_whole = True  # its format is unknown, and the attempt to store it fails
            elif is_whole is None and is_named and (found := save_at(file.resolve(), path, globs)):
                is_whole = found.whole
            if is_whole is not None and not _is_anothers(file.resolve(), folders, data):
                yield file, is_whole


def _is_whole_save(folder: Path, globs: Sequence[str]) -> bool | None:
    """Return None for a directory that is no save. Raises OSError."""
    framework = framework_at(str(folder.parent), folder.name, globs)
    if framework is None or not framework.rules:
        return None
    try:
        state = inspect(folder.resolve(), framework, is_selected=selects(globs, folder.name))
    except SporeError, PermissionError:  # it has a file that no archive can have, or an unreadable one
        return True
    return None if state.is_results else state.is_unconfirmed or not state.lacks


def _is_anothers(file: Path, folders: Sequence[Path], data: Path) -> bool:
    """Whether a file is open, another user's private one, or older than the end of a run in one of its `folders`.

    Root's files may be the command's own, because it may have started a container.
    """
    status = file.stat()
    is_of_run = any(status.st_mtime_ns <= AttemptLabel.last_write_ns(folder, data) for folder in folders)
    is_private = status.st_uid not in (0, os.geteuid()) and not os.access(file, os.R_OK)
    return is_of_run or is_private or has_writer(file)


class OutsideWrites:
    """Collects all writes from now on, for a rehearsal. `command` may name directories that are worth searching."""

    def __init__(self, command: Sequence[str] = ()) -> None:
        self._command = command
        self._changes = Changes(time.time_ns())
        self._inherited = set(map(Path, written_by("/proc/self")))  # such as a file that receives the output
        self._opened: set[str] = set()

    def sample(self, pids: Iterable[int]) -> None:
        """Remember the files that these processes have open for writing now, wherever they are."""
        for pid in pids:
            if len(self._opened) < FILES_MAX:
                self._opened.update(written_by(f"/proc/{pid}"))

    def files(self, without: Sequence[Path], seconds: float = REHEARSAL_SECONDS) -> dict[str, int]:
        """Return the size of each changed file by its path, the largest first. Files below `without` are left out.

        After `seconds`, it returns those that it has found so far, even if a mount hangs.
        """
        sizes: dict[str, int] = {}
        finishes_within(seconds, "search", self._measure, without, sizes)
        return dict(sorted(sizes.copy().items(), key=lambda item: (-item[1], item[0]))[:FILES_MAX])

    def _measure(self, without: Sequence[Path], sizes: dict[str, int]) -> None:
        with suppress(OSError):  # the command may have deleted the working directory
            named = [Path(os.path.realpath(word.rpartition("=")[2])) for word in ("", *self._command[1:])]
            found = (top / path for top, path in self._changes.below(named, without))
            for path in chain(map(Path, self._opened), named, found):
                is_skipped = any(map(path.is_relative_to, (*without, *VIRTUAL))) or CACHES.search(str(path))
                with suppress(OSError):
                    if (
                        presence.is_file(path)
                        and self._changes.has(path)
                        and not is_skipped
                        and path not in self._inherited
                    ):
                        sizes[str(path)] = path.stat().st_size
