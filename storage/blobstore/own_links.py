"""Records how the removal of spore's hard link has changed the ctime of a user's file.

Without this record, each large save would be read again once it is durable. A write before or after the removal gives
the file a ctime that the record does not have.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

REMOVALS_MAX = 50_000  # about 10 MB; a forgotten file is only read again

_earlier_ctimes_ns: dict[tuple[int, int, int], int] = {}  # by the device, inode and ctime after the removal


@contextmanager
def removing_link(path: Path) -> Iterator[None]:
    """Note a file's ctime before and after a block that removes one of its names. Thread-safe."""
    with ExitStack() as stack:
        with suppress(OSError):
            fd = os.open(path, os.O_PATH | os.O_NOFOLLOW)
            stack.callback(_note_and_close, fd, os.fstat(fd))
        yield


def _note_and_close(fd: int, before: os.stat_result) -> None:
    if len(_earlier_ctimes_ns) >= REMOVALS_MAX:
        _earlier_ctimes_ns.clear()
    with suppress(OSError):
        after = os.fstat(fd)
        if after.st_nlink:
            _earlier_ctimes_ns[after.st_dev, after.st_ino, after.st_ctime_ns] = before.st_ctime_ns
    os.close(fd)


def ctime_while_linked(status: os.stat_result) -> int:
    """Return the ctime that a file had before spore removed its link, or its present one if it has changed since."""
    return _earlier_ctimes_ns.get((status.st_dev, status.st_ino, status.st_ctime_ns), status.st_ctime_ns)
