"""Detects a temporary directory whose disk is too full for the tests.

Near its disk cap, an agent keeps no trash and accepts no speculative uploads. Dozens of tests then fail with timeouts
that do not mention the disk.
"""

import math
import tempfile
from pathlib import Path

from node.cli.demo.local_fleet import ROUTING
from protocol.fleet import RESUME_POINTS
from storage.blobstore.disk_space import disk_usage
from storage.files import FileLayer

USED_PERCENT_MAX = ROUTING["max_disk_usage_percent"] - RESUME_POINTS
WORKING_BYTES = 2 << 30  # the peak use of the system tests


def shortage() -> str:
    """Return how much space the tests lack and what to do, or "" if they have enough."""
    folder = tempfile.gettempdir()
    usage = disk_usage(FileLayer(), Path(folder))
    if usage is None:
        return ""
    missing_bytes = usage.used_bytes + WORKING_BYTES - usage.total_bytes * USED_PERCENT_MAX / 100
    if missing_bytes <= 0:
        return ""
    return (
        f"the disk of {folder} is {usage.used_percent:.1f}% full, and tests with real agents need it to stay below "
        f"{USED_PERCENT_MAX:g}%; free {math.ceil(missing_bytes / (1 << 30))} GiB, or set TMPDIR to another disk"
    )
