"""Names, locks and removes the directories of a run. The main one has the run's name, and the others are below it."""

import errno
import os
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from node.base.ipc import runs
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.restore.publication import move
from node.commands.workflows.errors import usage_errors
from node.saves.private_directory import private_directory
from protocol.errors import Code
from protocol.streams.summary import shortened
from storage.portable.file_locks import lock_if_supported

LABEL_CHARACTERS_MAX = 80  # a watch's name has 200 bytes, of which a run's name takes up to 100


def outermost(paths: Sequence[Path]) -> list[Path]:
    """Replace each directory with the outermost one that contains it, and drop repetitions. The order is kept."""
    outer = []
    for path in paths:
        containing = [other for other in paths if path.is_relative_to(other)]
        outer.append(min(containing))  # a parent sorts before its children
    return list(dict.fromkeys(outer))


def main_of_new_run(given: Sequence[Path], hosts: int) -> Path:
    """Choose the `--dir` that a new run stores under its own name. On one host, that is the first outermost one.

    Several hosts protect only one directory, which must contain the others. It is the last one, as in older releases.
    """
    return outermost(given)[0] if hosts == 1 else given[-1]


def main_of_known_run(given: Sequence[Path], stored: str, has_others: bool) -> Path:
    """Choose the `--dir` into which the snapshots of the path `stored` are restored. It may be another machine's path.

    The same path wins, and then the only directory with the same name. Otherwise `has_others` says that the run has
    snapshots of further directories, so its main one was the first. Without those, an older release may have written
    the run, and that stored only the last directory.
    """
    for folder in given:
        if shortened(str(folder)) == stored:
            return folder
    same_name = [folder for folder in given if folder.name == Path(stored).name]
    if has_others:
        outer = outermost(given)
        candidates = [folder for folder in outer if folder in same_name]
        return candidates[0] if len(candidates) == 1 else outer[0]
    if same_name:
        return same_name[-1]
    last_first = given[::-1]
    return outermost(last_first)[0]


def further_directories(main: Path, given: Sequence[Path], hosts: int) -> tuple[Path, ...]:
    """Return the directories that a run protects apart from `main`. Two watches must not overlap."""
    if hosts != 1:
        return ()
    apart = [folder for folder in given if not (folder.is_relative_to(main) or main.is_relative_to(folder))]
    return tuple(outermost(apart))


def watch_names(run: str, others: Sequence[Path]) -> dict[Path, str]:
    """Name the watch of each further directory. Raises CommandError if two would get the same name."""
    names: dict[Path, str] = {}
    for folder in others:
        rivals = [other for other in others if other != folder]
        name = f"{run}{runs.DIRECTORY}{_unique_label(folder, rivals)}"
        if name in names.values():  # labels with different numbers of components, such as `a-b` and `a/b`
            raise _similar_names_error(folder)
        names[folder] = name
    return names


def possible_watch_names(run: str, folder: Path) -> list[str]:
    """Return each name that a further directory has beside some set of other directories."""
    return [f"{run}{runs.DIRECTORY}{_label(folder, depth)}" for depth in range(1, len(folder.parts) + 1)]


def _unique_label(folder: Path, rivals: Sequence[Path]) -> str:
    """Label a directory by as few of its last components as tell it from the others. Its parents may then change.

    The label names the directory's snapshots, so the next attempt must compute the same one, even under another home
    directory or mount point.
    """
    for depth in range(1, len(folder.parts) + 1):
        label = _label(folder, depth)
        if all(label != _label(rival, depth) for rival in rivals):
            return label
    raise _similar_names_error(folder)


def _similar_names_error(folder: Path) -> CommandError:
    message = f"{folder} and another --dir have names that are too similar; rename one"
    return CommandError(message, EXIT_USAGE, code=Code.INVALID_NAME)


def _label(folder: Path, depth: int) -> str:
    """Join the last `depth` components of a path into a text that is valid in a watch's name."""
    joined = "-".join(folder.parts[-depth:])
    valid = re.sub(r"[^A-Za-z0-9_.=+-]", "_", joined)
    return valid[-LABEL_CHARACTERS_MAX:]


class DirectoryLocks:
    """The directories that an attempt has locked. `cleanup` unlocks them. Methods raise CommandError."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._descriptors: dict[Path, int] = {}

    def acquire(self, folders: Sequence[Path]) -> None:
        """Lock each of these directories that this attempt has not locked yet."""
        for folder in folders:
            if folder not in self._descriptors:
                self._descriptors[folder] = self._cleanup.enter_context(_exclusive_lock(folder))

    def lock_if_recreated(self) -> None:
        """Lock each directory that was removed for the command or by it, once the command has created it again.

        `deleted` would otherwise judge the earlier directory, and report the new one as deleted if it is moved.
        """
        for folder, descriptor in self._descriptors.items():
            if _is_unlinked(descriptor):
                _reopen(folder, descriptor)

    def deleted(self) -> list[Path]:
        """Return the locked directories that have been deleted since. One that was moved does not count."""
        return [folder for folder, descriptor in self._descriptors.items() if _was_deleted(folder, descriptor)]


@contextmanager
def _exclusive_lock(folder: Path) -> Iterator[int]:
    """Lock a directory, because two runs in one directory would resume from each other. Yields its descriptor."""
    with usage_errors(writing=folder):
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if not lock_if_supported(descriptor):  # NFS cannot; the lease still refuses a second writer of this run
            message = f"another `spore run` is using {folder}; stop it first, or use another --dir"
            raise CommandError(message, code=Code.CONFLICT)
        yield descriptor
    finally:
        os.close(descriptor)


def _was_deleted(folder: Path, descriptor: int) -> bool:
    """Whether an open directory was deleted. One that was moved or unmounted still has files that are not stored.

    The last flush may skip only a deleted directory. Skipping a moved one would hide the loss of its last writes.
    """
    if os.path.lexists(folder):
        return False
    try:
        if os.fstat(descriptor).st_nlink == 0:
            return True
        return _is_unlinked(descriptor)
    except OSError as error:
        return error.errno in (errno.ESTALE, errno.ENOENT)


def _is_unlinked(descriptor: int) -> bool:
    """Whether this machine has deleted an open directory (proc_pid_fd(5)). A stalled file server cannot block this."""
    with suppress(OSError):
        return os.readlink(f"/proc/self/fd/{descriptor}").endswith(" (deleted)")
    return False


def _reopen(folder: Path, descriptor: int) -> None:
    """Point a descriptor at the directory that the command has created, if there is one, and lock it.

    The descriptor keeps its number, because the attempt's cleanup closes that number to release the lock.
    """
    try:
        created = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError:
        return
    os.dup2(created, descriptor, inheritable=False)
    os.close(created)
    lock_if_supported(descriptor)


def remove_keeping_files(folder: Path, data: Path, say: Callable[[str], None]) -> None:
    """Remove a directory for `--no-mkdir`. Its files are moved to its private directory. Raises CommandError.

    Some trainers refuse an output directory that exists. The files may be the user's, so they are not deleted.
    """
    with usage_errors(writing=folder):
        if names := os.listdir(folder):
            private = private_directory(folder, data)
            aside = tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=private)
            for name in names:
                move(f"{folder}/{name}", f"{aside}/{name}")
            say(f"{folder} has no checkpoint, so --no-mkdir moved its files to {aside}")
        folder.rmdir()
