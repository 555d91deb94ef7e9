"""Hides spore's directories from git, so that `git clean -fd`, `git stash -u` and `git add -A` leave them alone."""

import os
from contextlib import suppress
from pathlib import Path

from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FOLDER_FLAGS

GITIGNORE = ".gitignore"
EVERYTHING = b"*\n"  # this matches the file itself too, and overrides the rules of parent directories: gitignore(5)


def checkout_of(path: Path) -> Path | None:
    """Return the top of the git checkout that contains a path."""
    real = path.resolve()
    return next((top for top in (real, *real.parents) if os.path.lexists(top / ".git")), None)


def hide_from_git(folder: Path, folder_fd: int | None = None) -> None:
    """Make a directory ignore itself, unless it has rules already. Errors are ignored, because the disk may be full."""
    path = folder / GITIGNORE if folder_fd is None else GITIGNORE
    with suppress(OSError):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644, dir_fd=folder_fd)
        with open(fd, "wb") as file:
            if not os.fstat(fd).st_size:
                file.write(EVERYTHING)


def hide_in_checkout(folder: Path, folder_fd: int | None = None) -> None:
    """Make a directory ignore itself if it is below the top of a checkout."""
    if checkout_of(folder) not in (None, folder.resolve()):
        hide_from_git(folder, folder_fd)


def remove_hidden(folder: Path) -> None:
    """Remove a directory that has at most its `.gitignore`. Raises OSError, like `rmdir`."""
    with open_descriptor(folder, FOLDER_FLAGS) as fd:
        if os.listdir(fd) == [GITIGNORE]:
            os.unlink(GITIGNORE, dir_fd=fd)
    folder.rmdir()
