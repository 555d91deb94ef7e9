"""Lists the open files of this host's processes in `/proc`. It omits those that this user may not inspect.

psutil's `open_files` is no substitute. It calls stat on every open file, which can hang on another mount, and it omits
directories and deleted files.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from storage.portable.writers import descriptors, processes

PROC = Path("/proc")


def open_paths(proc: Path = PROC) -> Iterator[tuple[str, str]]:
    """Yield the link and the target of each descriptor of the other processes."""
    for process in processes(proc):
        for link in descriptors(process):
            with suppress(OSError):
                yield link.path, os.readlink(link)
