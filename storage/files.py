"""`FileLayer`, a thin wrapper around the system calls that durability depends on.

The WAL, staging and publication take a layer as an argument, so that tests can record or fail operations. Each method
makes one system call, except that short writes are completed, long vectors are split, and an exclusive creation is
repeated after EPERM.

Methods raise `OSError` as the kernel reports it. Child processes do not inherit descriptors (O_CLOEXEC). The class has
no state and is thread-safe; threads that share a descriptor must use `pread` and `pwrite`.
"""

import ctypes
import errno
import fcntl
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from itertools import islice
from pathlib import Path

from storage.portable.attributes import set_mode, set_mtime
from storage.portable.descriptors import open_descriptor
from storage.portable.file_systems import file_system_of as file_system_of  # noqa: PLC0414 - exported
from storage.portable.file_systems import is_synced_as_a_whole

WRITEV_BUFFERS_MAX = 1024  # IOV_MAX on Linux; a longer vector fails with EINVAL
FICLONE = 0x40049409  # ioctl(2) _IOW(0x94, 9, int): share the extents of a whole file (btrfs, XFS, bcachefs)

Bytes = bytes | bytearray | memoryview


class FileLayer:
    """Real system calls. Subclass it to record or to fail them; `write` goes through `writev`."""

    # Descriptors

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        """Open a file. A newly created name is durable only after `fsync_dir` of its directory."""
        if flags & os.O_EXCL:
            return _create_exclusively(lambda: os.open(path, flags, mode))
        return os.open(path, flags, mode)

    def close(self, fd: int) -> None:
        os.close(fd)

    def pread(self, fd: int, size_bytes: int, offset: int) -> bytes:
        """Read at an offset. A short result means EOF."""
        return os.pread(fd, size_bytes, offset)

    def write(self, fd: int, payload: Bytes) -> int:
        """Write the whole payload at the current position. An error may leave a partial write."""
        return self.writev(fd, [payload])

    def writev(self, fd: int, buffers: Sequence[Bytes]) -> int:
        """Write any number of buffers in order. An error may leave a partial write."""
        rest = [memoryview(buffer).cast("B") for buffer in buffers if len(buffer)]
        total_bytes = 0
        first = 0
        while first < len(rest):
            written_bytes = os.writev(fd, rest[first : first + WRITEV_BUFFERS_MAX])
            total_bytes += written_bytes
            while first < len(rest) and written_bytes >= len(rest[first]):
                written_bytes -= len(rest[first])
                first += 1
            if written_bytes:
                rest[first] = rest[first][written_bytes:]
        return total_bytes

    def pwrite(self, fd: int, payload: Bytes, offset: int) -> int:
        """Write the whole payload at an offset. An error may leave a partial write."""
        rest = memoryview(payload).cast("B")
        while len(rest):
            written_bytes = os.pwrite(fd, rest, offset)
            offset += written_bytes
            rest = rest[written_bytes:]
        return len(payload)

    def ftruncate(self, fd: int, size_bytes: int) -> None:
        os.ftruncate(fd, size_bytes)

    def fallocate(self, fd: int, offset: int, size_bytes: int) -> None:
        """Allocate blocks, extending the file if necessary. Fails with EOPNOTSUPP if unsupported.

        Python's `posix_fallocate` would instead write to every block (glibc's sysdeps/posix/posix_fallocate.c).
        """
        _fallocate(fd, 0, offset, size_bytes)

    def punch(self, fd: int, offset: int, size_bytes: int) -> None:
        """Punch a hole, which reads as zeros and uses no space. Fails with EOPNOTSUPP if unsupported."""
        _fallocate(fd, 3, offset, size_bytes)  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE

    def fstat(self, fd: int) -> os.stat_result:
        return os.fstat(fd)

    def fchmod(self, fd: int, mode: int) -> None:
        set_mode(fd, mode)

    def futime_ns(self, fd: int, mtime_ns: int) -> None:
        set_mtime(fd, mtime_ns)

    def drop_pages(self, fd: int, offset: int = 0, size_bytes: int = 0) -> None:
        """Drop clean pages from the cache, so that the next read goes to the disk. A size of 0 means up to EOF."""
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(fd, offset, size_bytes, os.POSIX_FADV_DONTNEED)

    # Durability

    def fsync(self, fd: int) -> None:
        """Make a file durable. After a failure the data may be lost, even if the next call succeeds."""
        os.fsync(fd)

    def fdatasync(self, fd: int) -> None:
        """Make content and size durable, but not the timestamps. Fails like `fsync`."""
        os.fdatasync(fd)

    def syncfs(self, fd: int) -> bool:
        """Flush a file system. Return False if that guarantees nothing: then sync each file and directory too."""
        if sys.platform != "linux":
            return False
        if _libc().syncfs(fd) != 0:
            raise _libc_error()
        return is_synced_as_a_whole(fd)

    def sync_file_range(self, fd: int, offset: int, size_bytes: int) -> None:
        """Start the write-back of a range, so that a later fdatasync is faster. Guarantees nothing."""
        start_write_back = 2  # SYNC_FILE_RANGE_WRITE
        arguments = (ctypes.c_int(fd), ctypes.c_int64(offset), ctypes.c_int64(size_bytes), start_write_back)
        if _libc().sync_file_range(*arguments) != 0:
            raise _libc_error()

    def fsync_dir(self, path: Path) -> None:
        """Make earlier creations, renames, links and unlinks in a directory durable."""
        with open_descriptor(path, os.O_RDONLY | os.O_DIRECTORY) as fd:
            os.fsync(fd)

    # Names

    def rename(self, source: Path, target: Path) -> None:
        """Replace the target atomically. Durable after `fsync_dir` of both directories."""
        os.rename(source, target)

    def link(self, source: Path, target: Path) -> None:
        """Create a hard link; FileExistsError if the target exists. Durable after `fsync_dir`."""
        _create_exclusively(lambda: os.link(source, target))

    def rename_new(self, source: Path, target: Path) -> None:
        """Like `rename`, but FileExistsError if the target exists. EINVAL if unsupported, as on NFS."""
        _renameat2(source, target, 1)  # RENAME_NOREPLACE

    def exchange(self, one: Path, other: Path) -> None:
        """Swap two paths atomically. EINVAL if unsupported, as on NFS."""
        _renameat2(one, other, 2)  # RENAME_EXCHANGE

    def symlink(self, target: str, path: Path) -> None:
        os.symlink(target, path)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def mkdir(self, path: Path, mode: int = 0o700) -> None:
        """Create one directory. Durable after `fsync_dir` of its parent."""
        _create_exclusively(lambda: os.mkdir(path, mode))

    def stat(self, path: Path) -> os.stat_result:
        return os.stat(path)

    def lstat(self, path: Path) -> os.stat_result:
        return os.lstat(path)

    def listdir(self, path: Path) -> list[str]:
        """Return a directory's entries, sorted so that the order is deterministic."""
        return sorted(os.listdir(path))

    def names(self, path: Path, count_max: int) -> frozenset[str] | None:
        """Return a directory's entries as a set; None if there are more than `count_max`."""
        with os.scandir(path) as entries:
            found = frozenset(entry.name for entry in islice(entries, count_max + 1))
        return found if len(found) <= count_max else None

    def statvfs(self, path: Path) -> os.statvfs_result:
        return os.statvfs(path)

    # Copies inside the kernel

    def reflink(self, source_fd: int, target_fd: int) -> None:
        """Share all extents of the source. On EOPNOTSUPP, EXDEV, EINVAL or ENOTTY the caller copies instead."""
        if sys.platform == "darwin":
            raise os_error(errno.EOPNOTSUPP)
        fcntl.ioctl(target_fd, FICLONE, source_fd)

    def copy_file_range(
        self, source_fd: int, target_fd: int, size_bytes: int, source_offset: int, target_offset: int
    ) -> int:
        """Copy in the kernel and return the count, 0 at EOF. On OSError the caller copies through memory."""
        return _copy_file_range(source_fd, target_fd, size_bytes, source_offset, target_offset)


