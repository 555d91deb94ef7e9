"""Keeps a starting agent out of a deleted checkout, because `git clone` refuses a directory that is not empty."""

import os
from contextlib import suppress
from pathlib import Path

from node.base.host.atomic_files import replace_file
from protocol.names import OWN_FOLDER
from storage.checkouts import checkout_of, hide_in_checkout

NOTE = "checkout"  # in the data directory: the top of the checkout that contained the root
OCCUPIED_SECONDS = 60.0  # other files are still being deleted or checked out, or else they need replication


def note_checkout(directory: Path, root: Path) -> None:
    """Remember whether the root is in a checkout. A root may become one at any time. Blocks."""
    top = checkout_of(root)
    if top is not None and top != _noted(directory) and _is_checked_out(top):
        hide_in_checkout(directory)
        with suppress(OSError):
            replace_file(directory / NOTE, bytes(top))


def awaited_checkout(directory: Path, root: Path, waited_seconds: float) -> Path | None:
    """Return the checkout that must be cloned or mounted before the agent may create its store. Blocks."""
    top = _noted(directory)
    if top is None or _is_checked_out(top):
        return None
    is_occupied = any(entry.name != ".git" for entry in top.glob("*"))
    is_overdue = is_occupied and waited_seconds > OCCUPIED_SECONDS
    if is_overdue or os.path.exists(root / OWN_FOLDER) or not root.resolve().is_relative_to(top):
        (directory / NOTE).unlink()
        return None
    return top


def _noted(directory: Path) -> Path | None:
    with suppress(OSError):
        return Path(os.fsdecode((directory / NOTE).read_bytes()))
    return None


def _is_checked_out(top: Path) -> bool:
    """Whether git has written a checkout's index. A linked worktree has a `.git` file: gitrepository-layout(5)."""
    return os.path.isfile(top / ".git/index") or os.path.isfile(top / ".git")
