"""Locates the directory in which spore keeps its records and set-aside files for a run's directory or an input.

It is `BASE/.spore-aside/NAME-HASH`, outside the directories that the command lists. `BASE` is a parent directory on the
same file system if possible. Files then move by renaming, outlast the data directory, and are visible to all hosts that
share the disk. Otherwise `BASE` is the data directory. Every release excludes `.spore-aside` from its snapshots.

`spore run` chooses the base, because only it knows the command's directories. Other processes find the one that exists.
"""

import os
import re
import stat
from collections.abc import Collection
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from node.base.host.atomic_files import replace_file
from storage.blobstore.volume_links import WatchedVolume
from storage.checkouts import hide_from_git
from storage.snapshots.entries import ASIDE

LABEL_CHARACTERS_MAX = 60  # a character takes up to four of a name's 255 bytes
MODE = 0o755  # the agent may belong to another user; each directory of set-aside files has the mode 0700
SERVED = "directory"  # a file with the relative path of the directory that the private one belongs to
RUN_LABEL = "run"  # a file that names the run which last used that directory
LABEL_PREFIX = "user.spore."  # of the extended attribute that repeats such a file
ALIVE = "alive"  # an attribute would change the ctime of the run's directory, for which `tar` fails
_NAME = re.compile(r".*-[0-9a-f]{12}", re.DOTALL)
_PRIVATE_NODE = re.compile(r"/runs/[^/]+-[0-9a-f]{8}$")  # below the data directory; see `spore run --to`


def private_directory(folder: Path | str, data: Path) -> Path:
    """Return the private directory of `folder`. `data` is the agent's data directory. This creates nothing.

    If `spore run` has made none, the result is `.spore-aside` in `folder`, which release 0.4.0 used.
    """
    root = Path(folder).resolve()
    used_ns = {}
    for place in _places(root, data):
        with suppress(OSError):
            if is_trusted(place, root) and is_trusted(place.parent, root):
                used_ns[place] = place.stat().st_mtime_ns
    return max(used_ns, key=used_ns.__getitem__, default=root / ASIDE)


def make_private_directory(folder: Path, data: Path, visible: Collection[Path] = ()) -> Path:
    """Create the private directory of `folder`, if possible outside the `visible` directories.

    An earlier one is kept unless it is in a visible directory, from which it is moved.
    """
    root = folder.resolve()
    earlier = private_directory(root, data)
    listed = [each.resolve() for each in (root, *visible)]
    places = _places(root, data)

    def drawbacks(place: Path) -> tuple[bool, ...]:
        is_listed = any(map(place.is_relative_to, listed))
        needs_copying = _device(place.parents[1]) != _device(root)
        return is_listed, place != earlier, needs_copying, _is_in_project(place), needs_copying and place != places[-1]

    for place in sorted(places, key=drawbacks):
        with suppress(OSError):
            make_trusted(place.parent, root)
            if earlier in places and earlier != place:
                with suppress(OSError):
                    earlier.rename(place)
                    earlier.parent.rmdir()
            make_trusted(place, root)
            if not os.access(place, os.W_OK):
                continue
            with suppress(OSError):  # a mount may refuse this; the writes below have the same effect
                os.utime(place)  # `private_directory` finds the newest
            with suppress(OSError):  # the disk may be full
                replace_file(place / SERVED, os.fsencode(os.path.relpath(root, place)), mode=0o644)
            hide_from_git(place)
            return place
    return root / ASIDE


def volume_of_run(root: Path, keep_free_bytes: int, saved_by: str = "") -> WatchedVolume:
    """Say where the agent may create `.spore-held` for a run's directory: in the base of its private directory.

    `saved_by` is the name of the run's watch, if the file to hold is one of its saves.
    """
    private = private_directory(root, root)  # one in the data directory is of no use: the store's root is tried anyway
    bases = () if private.is_relative_to(root) else (private.parents[1],)
    run_tag = saved_by and sha256(os.fsencode(f"{saved_by}\0{root}")).hexdigest()[:16]
    return WatchedVolume(bases, keep_free_bytes, (root.parent, root), run_tag)


def volume_of_hook(folder: Path, data: Path, keep_free_bytes: int) -> WatchedVolume:
    """Say where the agent may create `.spore-held` for a save that a trainer's hook has made in `folder`."""
    for each in (folder, *folder.parents):
        if private_directory(each, data).name != ASIDE:  # it is a run's directory
            return volume_of_run(each, keep_free_bytes)
    return WatchedVolume((folder,), keep_free_bytes)


def served_by(place: Path) -> Path | None:
    """Return the directory whose private directory is `place`, or None if `place` is something else."""
    with suppress(OSError, ValueError):
        if _NAME.fullmatch(place.name):
            return (place / os.fsdecode((place / SERVED).read_bytes())).resolve()
    return None


def _places(root: Path, data: Path) -> list[Path]:
    """List the possible private directories: in each parent but `/`, nearest first, and last in the data directory.

    Below a parent, the name depends only on the relative path, so the disk may be mounted elsewhere later.
    """
    keys = [(parent, root.relative_to(parent)) for parent in root.parents[:-1]]
    keys.append((Path(_PRIVATE_NODE.sub("", os.path.realpath(data))), root))
    label = root.name[:LABEL_CHARACTERS_MAX]
    return [base / ASIDE / f"{label}-{sha256(bytes(key)).hexdigest()[:12]}" for base, key in keys]


def make_trusted(path: Path, root: Path) -> None:
    """Create or reuse a directory. Raises OSError."""
    path.mkdir(MODE, exist_ok=True)
    if not is_trusted(path, root):
        raise PermissionError(path)


def is_trusted(path: Path, root: Path) -> bool:
    """Whether a path is a real directory whose owner could also change or replace `root`. Raises OSError.

    Every user can create one in a directory with the sticky bit, such as /tmp.
    """
    status = path.lstat()
    if not stat.S_ISDIR(status.st_mode):
        return False
    is_public = path.parent.stat().st_mode & stat.S_ISVTX
    return not is_public or status.st_uid in (0, os.geteuid()) or status.st_uid == root.stat().st_uid


def _is_in_project(place: Path) -> bool:
    """Whether a place is below the current directory, which a script may search. A home directory is no project."""
    with suppress(OSError, RuntimeError):
        return place.is_relative_to(Path.cwd()) and not Path.home().is_relative_to(Path.cwd())
    return False


def _device(path: Path) -> int | None:
    """Return the file system that a path is on, or would be created on."""
    for each in (path, *path.parents):
        with suppress(OSError):
            return each.stat().st_dev
    return None
