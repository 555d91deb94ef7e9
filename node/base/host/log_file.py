"""Rotates the log of an agent that has no systemd unit."""

import os
from contextlib import suppress
from pathlib import Path

LOG = "agent.log"
SCRIPT_LOG = "spot.log"  # written by deploy/spot/spore-spot.sh
LOG_BYTES_MAX = 16 << 20  # about 100,000 lines


def rotate_log(directory: Path, descriptor: int) -> None:
    """If the descriptor is a full log of this data directory, move its content to `NAME.1`.

    Like logrotate's `copytruncate`, this keeps the file, because the agent's parent and children have it open too.
    """
    for name in (LOG, SCRIPT_LOG):
        with suppress(OSError):
            status = os.fstat(descriptor)
            if status.st_size > LOG_BYTES_MAX and os.path.samestat(status, os.lstat(directory / name)):
                with suppress(OSError):  # on a full disk, the next lines matter more than the old ones
                    _copy_end(directory / name, status.st_size)
                os.ftruncate(descriptor, 0)
                os.lseek(descriptor, 0, os.SEEK_SET)  # a shell's `>` does not open it for appending


def _copy_end(path: Path, size: int) -> None:
    """Copy a log, or only its end if it has grown far beyond the limit."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW
    with path.open("rb") as log, open(os.open(f"{path}.1", flags, 0o600), "wb") as copy:
        os.sendfile(copy.fileno(), log.fileno(), max(0, size - 2 * LOG_BYTES_MAX), size)
