"""Derives meta fields of a put from the location of its source."""

from __future__ import annotations

import os
from pathlib import Path

from protocol.copies.user_files import IN_ROOT_MARK
from protocol.names import called, is_folder
from storage.archive.tree import read_tree
from storage.depot.access import PRIVATE_META, umask_meta


def put_meta(root: Path, source: Path, name: str, per_node: bool) -> tuple[tuple[str, str | int], ...]:
    """Return the umask for the replicas, and `IN_ROOT_MARK` if the source has the path of `name`. Blocks."""
    try:
        umask = umask_meta(root, source, read_tree(source).listing if is_folder(name) and source.is_dir() else None)
    except PermissionError:
        umask = PRIVATE_META
    except OSError:
        umask = ()  # the client may run in another mount namespace
    path = called(name).split("/", 1 + per_node)[-1]
    in_root = os.path.realpath(source) == os.path.join(os.path.realpath(root), path)
    return umask + (IN_ROOT_MARK,) * in_root
