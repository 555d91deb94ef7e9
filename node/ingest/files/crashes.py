"""Recognizes a file that a power cut has left short.

A file system may store a rename or a truncation before the new content. The file is then usually empty.
"""

import os
import time

PAGE_BYTES = 4096  # the kernel writes whole pages back, or multiples of them


def is_cut_by_crash(status: os.stat_result, confirmed_bytes: int, noticed_ns: int) -> bool:
    """Whether a file from before a crash is shorter than its confirmed version, and ends with a page.

    `noticed_ns` is the agent's first start after the crash. A user who moves an old file back changes its ctime.
    """
    if status.st_size >= confirmed_bytes or status.st_size % PAGE_BYTES:
        return False
    return status.st_ctime_ns < noticed_ns and status.st_mtime_ns < booted_ns()


def booted_ns() -> int:
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
