"""Detects network file systems, which the manifest and the WAL must not use.

There, SQLite's locks and shared memory are unreliable, and fsync depends on the server. The type comes from
`/proc/self/mountinfo`; without that file, every path counts as local.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

MOUNTS_FILE = Path("/proc/self/mountinfo")
MOUNTS_BYTES_MAX = 8 << 20  # a host with ten thousand container mounts has about 2 MB

# Network file system types as mountinfo spells them. FUSE types have the program's name after a dot.
_NETWORK_TYPE = re.compile(
    r"nfs|nfs4|cifs|smb|smbfs|smb2|smb3|ncpfs|afs|coda|9p|"
    r"ceph|glusterfs|lustre|beegfs|gpfs|ocfs2|gfs2|pvfs2|orangefs|davfs|vboxsf|prl_fs|"
    r"fuse\.(?:sshfs|glusterfs|ceph|ceph-fuse|s3fs|rclone|gcsfuse|goofys|juicefs|davfs|smbnetfs|"
    r"mount-s3|blobfuse|blobfuse2|beegfs|seaweedfs|weed|moosefs|mfs|cvmfs2|vmhgfs-fuse|curlftpfs)"
)
# The empty type stands for a system without mountinfo.
_LOCAL_TYPE = re.compile(
    r"|ext[234]|xfs|btrfs|f2fs|zfs|bcachefs|jfs|reiserfs|nilfs2|ubifs|ecryptfs|tmpfs|ramfs|rootfs|"
    r"overlay|aufs|fuse\.fuse-overlayfs|vfat|exfat|ntfs3?|hfsplus|fuseblk"
)


def may_be_remote(path: Path) -> bool:
    """Whether other hosts may write to `path`. One host cannot probe that, so every unknown file system counts."""
    return not _LOCAL_TYPE.fullmatch(_type_at(path))


def network_file_system(path: Path) -> str | None:
    """Return the type of the network file system that `path` is or would be on; None if it is local."""
    found = _type_at(path)
    return found if _NETWORK_TYPE.fullmatch(found) else None


def is_on_fuse(path: Path) -> bool:
    return _type_at(path).partition(".")[0] in ("fuse", "fuseblk")


def is_in_memory(path: Path) -> bool:
    return _type_at(path) in ("tmpfs", "ramfs")


def _type_at(path: Path) -> str:
    try:
        with MOUNTS_FILE.open("rb") as mounts:
            text = mounts.read(MOUNTS_BYTES_MAX)
    except OSError:
        return ""
    return file_system_type(os.path.realpath(path), text.decode(errors="surrogateescape"))


def file_system_type(real_path: str, mountinfo: str) -> str:
    """Return the file system type of an absolute, resolved path; "" if no mount matches (proc(5))."""
    best_length, best_type = -1, ""
    for line in mountinfo.splitlines():
        head, _, tail = line.partition(" - ")
        fields = head.split(" ")
        if len(fields) < 5 or not tail:
            continue
        point = _unescape(fields[4])
        # A later mount at the same point hides the earlier one, so equal lengths win too.
        if _below(real_path, point) and len(point) >= best_length:
            best_length, best_type = len(point), tail.split(" ")[0]
    return best_type


def _below(path: str, point: str) -> bool:
    return point in ("/", path) or path.startswith(point + "/")


def _unescape(point: str) -> str:
    """Decode the octal escapes that mountinfo uses for whitespace and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), point)
