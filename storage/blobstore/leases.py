"""Tells whether any program has a file open for writing.

It adds to `storage.portable.writers` what only the agent can find: mappings on overlayfs, and the writers that the
members of an NFS group tell each other.
"""

import errno
import fcntl
import os
import sys
from collections.abc import Callable
from contextlib import suppress

from storage.blobstore.mappings import is_mapped, protect_pages
from storage.portable.file_systems import FUSE, NEEDS_DELEGATION, OVERLAY, file_system_of
from storage.portable.writers import OpenState, probe_writer, take_lease

__all__ = ["FUSE", "OpenState", "hold_back_openers", "remote_writers", "writer_of"]

remote_writers: list[Callable[[str], bool]] = []  # each says whether another host is writing the file at a path


def writer_of(descriptor: int) -> OpenState:
    """Return whether a program on this host, or on another member of its NFS group, has a file open for writing.

    On overlayfs, a mapping can go undetected. The call therefore writes the file back: later writes change its times.
    """
    state = probe_writer(descriptor)
    file_system = file_system_of(descriptor) if state is OpenState.NONE else 0
    if file_system == OVERLAY:
        if is_mapped(descriptor):
            return OpenState.PRESENT
        protect_pages(descriptor)
    if file_system == FUSE:  # the kernel grants leases without asking it, and so misses the writers behind sshfs
        state = OpenState.UNKNOWN
    if state is OpenState.UNKNOWN and remote_writers:
        with suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if any(is_written(path) for is_written in remote_writers):
                return OpenState.PRESENT
    return state


def hold_back_openers(descriptor: int) -> bool:
    """Take a write lease, so that programs which open the file wait until the descriptor is closed (fcntl(2)).

    Returns False if the file is known to be open elsewhere. Where leases are unavailable, it only returns True.
    """
    if sys.platform != "linux":
        return True
    try:
        take_lease(descriptor, fcntl.F_WRLCK)
    except OSError as error:
        return error.errno != errno.EAGAIN or file_system_of(descriptor) in NEEDS_DELEGATION
    return True
