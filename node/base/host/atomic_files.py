"""Atomic file replacement, and the permissions of a node's data directory, which do not depend on the umask."""

import os
import stat
from pathlib import Path

from storage.checkouts import hide_in_checkout
from storage.files import FileLayer, replacing
from storage.portable.attributes import set_mode
from storage.portable.descriptors import open_descriptor
from storage.portable.drive_cache import flush_drive

NODE_FOLDER_MODE = 0o751  # other users can reach a root inside it, but cannot list it
FOLDER_MODE = 0o700
FILE_MODE = 0o600
OTHERS = stat.S_IRWXG | stat.S_IRWXO  # any permission of group and others


def replace_file(
    path: Path, content: bytes, mode: int = FILE_MODE, *, concurrent: bool = False, synced: bool = True
) -> None:
    """Replace a file atomically. If `synced`, it has the old or the new content after a power cut. Raises OSError.

    The temp file has a fixed name, so the next writer removes one that a crash left behind. Callers that may run at the
    same time without a common lock pass `concurrent`, which makes the name unique.
    """
    files = FileLayer()
    unique = f".{os.urandom(6).hex()}" if concurrent else ""
    with replacing(files, path, path.with_name(f".{path.name}{unique}.new"), mode) as descriptor:
        set_mode(descriptor, mode)  # an unusual umask must not make a key unreadable for its owner
        files.write(descriptor, content)
        if synced:
            files.fsync(descriptor)
    if synced:
        fsync_folder(path.parent)


def make_node_folder(path: Path) -> None:
    """Create a data directory and its parents. An existing directory keeps its permissions."""
    path.mkdir(mode=NODE_FOLDER_MODE, parents=True, exist_ok=True)
    hide_in_checkout(path)


def make_private_folder(path: Path) -> None:
    """Create a directory if it is missing, and restrict it to its owner. Its parent must exist."""
    path.mkdir(mode=FOLDER_MODE, exist_ok=True)
    path.chmod(FOLDER_MODE)
    fsync_folder(path.parent)


def fsync_folder(path: Path) -> None:
    """Sync a directory. A rename survives a crash only after its directory was synced."""
    with open_descriptor(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as descriptor:
        os.fsync(descriptor)
        flush_drive(descriptor)


def open_to_others(path: Path) -> bool:
    """Whether group or others have any permission on `path`."""
    return bool(path.stat().st_mode & OTHERS)
