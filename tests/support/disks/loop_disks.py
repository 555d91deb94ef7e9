"""Small file systems on loop devices, for tests of full and failing disks."""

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
EXT4_IOC_SHUTDOWN = 0x8004587D  # after this ioctl, disk access fails with EIO


@dataclass(slots=True)
class LoopDisk:
    """A file system (ext4 by default) in an image file, mounted at `at`."""

    image: Path
    at: Path
    device: str = ""

    def mount(self) -> None:
        self.device = _run("losetup", "--find", "--show", str(self.image))
        _run("mount", self.device, str(self.at))

    def fail(self) -> None:
        """Make reads and writes fail with EIO. Synced data is available again after `mend`."""
        folder = os.open(self.at, os.O_RDONLY)
        try:
            fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", 0))
        finally:
            os.close(folder)

    def unmount(self) -> None:
        """Unmount even if files are open. Open descriptors keep referring to the failed disk."""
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
    """Mount a tmpfs of this size."""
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
