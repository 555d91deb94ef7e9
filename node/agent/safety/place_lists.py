"""Lists the places of runs outside the data directory, so that `earlier_runs` finds them on a later node.

Each place is listed on its own volume if possible, so that the record stays with the files.
"""

import os
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from node.agent.safety.nodes import outermost, stands_for_machine
from node.copying.mirror.endpoint.user_lists import FOLDER, RUNS, add_to_list, listed
from node.saves.private_directory import (
    LABEL_PREFIX,
    is_trusted,
    make_trusted,
)
from storage import presence
from storage.checkouts import hide_in_checkout
from storage.mounts import Mount, is_in_memory, mount_at
from storage.portable.walk import OUT_OF_REACH
from storage.snapshots.entries import ASIDE

# A mount's type and point: those of the kernel, triggers that would mount something, and programs' temporary mounts.
# lxcfs shows the kernel's files, and answers some lookups with EIO on a healthy machine.
_NO_VOLUME = re.compile(r"\S+ /((proc|sys|dev)(/.*)?)?|(autofs|nsfs|squashfs|overlay|fuse\.lxcfs) .*|\S+ /tmp/.+/.+")
LIST_PREFIX = "runs."  # before the user's id
PLACE_ATTRIBUTE = f"{LABEL_PREFIX}place"


def note_run(folder: Path, data: Path, visible: Collection[Path]) -> str:
    """List a directory in the home directory, and on its volume if that can outlast the home directory.

    `visible` has the real paths that get no list. Returns a warning if a later node may not find the directory.
    """
    folder = folder.resolve()
    mount = mount_at(folder)
    is_with_records = all(mount_at(Path(each)) == mount for each in (data, os.path.expanduser("~")))
    if mount.is_on_server:
        return ""
    is_listed = _list_at_home(folder, data)
    is_home_enough = is_with_records or mount.point == "/"
    if is_listed and is_home_enough:
        return ""
    if is_volume(mount) and _mark(folder, Path(mount.point), visible):
        return ""
    if is_in_memory(folder):  # nobody expects that to outlast a container
        return ""
    if is_home_enough:
        return unrecorded(folder, data, "spore needs a writable home directory outside its data directory")
    return unrecorded(folder, data, "use a subdirectory of a writable volume instead")


def _list_at_home(folder: Path, data: Path) -> bool:
    """List a directory, unless a test cluster uses it. Returns False if no record would outlast the data directory."""
    with suppress(OSError):
        is_apart = not Path(os.path.expanduser(FOLDER)).resolve().is_relative_to(outermost(data))
        return not stands_for_machine(data) or (add_to_list(RUNS, str(folder)) and is_apart)
    return False


def unrecorded(folder: Path, data: Path, hint: str) -> str:
    return f"{folder} cannot be recorded, so `spore safe` may miss it once {data} is lost; {hint}"


def _mark(folder: Path, volume: Path, visible: Collection[Path]) -> bool:
    """Record a directory where `listed_on` looks. Returns whether it will be found."""
    # A program may take a new directory beside `folder` for a class or a run.
    avoids_list = folder == volume or (folder.parent == volume and not os.path.exists(volume / ASIDE))
    with suppress(OSError):
        if avoids_list:
            os.setxattr(folder, PLACE_ATTRIBUTE, b"1")
            return True
    with suppress(OSError):
        if folder in listed_on(volume):
            return True
    for base in reversed(folder.parents):
        is_visible = any(map(base.is_relative_to, visible))
        if volume in (base, base.parent) and not is_visible:
            with suppress(OSError):
                make_trusted(base / ASIDE, base)
                hide_in_checkout(base / ASIDE)
                add_to_list(f"{LIST_PREFIX}{os.geteuid()}", str(folder.relative_to(base)), str(base / ASIDE))
                if folder in listed_on(volume):
                    return True
    return False


def is_volume(mount: Mount) -> bool:
    return not (mount.is_on_server or _NO_VOLUME.fullmatch(f"{mount.type} {mount.point}"))


def bases_of(volume: Path) -> list[Path]:
    with suppress(*OUT_OF_REACH):
        return [volume, *volume.iterdir()]
    return [volume]


def listed_on(volume: Path) -> set[Path]:
    """Return the directories that this user has listed on a volume, or for root those of all users. Raises OSError."""
    folders: set[Path] = set()
    for base in bases_of(volume):
        if _has_attribute(base) and os.access(base, os.W_OK):
            folders.add(base.resolve())
        for file in _lists_in(base):
            paths = ((base / path).resolve() for path in listed(file.name, str(file.parent)))
            folders.update(path for path in paths if path.is_relative_to(base))
    return folders


def _has_attribute(folder: Path) -> bool:
    try:
        return os.getxattr(folder, PLACE_ATTRIBUTE) != b""
    except OSError as error:
        if error.errno in presence.DISK_FAULTS:
            raise
        return False


def _lists_in(base: Path) -> list[Path]:
    pattern = f"{LIST_PREFIX}{os.geteuid() or '*'}"
    with suppress(*OUT_OF_REACH):
        if presence.exists(base / ASIDE) and is_trusted(base / ASIDE, base):
            return [file for file in (base / ASIDE).iterdir() if file.match(pattern) and presence.is_file(file)]
    return []
