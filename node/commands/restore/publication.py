"""Moves staged files into the destination of a restore, after moving the local data that is in their way aside."""

import errno
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from node.base.host.atomic_files import fsync_folder
from node.commands.restore.plan import Plan
from node.commands.restore.staging import set_attributes
from node.saves.attempts import files_in
from node.saves.checkpoints import checkpoints_in
from storage import presence
from storage.checkouts import hide_in_checkout
from storage.portable.attributes import set_mode, set_mtime
from storage.portable.walk import make_deletable
from storage.snapshots.entries import ASIDE, PUBLISHING, RESTORING, Entry

BACKDATED_NS = 2 * 10**9  # some file systems round times to two seconds
TICK_SECONDS = 0.05
TICKS_MAX = 42  # until such a time has advanced
ORDERED_MAX = 6  # each checkpoint may take that long, and scripts load one of the last


class Aside:
    """A new directory below `.spore-aside`, created when the first path is moved into it. Raises OSError.

    It keeps all local data. Only the subclass `Refresh` knows what an earlier restore has written.
    """

    def __init__(self, root: str) -> None:
        self._root = root
        self.directory = ""
        self.paths: list[str] = []
        self.earlier_paths: Collection[str] = ()  # of earlier restores of the same name

    def is_current(self, entry: Entry, status: os.stat_result) -> bool:
        """Whether a file was equal to an entry at an earlier restore, and has not been touched since."""
        return False

    def note_staged(self, path: str, staged: str) -> None:
        """Note the file that is about to replace a path."""

    def may_overwrite(self, path: str) -> bool:
        """Whether a file or symlink still has the content that an earlier restore wrote."""
        return False

    def note(self, entries: Iterable[Entry], written: Collection[str], save: str = "") -> None:
        """Record the entries of a finished restore, the paths that it wrote, and that of its multi-host save."""

    def move_links_to(self, save: str) -> None:
        """Move away a symlink that would lead a multi-host save out of the destination."""
        path = ""
        for name in save.split("/"):
            if os.path.islink(f"{self._root}/{path}{name}"):
                self.move([path + name])
            path += f"{name}/"

    def move(self, paths: Iterable[str]) -> None:
        for path in paths:
            if not presence.may_exist(f"{self._root}/{path}"):
                continue
            if not self.directory:
                with writable(self._root):
                    top = private_folder(self._root, ASIDE)
                self.directory = tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=top)
            os.makedirs(os.path.dirname(f"{self.directory}/{path}"), exist_ok=True)
            source = f"{self._root}/{path}"
            with writable(os.path.dirname(source)):
                move(source, f"{self.directory}/{path}")
            self.paths.append(path)


@contextmanager
def writable(path: str, moved_to: str = "") -> Iterator[None]:
    """Let this user change a read-only directory of theirs during the block, which may move it. Raises OSError."""
    mode = os.lstat(path).st_mode
    if not stat.S_ISDIR(mode) or mode & stat.S_IWUSR or os.access(path, os.W_OK):
        yield
        return
    set_mode(path, stat.S_IMODE(mode) | stat.S_IWUSR)
    try:
        yield
    finally:
        set_mode(path if os.path.lexists(path) else moved_to or path, stat.S_IMODE(mode))


def private_folder(root: str, name: str) -> str:
    """Create or reuse a directory that no other user can have prepared. Raises OSError."""
    path = f"{root}/{name}"
    with suppress(FileExistsError):
        os.mkdir(path, 0o700)
    status = os.lstat(path)
    if not stat.S_ISDIR(status.st_mode) or status.st_uid not in (os.geteuid(), _owner_of_new_files(root)):
        raise PermissionError(errno.EACCES, "it is not a directory of yours; move it away", path)
    hide_in_checkout(Path(path))
    return path


def _owner_of_new_files(folder: str) -> int:
    """Return the owner that a file system gives this user's files; NFS and FUSE mounts may map it."""
    with tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_uid


def set_aside_torn(directory: Path, leave: Collection[str] = (), globs: Sequence[str] = ()) -> list[str]:
    """Move the incomplete checkpoints in a directory to `.spore-aside`, and return their paths. Raises OSError."""
    aside = Aside(os.path.realpath(directory))
    aside.move(
        found.path for found in checkpoints_in(directory, globs) if not found.whole and found.path not in ("", *leave)
    )
    return aside.paths


