"""The exceptions of the store, one for each cause that callers handle differently.

Each message says what failed and, if a person can help, what to do. The blob store converts `OSError` to
`StorageFailedError`, so callers need not interpret errno values.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from protocol.errors import Code, Reason, SporeError, code_of, code_of_errno

# Follows "a database is in use". The last connection to close checkpoints the log (sqlite.org/wal.html, section 4).
LEFT_BEHIND = "or a killed program left its log; end its program, or read it once with sqlite3"


class StoreError(SporeError):
    """The base class of the store's errors. If the message is a `Reason`, its error code becomes `code`."""

    code = Code.IO_ERROR

    def __init__(self, message: str) -> None:
        super().__init__(message)
        if isinstance(message, Reason):
            self.code = message.code


class InvalidPathError(StoreError):
    """A path leaves the root or passes through something that is not a plain directory."""

    code = Code.INVALID_NAME


class StoreRejectedError(StoreError):
    """The root cannot be used as a store, because `.spore` is corrupt or not writable."""

    code = Code.STORE_UNAVAILABLE


class WrongBytesError(StoreError):
    """Content or a chunk list does not match its digest, and was discarded."""

    code = Code.CHECKSUM_MISMATCH


class BlobChangedError(StoreError):
    """A file changed after it was hashed. Data that was read from it must not be sent."""

    code = Code.FILE_CHANGING


class LookalikeFileError(StoreError):
    """A file to remove has the recorded size and mtime but another inode, so it must be hashed first."""

    code = Code.CONFLICT


class FileChangingError(StoreError):
    """A file changed while it was read. Retry when it has stopped changing."""

    code = Code.FILE_CHANGING


class FileGoneError(StoreError):
    code = Code.FILE_MISSING


class ClaimedElsewhereError(StoreError):
    """Another node that shares this root has reserved the file and will ingest it."""

    code = Code.SHARED_ROOT

    def __init__(self, claimer: str, age_seconds: float) -> None:
        super().__init__(f"{claimer} claimed this file {age_seconds:.0f} s ago and will ingest it")
        self.claimer = claimer
        self.age_seconds = age_seconds


class NoSpaceError(StoreError):
    """The data would exceed a disk limit of the hosts file."""

    code = Code.DISK_FULL


class NotReservedError(StoreError):
    code = Code.INTERNAL_ERROR


class StorageFailedError(StoreError):
    """A system call failed. Data that was already durable is unaffected, and a retry may succeed."""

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


def is_disk_full(error: BaseException) -> bool:
    """Whether an operation failed for a full disk, a quota, or one of spore's disk limits."""
    return code_of(error) is Code.DISK_FULL


def failure(error: OSError, doing: str) -> StorageFailedError:
    """Convert an OSError to a StorageFailedError whose message reads "cannot <doing>: <cause and advice>"."""
    code = error.errno or 0
    return StorageFailedError(f"cannot {doing}: {ADVICE.get(code) or os.strerror(code).lower()}", code)


@contextmanager
def storage_errors(doing: str) -> Iterator[None]:
    """Turn an `OSError` of the block into `StorageFailedError`."""
    try:
        yield
    except OSError as error:
        raise failure(error, doing) from error
