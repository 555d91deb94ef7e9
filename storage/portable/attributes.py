"""Sets the mode, the modification time and other attributes of a file where its file system allows that.

SMB shares, exFAT, Windows drives in WSL2 and mounted buckets may refuse these. The content matters more, so a refusal
is no error. Callers create files with a mode that may stay, and read the time back if they need it.

A mirror's endpoint includes this module, so it runs on Python 3.8 and imports nothing of spore.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from contextlib import suppress

DEFAULT_ACL = "system.posix_acl_default"  # linux/xattr.h
REFUSALS = (errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL)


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


def get_attribute(target: int | str, name: str) -> bytes:
    """Return an extended attribute, or b"" if there is none. Python lacks these calls on macOS."""
    with suppress(OSError, AttributeError):
        return os.getxattr(target, name)
    return b""


def set_attribute(target: int | str, name: str, value: bytes) -> None:
    """Set an extended attribute where that is possible."""
    if get_attribute(target, name) != value:
        with suppress(OSError, AttributeError):
            os.setxattr(target, name, value)


def defaults_of(folder: int | str) -> tuple[int, bytes]:
    """Return the group and the ACL that a directory gives to new files. On macOS, the group needs no setgid bit."""
    status = os.stat(folder)
    gives_group = status.st_mode & stat.S_ISGID or sys.platform != "linux"
    return status.st_gid if gives_group else os.getegid(), get_attribute(folder, DEFAULT_ACL)


def copy_defaults(folder: int | str, private: int | str) -> None:
    """Make a private directory give its files the group and the ACL that they would get in `folder`."""
    group, acl = defaults_of(folder)
    if defaults_of(private) != (group, acl):
        set_attribute(private, DEFAULT_ACL, acl)
        with suppress(OSError):
            os.chown(private, -1, group)
            os.chmod(private, stat.S_ISGID | 0o700)
