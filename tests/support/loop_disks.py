"""Small file systems of their own for tests, on loop devices: they fill up soon, and fail when they are told to."""

from __future__ import annotations

import fcntl
import os
import secrets
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

MIB = 1 << 20
EXT4_IOC_SHUTDOWN = 0x8004587D  # from then on, what reaches the disk is an input/output error


@dataclass(slots=True)
class LoopDisk:
    """An ext4, or another, in a file. `at` is where it is mounted, under a name of its own."""

    image: Path
    at: Path
    device: str = ""

    def mount(self) -> None:
        self.device = _run("losetup", "--find", "--show", str(self.image))
        _run("mount", self.device, str(self.at))

    def fail(self) -> None:
        """Reading and writing ends with EIO; what was synced is still there after `mend`."""
        folder = os.open(self.at, os.O_RDONLY)
        try:
            fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", 0))
        finally:
            os.close(folder)

    def unmount(self) -> None:
        """Also while files are open: whoever has them keeps the failed disk."""
        _run("umount", "--lazy", str(self.at))
        _run("losetup", "--detach", self.device)

    def mend(self) -> None:
        self.unmount()
        self.mount()


@contextmanager
def loop_disk(folder: Path, size_bytes: int, kind: str = "ext4") -> Iterator[LoopDisk]:
    if os.geteuid():
        pytest.skip("only root mounts file systems")
    name = f"disk-{os.getpid()}-{secrets.token_hex(3)}"
    disk = LoopDisk(folder / f"{name}.img", folder / name)
    disk.at.mkdir()
    with disk.image.open("wb") as file:
        file.truncate(size_bytes)
    try:
        _run(f"mkfs.{kind}", "-q", "-m", "0", str(disk.image))
        disk.mount()
    except subprocess.CalledProcessError as refused:
        pytest.skip(f"no file system may be mounted here: {refused.stderr.strip()[:200]}")
    try:
        yield disk
    finally:
        with suppress(subprocess.CalledProcessError):
            disk.unmount()


def _run(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.strip()


@contextmanager
def small_disk(folder: Path, size_mib: int) -> Iterator[Path]:
    """A file system of its own, in memory."""
    if os.geteuid():
        pytest.skip("mounting a small disk needs root")
    folder.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "tmpfs", str(folder)], capture_output=True, check=False
    )
    if done.returncode:
        pytest.skip(f"mounting is not allowed here: {done.stderr.decode(errors='replace').strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)
