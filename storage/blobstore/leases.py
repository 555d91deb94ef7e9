"""Asks the kernel whether any process has a file open for writing.

A read lease is granted only if no process has the file open or mapped for writing. The lease is released immediately.
If leases are unavailable (another user's file without CAP_LEASE, some file systems, network shares), the caller must
poll size and mtime instead. On NFS and SMB, `/proc` still shows the writers of this host, and the members of
an NFS group tell each other theirs.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from enum import Enum

from storage.blobstore.mappings import OVERLAY, is_mapped, is_open_for_writing, protect_pages
from storage.files import file_system_of

# NFS, SMB, CIFS and SMB2, from linux/magic.h. Without a delegation or oplock from the server, their clients return
# EAGAIN even if there is no writer (nfs4_add_lease in fs/nfs/nfs4proc.c, cifs_setlease in fs/smb/client/cifsfs.c).
# Amazon EFS never grants delegations.
NEEDS_DELEGATION = frozenset({0x6969, 0x517B, 0xFF534D42, 0xFE534D42})
# FUSE, from linux/magic.h. The kernel grants leases without asking the file system, so it misses writers on other
# hosts, for example behind sshfs.
FUSE = 0x65735546

remote_writers: list[Callable[[str], bool]] = []  # each says whether another host is writing the file at a path


class OpenState(Enum):
    NONE = "none"  # no process has the file open for writing
    PRESENT = "present"  # some process has
    UNKNOWN = "unknown"  # no lease is available; only a stable size and mtime can tell


def writer_of(descriptor: int) -> OpenState:
    """Return whether a program on this host, or on another member of its NFS group, has a file open for writing."""
    state = _local_writer_of(descriptor)
    if state is OpenState.UNKNOWN and remote_writers:
        with suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if any(is_written(path) for is_written in remote_writers):
                return OpenState.PRESENT
    return state


def _local_writer_of(descriptor: int) -> OpenState:
    """Probe a read-only descriptor for writers by taking and releasing a read lease.

    On overlayfs, a mapping can go undetected. The call therefore writes the file back: later writes change its times.
    """
    if sys.platform != "linux":
        return OpenState.UNKNOWN
    try:
        # If a writer opens the file during the lease, the kernel sends SIGIO, which would kill the agent. SIGURG is
        # ignored by default, and asyncio does not use it.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as error:
        # EAGAIN: a writer exists. EACCES: another user's file. EINVAL, ENOLCK, EOPNOTSUPP: leases are unsupported.
        is_share = file_system_of(descriptor) in NEEDS_DELEGATION
        proven = is_open_for_writing(descriptor) if is_share else error.errno == errno.EAGAIN
        return OpenState.PRESENT if proven else OpenState.UNKNOWN
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    file_system = file_system_of(descriptor)
    if file_system == OVERLAY:
        if is_mapped(descriptor):
            return OpenState.PRESENT
        protect_pages(descriptor)
    return OpenState.UNKNOWN if file_system == FUSE else OpenState.NONE


def hold_back_openers(descriptor: int) -> bool:
    """Take a write lease, so that programs which open the file wait until the descriptor is closed (fcntl(2)).

    Returns False if the file is known to be open elsewhere. Where leases are unavailable, it only returns True.
    """
    if sys.platform != "linux":
        return True
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # as in `writer_of`
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError as error:
        return error.errno != errno.EAGAIN or file_system_of(descriptor) in NEEDS_DELEGATION
    return True
