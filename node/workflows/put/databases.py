"""`spore put` of an SQLite database: as the file that it is while nobody has it open, else as a snapshot taken here.

The command line has its user's rights, which the agent may lack, so it takes the snapshot itself.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from node.ingest.sqlite.offline_copy import copy_in_use, copy_quiet
from node.ingest.sqlite.openers import opened_here
from node.ingest.sqlite.snapshot import SnapshotError
from node.ingest.stability import has_log
from storage.blobstore.leases import OpenState, writer_of
from storage.mounts import network_file_system


def is_closed(descriptor: int, path: Path) -> bool:
    """Whether an opened database is at rest: nobody has it open for writing, and nothing of it stands in a log."""
    return not has_log(os.path.realpath(path)) and writer_of(descriptor) is OpenState.NONE


@contextmanager
def snapshot(path: Path) -> Iterator[int]:
    """A descriptor of a consistent copy of a database in use, which is gone afterwards. Raises SnapshotError."""
    with TemporaryDirectory(prefix="spore-put-") as folder:
        temp_file, copy = Path(folder, "temp"), Path(folder, "copy")
        if network_file_system(path) is None or opened_here(path):
            copy_in_use(path, temp_file, copy)
        else:
            copy_quiet(path, temp_file, copy)
        descriptor = os.open(copy, os.O_RDONLY | os.O_CLOEXEC)
        try:
            yield descriptor
        finally:
            os.close(descriptor)


__all__ = ["SnapshotError", "is_closed", "snapshot"]
