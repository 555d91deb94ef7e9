"""Reads the wall clock in the units of timestamps and messages."""

import time


def unix_ms() -> int:
    """Return the milliseconds since 1970. The result follows every step of the system's clock."""
    return int(time.time() * 1000)


def unix_seconds() -> int:
    """Return the whole seconds since 1970, which records about backups, jobs and configurations state."""
    return int(time.time())
