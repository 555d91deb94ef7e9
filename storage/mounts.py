"""Detects network file systems, which the manifest and the WAL must not use.

There, SQLite's locks and shared memory are unreliable, and fsync depends on the server. The type comes from
`/proc/self/mountinfo`; without that file, every path counts as local.
"""

import os
import re
from pathlib import Path
from typing import NamedTuple

MOUNTS_FILE = Path("/proc/self/mountinfo")
MOUNTS_BYTES_MAX = 8 << 20  # a host with ten thousand container mounts has about 2 MB
RCLONE = "fuse.rclone"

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


class Mount(NamedTuple):
    """A line of mountinfo. All fields are empty if the mount is unknown."""

    point: str = ""
    type: str = ""
    source: str = ""
    options: str = ""  # the superblock options, separated by commas

    @property
    def is_on_server(self) -> bool:
        """Whether its files outlive this machine. rclone has a cache, and sandboxes mount local disks with 9p."""
        return self.type not in (RCLONE, "9p") and _NETWORK_TYPE.fullmatch(self.type) is not None

    @property
    def is_shared_volume(self) -> bool:
        """Whether other hosts are likely to mount it. Sandboxes also use virtiofs, but for their root directory.

        virtiofs may be a directory of the hypervisor, which need not outlive this machine and can hold a manifest.
        """
        return self.is_on_server or (self.type == "virtiofs" and self.point != "/")


def may_be_remote(path: Path) -> bool:
    """Whether other hosts may write to `path`. One host cannot probe that, so every unknown file system counts."""
    return not _LOCAL_TYPE.fullmatch(mount_at(path).type)


def network_file_system(path: Path) -> str | None:
    """Return the type of the network file system that `path` is or would be on; None if it is local."""
    found = mount_at(path).type
    return found if _NETWORK_TYPE.fullmatch(found) else None


def is_on_fuse(path: Path) -> bool:
    return mount_at(path).type.partition(".")[0] in ("fuse", "fuseblk")


def breaks_renamed_directories(path: Path) -> bool:
    """rclone 1.60 loses a cached file whose directory is renamed. On a bucket, no version renames one atomically."""
    return mount_at(path).type == RCLONE


def is_in_memory(path: Path) -> bool:
    return mount_at(path).type in ("tmpfs", "ramfs")


def mount_at(path: Path) -> Mount:
    """Return the mount that `path` is or would be on."""
    return mount_among(os.path.realpath(path), all_mounts())


def all_mounts() -> list[Mount]:
    return _parse(_mountinfo())


def _mountinfo() -> str:
    try:
        with MOUNTS_FILE.open("rb") as mounts:
            return mounts.read(MOUNTS_BYTES_MAX).decode(errors="surrogateescape")
    except OSError:
        return ""


def mount_among(real_path: str, mounts: list[Mount]) -> Mount:
    """Return the mount of an absolute, resolved path. A later mount at the same point hides the earlier one."""
    above = [mount for mount in mounts if _below(real_path, mount.point)]
    return max(reversed(above), key=lambda mount: len(mount.point), default=Mount())


def _parse(mountinfo: str) -> list[Mount]:
    """See proc(5)."""
    mounts = []
    for line in mountinfo.splitlines():
        head, _, tail = line.partition(" - ")
        fields = head.split(" ")
        if len(fields) >= 5 and tail:
            mounts.append(Mount(_unescape(fields[4]), *tail.split(" ")[:3]))
    return mounts


def _below(path: str, point: str) -> bool:
    return point in ("/", path) or path.startswith(point + "/")


def _unescape(point: str) -> str:
    """Decode the octal escapes that mountinfo uses for whitespace and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), point)
