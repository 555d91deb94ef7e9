"""Is anybody still writing this file? What the kernel can say about it.

A read lease is granted only while no process has the file open (or mapped) for writing, so asking for one answers
the question exactly; it is given back at once. Where the kernel refuses to answer (another user's file without
CAP_LEASE, file systems without leases, network shares) the caller compares two looks at size and mtime instead.
"""

from __future__ import annotations

import errno
import fcntl
import signal
import sys
from enum import Enum

from storage.files import file_system_of

# NFS, SMB, CIFS and SMB2 of linux/magic.h. Their clients say EAGAIN to any lease while the server has given them no
# delegation or oplock, whether somebody writes or not (nfs4_add_lease in fs/nfs/nfs4proc.c, cifs_setlease in
# fs/smb/client/cifsfs.c). Amazon's EFS never gives one.
ASKING_THEIR_SERVER = frozenset({0x6969, 0x517B, 0xFF534D42, 0xFE534D42})
# FUSE of linux/magic.h. The kernel grants its leases without asking the file system, so they know of this mount's
# writers alone, and not of another host's behind sshfs.
FUSE = 0x65735546


class OpenState(Enum):
    """What is known about writers of a file: said by `writer_of`."""

    NONE = "none"  # proven: nobody has it open for writing
    PRESENT = "present"  # proven: somebody has
    UNKNOWN = "unknown"  # the kernel gives no lease here; only stable size and mtime can tell


def writer_of(descriptor: int) -> OpenState:
    """Ask for a read lease on a descriptor opened read-only, and give it back."""
    if sys.platform != "linux":
        return OpenState.UNKNOWN
    try:
        # A process that opens the file for writing within these microseconds makes the kernel signal us, by default
        # with SIGIO, whose default action ends the agent. SIGURG is ignored by default; asyncio does not use it.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as error:
        # EAGAIN: a writer. EACCES: not our file. EINVAL, ENOLCK, EOPNOTSUPP: no leases on this file system.
        proven = error.errno == errno.EAGAIN and file_system_of(descriptor) not in ASKING_THEIR_SERVER
        return OpenState.PRESENT if proven else OpenState.UNKNOWN
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return OpenState.UNKNOWN if file_system_of(descriptor) == FUSE else OpenState.NONE
