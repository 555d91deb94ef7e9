"""Recognizes that the machine has crashed, which may have damaged the writes that spore had not synced yet."""

from __future__ import annotations

import time

from storage.manifest.file import CRASHED
from storage.manifest.manifest import Manifest


def has_crashed_since(manifest: Manifest, time_ns: int) -> bool:
    """Whether the last agent did not stop cleanly, and the machine has booted after this time."""
    if manifest.fact(CRASHED) != "1":
        return False
    booted_ns = time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    return time_ns < booted_ns
