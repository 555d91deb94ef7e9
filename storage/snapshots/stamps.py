"""The stamp of a listing's entry, by which its writer recognizes an unchanged file."""

import os

STAMP_MASK = (1 << 53) - 1  # every JSON parser keeps such an integer exact
REAL_STAMP_BIT = 2  # set in the stamp of every file, so that 0 and 1 match none


def stamp_of(status: os.stat_result, ctime_ns: int = 0) -> int:
    """Hash the stat fields that change with a file's content or mode. The device number changes across reboots.

    The ctime reveals a write that restored the mtime. `ctime_ns` replaces it.
    """
    fields = (status.st_ino, status.st_size, status.st_mtime_ns, ctime_ns or status.st_ctime_ns)
    return hash(fields) & STAMP_MASK | REAL_STAMP_BIT
