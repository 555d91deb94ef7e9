"""What a mirror is to do: made from the command line, and kept as JSON while the mirror exists."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import NamedTuple

from node.mirror.addresses import unescaped
from node.mirror.errors import MirrorError
from protocol.errors import Code


class Plan(NamedTuple):
    """`pairs` has for each source its destinations, as they were typed."""

    pairs: dict[str, list[str]]
    directory: str  # of this machine's node
    excludes: Sequence[str] = ()
    delete: bool = True
    whole: bool = False
    debounce_seconds: float = 0.05  # an editor's save is over within it
    debounce_seconds_max: float = 1.0  # most checkouts are
    reconcile_seconds: float = 0.0  # 0: by what a look costs
    bytes_per_second: int | None = None
    ssh: Sequence[str] = ("ssh",)
    background: bool = False


def local_path(typed: str) -> str:
    """Absolute, with a slash at its end where the content of a folder is meant."""
    path = os.path.expanduser(unescaped(typed))
    return os.path.abspath(path).rstrip("/") + "/" * (os.path.basename(path) in ("", ".", ".."))


def source_path(typed: str) -> str:
    """Raises Refused where there is nothing to read."""
    path = local_path(typed)
    if not typed or not os.path.exists(path):
        back = "; `spore fetch` brings files from another machine" * (":" in typed.replace("\\:", "").split("/")[0])
        raise MirrorError(f"there is no folder or file {typed!r} here{back}", Code.FILE_MISSING)
    if not os.access(path, os.R_OK):
        raise MirrorError(f"{path} cannot be read: Permission denied", Code.PERMISSION_DENIED)
    return path