def publish(root: str, staged: str, plan: Plan, aside: Aside) -> None:
    """Carry out a plan whose entries are staged. An interrupted call is finished by planning again. Raises OSError."""
    for entry in plan.touched:
        if entry.type == "d" and not os.access(f"{root}/{entry.path}", os.W_OK):
            set_mode(f"{root}/{entry.path}", 0o700)
    files = {entry.path for entry in plan.staged if entry.type != "d"}
    for path in files:
        aside.note_staged(path, f"{staged}/{plan.aliases.get(path, path)}")
    overwritten = {*filter(aside.may_overwrite, files)}  # a reader never finds these missing
    aside.move(path for path in plan.aside if path not in overwritten)
    # TensorBoard does not return to an event file once it has seen one with a later name.
    aliased = sorted(files & plan.aliases.keys())
    moves = [path for path in plan.moves if path not in plan.aliases] + aliased
    for path in moves:
        if not aside.may_overwrite(path):
            aside.move([path])  # it appeared or changed during the download
        move(f"{staged}/{plan.aliases.get(path, path)}", f"{root}/{path}")
    for parent in {path.rpartition("/")[0] for path in moves}:
        fsync_folder(Path(root, parent))
    folders = [entry for entry in plan.staged if entry.type == "d"]
    for entry in sorted((*plan.touched, *folders), key=lambda entry: entry.path, reverse=True):
        set_attributes(f"{root}/{entry.path}", entry)


def backdate(root: str, paths: Iterable[str], before_ns: int, aside: Aside) -> None:
    """Date local checkpoints before a time, or move them aside if that is not permitted. Raises OSError."""
    for path in paths:
        for file, status in files_in(f"{root}/{path}").items():
            if status.st_mtime_ns >= before_ns:
                set_mtime(file, before_ns - BACKDATED_NS)
        if _newest_ns(f"{root}/{path}") >= before_ns:
            aside.move([path])


def keep_save_order(root: str, saved_ns: Mapping[str, int], later: Collection[str]) -> int:
    """Give restored checkpoints their order where times cannot be set, because many scripts load the newest file.

    `later` has the local checkpoints that follow them. Returns the time that others must precede. Raises OSError.
    """
    paths = sorted(saved_ns.keys() - later, key=saved_ns.__getitem__)
    probe = f"{root}/{PUBLISHING}"
    created_ns = os.stat(probe).st_mtime_ns
    set_mtime(probe, created_ns - BACKDATED_NS)
    if os.stat(probe).st_mtime_ns < created_ns:
        return min(saved_ns.values(), default=0)
    previous_ns = created_ns if len(paths) > ORDERED_MAX else 0
    for path in [*paths, *later][-ORDERED_MAX:]:
        with suppress(FileNotFoundError):
            previous_ns = _touch_after(f"{root}/{path}", previous_ns)
    return created_ns + 1


def _touch_after(path: str, after_ns: int) -> int:
    """Advance a checkpoint's times beyond `after_ns` without `utime`, and return the result."""
    for _ in range(TICKS_MAX):
        if _newest_ns(path) > after_ns:
            break
        time.sleep(TICK_SECONDS)
        with suppress(OSError):
            for file, status in files_in(path).items():
                if stat.S_ISREG(status.st_mode):
                    with open(file, "r+b") as opened:
                        opened.truncate(status.st_size)
            tempfile.NamedTemporaryFile(dir=path).close()  # for the time of a directory
    return _newest_ns(path)


def _newest_ns(path: str) -> int:
    return max((status.st_mtime_ns for status in files_in(path).values()), default=0)


def move(source: str, target: str) -> None:
    """Rename, or copy and delete if a mount point is between the two."""
    try:
        _rename(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        holder = private_folder(os.path.dirname(target), RESTORING)
        remove_path(holder)
        private_folder(os.path.dirname(target), RESTORING)
        try:
            _copy(source, f"{holder}/copy")
            _rename(f"{holder}/copy", target)
        finally:
            remove_path(holder)
        os.sync()
        remove_path(source)


def _copy(source: str, target: str) -> None:
    """Copy a file or a tree. `shutil.copytree` would fail where modes or times cannot be set."""
    status = os.lstat(source)
    if stat.S_ISDIR(status.st_mode):
        os.mkdir(target, status.st_mode | 0o700)
        for name in os.listdir(source):
            _copy(f"{source}/{name}", f"{target}/{name}")
    else:
        shutil.copyfile(source, target, follow_symlinks=False)
    with suppress(OSError):
        shutil.copystat(source, target, follow_symlinks=False)


def _rename(source: str, target: str) -> None:
    with writable(source, target):  # moving a directory rewrites its `..` entry (rename(2))
        os.rename(source, target)


def remove_path(path: str) -> None:
    """Delete a file or a tree if it exists, even if its directories are read-only. No symlink is followed."""
    if is_real_folder(path):
        make_deletable(path)
        shutil.rmtree(path)
    elif os.path.lexists(path):
        os.unlink(path)


def is_real_folder(path: str) -> bool:
    """Whether a path is a directory, and not a symlink to one."""
    return os.path.isdir(path) and not os.path.islink(path)
