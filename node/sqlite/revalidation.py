"""Makes the client of a network file system ask its server about files, instead of answering from its cache. Blocks.

An NFS client caches attributes and missing names for up to a minute. It checks them whenever a program opens the file
or its directory (nfs(5), "Close-to-open cache consistency" and "Directory entry caching"). Any of these files may be a
database that the agent has locked, so closing it needs the same care.
"""

import os
from contextlib import suppress
from pathlib import Path

from node.sqlite.snapshot import open_beside_copies
from storage.portable.walk import ignore_error, walk


def revalidate(path: str | Path) -> None:
    """Renew the cached attributes of a file or a directory. The caller's next access reports any error."""
    with suppress(OSError), open_beside_copies(path, os.O_RDONLY | os.O_NONBLOCK):
        pass


def revalidate_database(path: Path) -> None:
    """Renew the attributes of a database and its WAL, even if another host has just created them.

    A rollback journal has no commits, and must stay closed (`node.sqlite.journal`).
    """
    revalidate(path.parent)
    revalidate(path)
    revalidate(f"{path}-wal")


def revalidate_tree(top: str) -> None:
    for path, found in walk(top, ignore_error):
        if found.is_file(follow_symlinks=False) and not path.endswith("-journal"):
            revalidate(os.path.join(top, path))
