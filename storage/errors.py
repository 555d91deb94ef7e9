"""Why the store refuses or fails: one exception for each reason that a caller treats differently.

Every message is one sentence that says what is wrong and, where a person can act, what to do. An `OSError` of the
kernel is turned into `StorageFailedError` at the edge of this package, so that nobody above parses errno values.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from protocol.errors import Code, SporeError, code_of_errno

# Follows "a database is in use". The last connection to close folds the log in (sqlite.org/wal.html, section 4).
LEFT_BEHIND = "or a killed program left its log; end its program, or read it once with sqlite3"


class StoreError(SporeError):
    """Anything the store refuses or fails; `str()` of it is one sentence."""

    code = Code.IO_ERROR


class InvalidPathError(StoreError):
    """A path that does not stay below the root, or that leads through something other than plain folders."""

    code = Code.INVALID_NAME


class StoreRejectedError(StoreError):
    """The root cannot serve as a store: its own folder is garbled or not writable."""

    code = Code.STORE_UNAVAILABLE


class WrongBytesError(StoreError):
    """Bytes, or a chunk list, that are not those of the digest. Nothing of them was kept."""

    code = Code.CHECKSUM_MISMATCH


class BlobChangedError(StoreError):
    """A file no longer has the stat it had when its digest was taken; what was read from it must not be sent."""

    code = Code.FILE_CHANGING


class LookalikeFileError(StoreError):
    """A file that was to be removed has the size and time of ours, and is another: its bytes tell whether to."""

    code = Code.CONFLICT


class FileChangingError(StoreError):
    """A file changed while it was read; try again when it is quiet."""

    code = Code.FILE_CHANGING


class FileGoneError(StoreError):
    """A file that was to be accepted is not there any more."""

    code = Code.FILE_MISSING


class ClaimedElsewhereError(StoreError):
    """Another member of the sharing group has claimed this file and will accept it."""

    code = Code.SHARED_ROOT

    def __init__(self, claimer: str, age_seconds: float) -> None:
        super().__init__(f"{claimer} claimed this file {age_seconds:.0f} s ago and accepts it")
        self.claimer = claimer
        self.age_seconds = age_seconds


class NoSpaceError(StoreError):
    """The disk has no room for this under the limits of the hosts file."""

    code = Code.DISK_FULL


class NotReservedError(StoreError):
    """Bytes came for an artifact for which no room was reserved."""

    code = Code.INTERNAL_ERROR


class StorageFailedError(StoreError):
    """A system call failed. What was promised before still holds, and the next call may work."""

    def __init__(self, message: str, errno: int = 0) -> None:
        super().__init__(message)
        self.errno = errno
        self.code = code_of_errno(errno)


ADVICE = {
    errno.ENOSPC: "the disk is full; free some space",
    errno.EDQUOT: "the disk quota is used up; free some space or raise the quota",
    errno.EIO: "the disk reports an input/output error; check its health",
    errno.EROFS: "the file system is read-only; remount it or check the disk",
    errno.EACCES: "permission is denied; give the agent's user access",
    errno.EPERM: "permission is denied; give the agent's user access",
    errno.EMFILE: "this process has too many open files; raise its limit of open files",
    errno.ENFILE: "the machine has too many open files; raise its limit",
}


def failure(error: OSError, doing: str) -> StorageFailedError:
    """The sentence for a failed system call, as in "cannot write x.part: the disk is full; free some space"."""
    code = error.errno or 0
    return StorageFailedError(f"cannot {doing}: {ADVICE.get(code) or os.strerror(code).lower()}", code)


@contextmanager
def sentences(doing: str) -> Iterator[None]:
    """Turn an `OSError` of the block into `StorageFailedError`."""
    try:
        yield
    except OSError as error:
        raise failure(error, doing) from error
