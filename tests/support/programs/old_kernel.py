"""Runs a command as an unprivileged user, with the system calls of Linux 5.4: `old_kernel.py COMMAND…`. Needs root.

A seccomp(2) filter returns that kernel's errors for newer calls, requests and flags. It cannot change `uname`, /proc,
or the behavior of an older call.
"""

import ctypes
import errno
import os
import signal
import struct
import sys

USER = 54_321  # has no entry in /etc/passwd, as with `docker run --user`
PREFIX = [sys.executable, "-I", "-S", __file__]

PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 22, 2
LOAD, AND, EQUALS, EXCEEDS, RETURN = 0x20, 0x54, 0x15, 0x25, 0x06  # from linux/bpf_common.h
FAIL, ALLOW = 0x0005_0000, 0x7FFF_0000
CALL, SECOND, THIRD = 0, 24, 32  # the offsets of the call's number and its arguments
PIDFD_OPEN, CLONE3 = 434, 435
IOCTL, FCNTL, MADVISE, SOCKET, GETSOCKOPT, FANOTIFY_INIT = {
    "x86_64": (16, 72, 28, 41, 55, 300),
    "aarch64": (29, 25, 233, 198, 209, 262),
}[os.uname().machine]


def fail(code, *conditions):
    """Return the instructions that fail a call if it meets all conditions."""
    instructions = [(RETURN, 0, 0, FAIL | code)]
    for offset, mask, comparison, value in reversed(conditions):
        instructions[:0] = [(LOAD, 0, 0, offset), (AND, 0, 0, mask), (comparison, 0, len(instructions), value)]
    return instructions


def equals(offset, value, mask=0xFFFF_FFFF):
    return offset, mask, EQUALS, value


def exceeds(offset, value, mask=0xFFFF_FFFF):
    return offset, mask, EXCEEDS, value


def ioctls_after(kind, number):
    return fail(errno.ENOTTY, equals(CALL, IOCTL), equals(SECOND, kind << 8, 0xFF00), exceeds(SECOND, number, 0xFF))


FILTER = [
    *fail(errno.ENOSYS, exceeds(CALL, CLONE3)),
    *fail(errno.EINVAL, equals(CALL, PIDFD_OPEN), exceeds(SECOND, 0)),  # any flag
    *ioctls_after(0xFF, 0),  # of pidfds
    *ioctls_after(0xB7, 4),  # of namespaces
    *fail(errno.ENOTTY, equals(CALL, IOCTL), equals(SECOND, 0x1500, 0xFF00)),  # FS_IOC_GETFSUUID and later ones
    *fail(errno.ENOTTY, equals(CALL, IOCTL), equals(SECOND, 0xC060_6610)),  # PAGEMAP_SCAN
    *fail(errno.ENOTTY, equals(CALL, IOCTL), equals(SECOND, 0xC068_6611)),  # PROCMAP_QUERY
    *fail(errno.EINVAL, equals(CALL, FCNTL), equals(SECOND, 1027)),  # F_DUPFD_QUERY
    *fail(errno.EINVAL, equals(CALL, FCNTL), equals(SECOND, 1028)),  # F_CREATED_QUERY
    *fail(errno.EINVAL, equals(CALL, MADVISE), exceeds(THIRD, 21)),  # after MADV_PAGEOUT
    *fail(errno.ENOPROTOOPT, equals(CALL, GETSOCKOPT), equals(SECOND, 1), exceeds(THIRD, 68)),  # as SO_PEERPIDFD
    *fail(errno.EPERM, equals(CALL, FANOTIFY_INIT)),  # needs root before Linux 5.13
    *fail(errno.EPERM, equals(CALL, SOCKET), equals(THIRD, 11)),  # NETLINK_CONNECTOR's events need root before 6.6
    (RETURN, 0, 0, ALLOW),
]


def main():
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in FILTER))
    program = struct.pack("HP", len(FILTER), ctypes.addressof(code))
    assert ctypes.CDLL(None).prctl(PR_SET_SECCOMP, ctypes.c_long(SECCOMP_MODE_FILTER), program) == 0
    os.setgroups([])
    os.setgid(USER)
    os.setuid(USER)
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    os.execv(sys.argv[1], sys.argv[1:])


if __name__ == "__main__":
    main()
