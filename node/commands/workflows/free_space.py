"""Checks that a download fits into its destination before it begins."""

import os

from node.base.ipc.errors import CommandError
from node.base.render.text import in_bytes
from protocol.errors import Code


def require_space(folder: str | os.PathLike[str], needed_bytes: int, name: str) -> None:
    """Raise CommandError if a directory's file system reports less free space. Some FUSE mounts report no size."""
    try:
        status = os.statvfs(folder)
    except OSError:
        return  # the first write reports it
    free_blocks = status.f_bavail if os.geteuid() else status.f_bfree  # root may use the reserved blocks
    free_bytes = free_blocks * status.f_frsize
    if status.f_blocks and needed_bytes > free_bytes:
        raise CommandError(
            f"{name} needs {in_bytes(needed_bytes)}, but the disk of {folder} has {in_bytes(free_bytes)} free; "
            f"free {in_bytes(needed_bytes - free_bytes)} there, or use a directory on a larger disk",
            code=Code.DISK_FULL,
        )