def os_error(code: int, *path: str) -> OSError:
    """Return the exception that a system call raises for an errno."""
    return OSError(code, os.strerror(code), *path)


class suppress_errno:
    """Like `contextlib.suppress`, for an OSError with one of these numbers."""

    def __init__(self, *codes: int) -> None:
        self._codes = codes

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno in self._codes


@contextmanager
def opened(files: FileLayer, path: Path, flags: int, mode: int = 0o600) -> Iterator[int]:
    fd = files.open(path, flags, mode)
    try:
        yield fd
    finally:
        files.close(fd)


def open_and_close(files: FileLayer, path: Path, flags: int) -> None:
    """Open a file only for the effect of that: to create or truncate it, or to cause an event."""
    files.close(files.open(path, flags))


def write_synced(files: FileLayer, path: Path, content: bytes) -> None:
    """Create a world-readable file, which must not exist, and sync its content. Its name is not durable yet."""
    with opened(files, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644) as fd:
        files.write(fd, content)
        files.fsync(fd)


@contextmanager
def replacing(files: FileLayer, path: Path, temp_file: Path, mode: int) -> Iterator[int]:
    """Yield the descriptor of a new file, and then rename that file to `path`. After an error, `path` is unchanged.

    The caller syncs the descriptor and then the directory, if the new content must survive a power cut.
    """
    with suppress(FileNotFoundError):
        files.unlink(temp_file)  # a crash may have left it
    try:
        # O_EXCL follows no symlink and reuses no file, so the file never has wider permissions than `mode`.
        with opened(files, temp_file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode) as fd:
            yield fd
        files.rename(temp_file, path)
    except BaseException:
        with suppress(OSError):
            files.unlink(temp_file)
        raise


