"""Takes snapshots of SQLite databases for `spore put`. It is slow to import, so `sources` loads it on demand."""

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
    """Return whether the database file is complete by itself: it has no log, and no process has it open for writing."""
    return not has_log(os.path.realpath(path)) and writer_of(descriptor) is OpenState.NONE


@contextmanager
def snapshot(path: Path) -> Iterator[int]:
    """Yield a descriptor of a temporary, consistent copy of a database in use. Raises SnapshotError."""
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
