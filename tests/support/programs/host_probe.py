"""Prints how the kernel and the current directory's file system behave, as JSON. It briefly fills that file system."""

import ctypes
import errno
import fcntl
import json
import os
import shutil

PIDFD_OPEN, CLOSE_RANGE, FACCESSAT2 = 434, 436, 439  # from Linux 5.3, 5.9 and 5.8
PIDFD_GET_INFO = 0xC040FF0B
libc = ctypes.CDLL(None, use_errno=True)


def call(*arguments):
    result = libc.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def error_of(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return None


def fill(file):
    for _ in range(1000):
        file.write(bytes(1_000_000))


def probe():
    with open("probe", "wb", buffering=0) as file:
        os.unlink("probe")
        full = error_of(fill, file)
        status = os.fstat(file.fileno())
        free_bytes = shutil.disk_usage(".").free
        file.truncate(0)
    return {
        "close_range": error_of(call, CLOSE_RANGE, 999, 999, 0),
        "faccessat2": error_of(call, FACCESSAT2, 0, 0, 0, 0),
        "PIDFD_NONBLOCK": error_of(call, PIDFD_OPEN, os.getpid(), os.O_NONBLOCK),
        "PIDFD_GET_INFO": error_of(fcntl.ioctl, call(PIDFD_OPEN, os.getpid(), 0), PIDFD_GET_INFO, bytes(64)),
        "nanoseconds": [status.st_mtime_ns % 10**9, status.st_ctime_ns % 10**9],
        "full": full,
        "written_bytes": status.st_size,
        "shows_a_free_terabyte": free_bytes > 10**12,
    }


if __name__ == "__main__":
    print(json.dumps(probe()))
