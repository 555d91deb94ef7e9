"""Moves spore's own files out of a run's directory or an input, before the command can list them.

A restore sets files aside inside the directory, which takes only a rename. They go to the private directory afterwards,
together with the files that `spore restore` and older releases have left.
"""

import os
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from node.base.files.exclusions import included_below
from node.commands.restore.publication import Aside, move, writable
from node.commands.restore.workflow import discard_staged
from node.commands.workflows.errors import usage_errors
from node.run.messages import listed
from node.saves.attempts import bytes_in
from node.saves.checkpoints import NEVER_FINISHED
from node.saves.private_directory import make_private_directory, private_directory, served_by
from protocol.runs.local_files import SETTINGS_ENDINGS, SOURCE_ENDINGS
from storage import presence
from storage.checkouts import GITIGNORE, remove_hidden
from storage.snapshots.entries import ASIDE

HOST_MARKER = "host-"  # in `.spore-aside`, while the hosts of a job meet; see `node.run.hosts.shared_disk`
SPACE_FACTOR = 2  # a copy takes at most half of the free space, because the agent needs that disk too
KEPT_PREFIXES = (".spore", ".git", ".env")  # `--fresh` leaves these
HOST = ".spore-host"  # release 0.4.0 kept the host's number in this file, and in the snapshots


def move_out(folder: Path, private: Path, say: Callable[[str], None]) -> Path:
    """Move a directory's set-aside files to a private directory, and return where they are now.

    They stay if that fails, as when the private directory is on a smaller disk.
    """
    inside = folder / ASIDE
    try:
        for entry in _entries(inside):
            if presence.is_dir(entry) and served_by(entry) is None:
                _move_into(entry, private)
    except OSError as error:
        say(f"warning: the command can see {inside}, which cannot be moved to {private}: {error.strerror or error}")
        return inside
    with suppress(OSError), writable(str(folder)):
        remove_hidden(inside)
    return private


def report_set_aside(folder: Path, data: Path, paths: list[str], say: Callable[[str], None]) -> None:
    """Move the files that were set aside to the private directory, and tell the user."""
    if paths:
        place = move_out(folder, private_directory(folder, data), say)
        say(f"moved to {place}: {listed(paths)}")


def set_aside_training(folder: Path, own_paths: Collection[Path]) -> list[str]:
    """Empty a directory for `--fresh`, and return the moved names. Raises CommandError.

    Any file may tell a command that its work is done, so only the user's scripts and settings at the top stay.
    """
    aside = Aside(str(folder))
    with usage_errors(writing=folder):
        for entry in folder.iterdir():
            is_users = entry.name.endswith((*SOURCE_ENDINGS, *SETTINGS_ENDINGS)) or entry.name.startswith(KEPT_PREFIXES)
            if not (is_users or any(path.is_relative_to(entry) for path in own_paths)):
                aside.move([entry.name])
    return aside.paths


def tidy_run_directory(folder: Path, data: Path, visible: Collection[Path], say: Callable[[str], None]) -> None:
    """Clear a restored directory and its subdirectories of spore's files. Raises OSError."""
    subfolders = []
    aside = Aside(str(folder))
    for path, entry in included_below(str(folder)):
        if path.endswith(NEVER_FINISHED):
            aside.move([path])
        elif entry.is_dir(follow_symlinks=False):
            subfolders.append(folder / path)
    report_set_aside(folder, data, aside.paths, say)
    with suppress(OSError):
        (folder / HOST).unlink()
    for each in (folder, *subfolders):
        tidy_top_level(each, data, visible, say)


def tidy_top_level(folder: Path, data: Path, visible: Collection[Path], say: Callable[[str], None]) -> None:
    """Delete a directory's unused downloads, and move its `.spore-aside` out of the `visible` directories."""
    discard_staged(folder, selections_too=True)
    if not os.path.lexists(folder / ASIDE):
        return
    private = make_private_directory(folder, data, visible)
    has_files = False
    for entry in _entries(folder / ASIDE):
        with suppress(OSError):
            if (served := served_by(entry)) is not None:  # an earlier run had a subdirectory as its --dir
                make_private_directory(served, data, visible)
            elif presence.is_dir(entry):
                has_files = True
            elif not entry.name.startswith((HOST_MARKER, GITIGNORE)):  # a record, which the restore has already applied
                _move_into(entry, private)
    place = move_out(folder, private, say)
    if has_files:
        say(f"the files that were set aside from {folder} are in {place}")


def _entries(folder: Path) -> list[Path]:
    """List a directory. A missing or unreadable one is empty, and so is a symlink, which may lead to a user's files."""
    with suppress(OSError):
        if not presence.is_symlink(folder):
            return sorted(folder.iterdir())
    return []


def _move_into(entry: Path, private: Path) -> None:
    """Move a path without replacing another. Raises OSError."""
    if entry.parent == private:
        raise PermissionError("no parent directory and no data directory is writable")
    needs_copy = entry.lstat().st_dev != private.stat().st_dev
    if needs_copy and SPACE_FACTOR * bytes_in(entry) > shutil.disk_usage(private).free:
        raise OSError("its disk has too little space")
    target = private / entry.name
    while os.path.lexists(target):
        target = target.with_name(f"{target.name}~")
    with suppress(FileNotFoundError):  # another host that shares an input has moved it
        move(str(entry), str(target))
