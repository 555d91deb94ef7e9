"""Derives meta fields of a put from the location of its source."""

from __future__ import annotations

import os
from pathlib import Path

from protocol.names import called, is_folder
from protocol.replication.user_files import PUT_FROM_ROOT_MARK
from storage.archive.tree import read_tree
from storage.blobstore.access import CLOSED_META, real_root, umask_meta


def put_meta(root: Path, source: Path, name: str, per_node: bool) -> tuple[tuple[str, str | int], ...]:
    """Return the umask for the replicas, and `PUT_FROM_ROOT_MARK` if the source has the path of `name`.

    Blocks on the file system of the source.
    """
    try:
        umask = umask_meta(root, source, read_tree(source).listing if is_folder(name) and source.is_dir() else None)
    except PermissionError:
        umask = CLOSED_META
    except OSError:
        umask = ()  # the client may run in another mount namespace
    path = called(name).split("/", 1 + per_node)[-1]
    in_root = os.path.realpath(source) == os.path.join(real_root(root), path)
    return umask + (PUT_FROM_ROOT_MARK,) * in_root
