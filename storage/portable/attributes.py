"""Sets the mode and the modification time of a file where its file system allows that.

SMB shares, exFAT, Windows drives in WSL2 and mounted buckets may refuse either. The content matters more, so a refusal
is no error. Callers create files with a mode that may stay, and read the time back if they need it.

A mirror's endpoint includes this module, so it runs on Python 3.8 and imports nothing of spore.
"""

from __future__ import annotations

import errno
import os

REFUSALS = (errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)


def set_mode(target: int | str | os.PathLike[str], mode: int) -> None:
    """Set the mode of a path or a descriptor. Raises OSError, except for a refusal."""
    try:
        os.chmod(target, mode)
    except OSError as error:
        if error.errno not in REFUSALS:
            raise


def set_mtime(target: int | str | os.PathLike[str], mtime_ns: int) -> None:
    """Set the times of a descriptor, or of a path that may be a symlink. Raises OSError, except for a refusal."""
    try:
        os.utime(target, ns=(mtime_ns, mtime_ns), follow_symlinks=isinstance(target, int))
    except OSError as error:
        if error.errno not in REFUSALS:
            raise
