"""A mirror's configuration. It is built from the command line and stored as JSON while the mirror exists."""

import os
from collections.abc import Sequence
from typing import NamedTuple

from node.copying.mirror.addresses import PYTHON, unescaped
from node.copying.mirror.errors import MirrorError
from protocol.errors import Code


class Plan(NamedTuple):
    """A mirror's configuration. `pairs` maps each path or bucket to its destinations, as the user typed them."""

    pairs: dict[str, list[str]]
    directory: str  # the local node's data directory
    excludes: Sequence[str] = ()
    delete: bool = True
    whole: bool = False
    debounce_seconds: float = 0.05  # long enough for an editor's save
    debounce_seconds_max: float = 1.0  # long enough for most git checkouts
    reconcile_seconds: float = 0.0  # 0 derives the interval from the cost of a scan
    bytes_per_second: int | None = None
    ssh: Sequence[str] = ("ssh",)
    background: bool = False
    python: str = PYTHON
    follow_links: bool = False


def local_path(typed: str) -> str:
    """Return the absolute path. It ends in a slash if the user meant the contents of a directory."""
    path = os.path.expanduser(unescaped(typed))
    return os.path.abspath(path).rstrip("/") + "/" * (os.path.basename(path) in ("", ".", ".."))


def source_path(typed: str) -> str:
    """Return the absolute path of a source. Raises MirrorError if it is missing or unreadable."""
    path = local_path(typed)
    if not typed or not os.path.exists(path):
        back = "; `spore fetch` copies files from another machine" * (":" in typed.replace("\\:", "").split("/")[0])
        raise MirrorError(f"there is no directory or file {typed!r} here{back}", Code.FILE_MISSING)
    if not os.access(path, os.R_OK):
        raise MirrorError(f"{path} cannot be read: Permission denied", Code.PERMISSION_DENIED)
    return path
