"""Notices a quota when a write exceeds it. `statvfs` shows the whole pool on NFS, Lustre and MooseFS."""

import errno
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from storage import mounts
from storage.files import FileLayer

# A network file system may report the error of a write only at the next sync.
ALLOCATING_CALLS = ("open", "mkdir", "writev", "pwrite", "ftruncate", "fallocate", "fsync", "fdatasync")
# The mount options for the quotas of users and groups (ext4(5), xfs(5)), and the source of a pod's `emptyDir`.
_LIMITED_MOUNT = r",(usr|grp)j?quota|kubernetes\.io~empty-dir"
BTRFS_FOLDER = Path("/sys/fs/btrfs")  # has each quota group's limits, or 0 (Linux commit 49e5fb46211d)


def hides_free_space(path: Path, device: int) -> bool:
    """Whether a file system may have a limit that `statvfs` does not show. Blocks."""
    limited = _LIMITED_MOUNT
    if "KUBERNETES_SERVICE_HOST" in os.environ:  # a pod's limit on ephemeral storage also covers its writable layer
        limited += "| - overlay "
    line = rf"(?m)^\d+ \d+ {os.major(device)}:{os.minor(device)} .*({limited})"
    with suppress(OSError):
        if re.search(line, mounts.MOUNTS_FILE.read_text(errors="replace")):
            return True
        if mounts.mount_at(path).type == "btrfs":
            return any(limit.read_text() != "0\n" for limit in BTRFS_FOLDER.glob("*/qgroups/*/max_*"))
    return mounts.may_be_remote(path)


class QuotaLayer(FileLayer):
    """Records the devices on which a call has failed with EDQUOT. The caller still gets the error."""

    def __init__(self) -> None:
        self.limited_devices: set[int] = set()  # since the start
        self._unreported: set[int] = set()
        for name in ALLOCATING_CALLS:
            setattr(self, name, self._observed(name))

    def may_hide_quota(self, path: Path, device: int) -> bool:
        """Whether a copy that no allowance limits could take a trainer's room on the file system of `path`. Blocks."""
        return device in self.limited_devices or hides_free_space(path, device)

    def take_refusal(self, device: int) -> bool:
        """Return whether a device has refused a write since the last call."""
        has_refused = device in self._unreported
        if has_refused:
            self._unreported.discard(device)
        return has_refused

    def _observed(self, name: str) -> Callable[..., Any]:
        def call(target: int | Path, *arguments: Any, **options: Any) -> Any:
            try:
                return getattr(FileLayer, name)(self, target, *arguments, **options)
            except OSError as error:
                if error.errno == errno.EDQUOT:
                    self._note_refusal(target)
                raise

        return call

    def _note_refusal(self, target: int | Path) -> None:
        with suppress(OSError):
            device = os.stat(target if isinstance(target, int) else os.path.dirname(target)).st_dev
            self.limited_devices.add(device)
            self._unreported.add(device)
