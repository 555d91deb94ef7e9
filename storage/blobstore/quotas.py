"""Notices a quota when a write exceeds it. `statvfs` shows the whole pool on NFS, Lustre and MooseFS."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from storage.files import FileLayer
from storage.mounts import may_be_remote

# A network file system may report the error of a write only at the next sync.
ALLOCATING_CALLS = ("open", "mkdir", "writev", "pwrite", "ftruncate", "fallocate", "fsync", "fdatasync")


class QuotaLayer(FileLayer):
    """Records the devices on which a call has failed with EDQUOT. The caller still gets the error."""

    def __init__(self) -> None:
        self.limited_devices: set[int] = set()  # since the start
        self._unreported: set[int] = set()
        for name in ALLOCATING_CALLS:
            setattr(self, name, self._observed(name))

    def may_hide_quota(self, path: Path, device: int) -> bool:
        """Whether a copy that no allowance limits could take a trainer's room on the file system of `path`. Blocks."""
        return device in self.limited_devices or may_be_remote(path)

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
