"""Lists this host's processes and their descriptors in `/proc`. It omits those that this user may not inspect.

psutil's `open_files` is no substitute. It calls stat on every open file, which can hang on another mount, and it omits
directories and deleted files.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

PROC = Path("/proc")


def processes(proc: Path = PROC, *, with_own: bool = False) -> list[str]:
    """Return the directory of each other process, and optionally that of this one."""
    skipped = "" if with_own else str(os.getpid())
    with suppress(OSError):
        return [f"{proc}/{name}" for name in os.listdir(proc) if name.isdecimal() and name != skipped]
    return []


def descriptors(process: str) -> Iterator[os.DirEntry[str]]:
    """Yield the link of each descriptor of a process. Reading a link raises OSError once it has been closed."""
    with suppress(OSError), os.scandir(f"{process}/fd") as links:
        yield from links


def open_paths(proc: Path = PROC) -> Iterator[tuple[str, str]]:
    """Yield the link and the target of each descriptor of the other processes."""
    for process in processes(proc):
        for link in descriptors(process):
            with suppress(OSError):
                yield link.path, os.readlink(link)
