"""Shared mappings without a descriptor, as PyTorch makes them, and directories in memory."""

import ctypes
import mmap
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from storage.blobstore.mappings import folder_hides_writes

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
_libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)


class Mapping:
    """Maps a file that is not empty. Python's `mmap` would keep a descriptor open."""

    def __init__(self, path: Path) -> None:
        with path.open("r+b") as file:
            self.size = os.fstat(file.fileno()).st_size
            protection = mmap.PROT_READ | mmap.PROT_WRITE
            self._address = _libc.mmap(None, self.size, protection, mmap.MAP_SHARED, file.fileno(), 0)

    def increment(self, offset: int = 0) -> None:
        """Read a byte and then write it. On tmpfs, only a write that comes first changes the file's times."""
        byte = ctypes.c_ubyte.from_address(self._address + offset)
        byte.value += 1

    def close(self) -> None:
        _libc.munmap(self._address, self.size)


def write_through_mapping(path: Path, offset: int = 0) -> None:
    mapping = Mapping(path)
    mapping.increment(offset)
    mapping.close()


@contextmanager
def folder_in_memory() -> Iterator[Path]:
    if not folder_hides_writes("/dev/shm"):
        pytest.skip("needs a tmpfs at /dev/shm")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)
