"""Makes synced data durable on macOS, whose fsync(2) leaves it in the drive's cache.

A mirror's endpoint includes this module, so it runs on Python 3.8 and imports nothing of spore.
"""

from __future__ import annotations

import errno
import fcntl
import sys

UNSUPPORTED = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)  # from SMB, WebDAV and ZFS (libuv, pull request 2135)


def flush_drive(descriptor: int) -> None:
    """Persist all that was fsynced on a file's device (F_FULLFSYNC in fcntl(2)). It is slow, so call it per batch."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