def replace_synced(files: FileLayer, path: Path, temp_file: Path, content: bytes, mode: int = 0o644) -> None:
    """Replace a small file. After a crash the path has either the old or the new content."""
    with replacing(files, path, temp_file, mode) as fd:
        files.write(fd, content)
        files.fdatasync(fd)


def _create_exclusively[T](create: Callable[[], T]) -> T:
    """Run a system call that creates a name, and raise FileExistsError if the name exists, even on sshfs.

    SFTP 3 has no status for an existing file, so sshfs returns EPERM if another host creates the name just after the
    kernel's lookup (sftp_error_to_errno in sshfs.c). The second call's lookup finds the name.
    """
    with suppress_errno(errno.EPERM):
        return create()
    return create()


def _libc_error() -> OSError:
    """Return the exception for the last failed call into the C library."""
    return os_error(ctypes.get_errno())


def _copy_file_range(source_fd: int, target_fd: int, size_bytes: int, source_offset: int, target_offset: int) -> int:
    """Call libc directly, because conda-forge's Python has no `os.copy_file_range`."""
    if sys.platform != "linux" or not hasattr(_libc(), "copy_file_range"):
        raise os_error(errno.EOPNOTSUPP)
    source, target = (ctypes.byref(ctypes.c_int64(offset)) for offset in (source_offset, target_offset))
    size = ctypes.c_size_t(min(size_bytes, 1 << 30))  # ctypes reads the result as an int
    count: int = _libc().copy_file_range(source_fd, source, target_fd, target, size, 0)
    if count < 0:
        raise _libc_error()
    return count


def _fallocate(fd: int, mode: int, offset: int, size_bytes: int) -> None:
    if sys.platform == "darwin":
        raise os_error(errno.EOPNOTSUPP)
    while _libc().fallocate(fd, mode, ctypes.c_int64(offset), ctypes.c_int64(size_bytes)) != 0:
        if ctypes.get_errno() != errno.EINTR:
            raise _libc_error()


def _renameat2(source: Path, target: Path, flags: int) -> None:
    """Call renameat2(2). Raises EINVAL where it is missing: on macOS, musl, and glibc before 2.28."""
    if sys.platform == "darwin" or not hasattr(_libc(), "renameat2"):
        raise os_error(errno.EINVAL)
    at_cwd = -100  # AT_FDCWD
    if _libc().renameat2(at_cwd, os.fsencode(source), at_cwd, os.fsencode(target), flags) != 0:
        code = ctypes.get_errno()
        raise OSError(errno.EINVAL if code == errno.ENOSYS else code, os.strerror(code), str(target))


@cache
def _libc() -> ctypes.CDLL:
    """Load the C library, for the calls that `os` lacks."""
    return ctypes.CDLL(None, use_errno=True)
