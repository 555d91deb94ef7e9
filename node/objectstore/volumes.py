"""Finds out whether the files of `--to DIRECTORY` have left this machine once they are synced. Functions block.

- `rclone mount` with `--vfs-cache-mode writes` or `full` uploads a file some time after it is closed
  (rclone.org/commands/rclone_mount, "VFS File Caching"). Until then, its JSON file below `vfsMeta` in the cache says
  `Dirty` (vfs/vfscache/item.go). Without a cache, `close` waits for the upload, and `ftruncate` fails (vfs/write.go).
- Colab's Drive shows no progress, and only an unmount waits for it (github.com/googlecolab/colabtools/issues/659).
"""

import json
import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from node.objectstore.locations import OWN_FOLDER
from protocol.errors import NO_REASON, Code, Reason
from storage.mounts import RCLONE, may_be_remote, mount_at
from storage.portable.walk import raise_unless_missing, walk
from storage.portable.writers import descriptors, processes

COLAB_DRIVE = "fuse.drive"
MOOSEFS_SOURCE = "mfs#"  # its type is only `fuse`
# These have sent a file to their server when `fsync` and `close` return, whatever their options.
_WRITES_THROUGH = re.compile(
    r"nfs4?|cifs|smb3|afs|ceph|lustre|beegfs|gpfs|ocfs2|gfs2|pvfs2|"
    r"fuse\.(?:sshfs|glusterfs|ceph|ceph-fuse|s3fs|gcsfuse|moosefs|mfs)"
)
_ADVICE = {
    RCLONE: "run rclone as this user on this machine, or with --vfs-cache-mode off",
    COLAB_DRIVE: "call drive.flush_and_unmount() before the runtime ends",
}


class Durability(Enum):
    """Where a file is once it is synced and closed."""

    REMOTE = auto()
    CACHED = auto()  # on this machine, until the mount has uploaded it
    LOCAL = auto()  # in memory or on a block device, which may or may not outlive the machine
    UNKNOWN = auto()


def durability_of(root: Path) -> Durability:
    """Classify the mount of a prepared directory. Raises OSError."""
    mount = mount_at(root)
    if mount.type == RCLONE:
        with _probe(root) as (_, is_cached):
            return Durability.CACHED if is_cached else Durability.REMOTE
    if mount.type == COLAB_DRIVE:
        return Durability.CACHED
    if _WRITES_THROUGH.fullmatch(mount.type) or mount.source.startswith(MOOSEFS_SOURCE):
        return Durability.REMOTE
    return Durability.UNKNOWN if may_be_remote(root) else Durability.LOCAL


@contextmanager
def _probe(root: Path) -> Iterator[tuple[str, bool]]:
    """Keep a new file open on an rclone mount. Yields its name, and whether rclone writes it to a cache."""
    path = root / OWN_FOLDER / f".probe-{secrets.token_hex(8)}"
    is_cached = False
    try:
        with path.open("xb") as file:
            with suppress(PermissionError):
                file.truncate(1)
                is_cached = True
            yield path.name, is_cached
    finally:
        path.unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class WriteCache:
    """The cache of the mount that has `root`. Without a `process`, spore cannot observe it."""

    root: Path
    process: Path | None = None  # rclone's directory in /proc
    content: Path = Path()  # the counterparts of `root` in the cache
    metadata: Path = Path()

    @classmethod
    def find(cls, root: Path) -> WriteCache:
        """Find the cache by the file that rclone opens for a probe, however rclone was configured. Raises OSError."""
        with _probe(root) as (name, _):
            for process, cached in _files_of_rclone():
                for top in cached.parents if cached.name == name else ():
                    metadata = top.parent / "vfsMeta" / cached.relative_to(top)
                    if os.path.exists(metadata):
                        return cls(root, process, cached.parents[1], metadata.parents[1])
        return cls(root)

    def unsent(self, written_by: float) -> dict[str, int]:
        """Return the sizes of the files that were written by a Unix time and are not uploaded. Raises OSError."""
        sizes = {}
        for path, entry in walk(self.content, raise_unless_missing) if self.process else ():
            with suppress(FileNotFoundError):  # rclone evicts a file only after its upload
                status = entry.stat()
                if entry.is_file() and status.st_mtime <= written_by and _is_dirty(self.metadata / path):
                    sizes[path] = status.st_size
        return sizes

    def written_bytes(self) -> int:
        """Return all that rclone has written to sockets and files, which rises during the upload of a large file."""
        with suppress(OSError, IndexError):  # some kernels do not count; `wchar` is the second line (proc(5))
            return int((self.process / "io").read_text().split()[3]) if self.process else 0
        return 0

    def why_unsafe(self, unsent: dict[str, int]) -> Reason:
        if self.process is None:
            advice = _ADVICE.get(mount_at(self.root).type, "check that it is still mounted")
            why = f"the mount of {self.root} caches writes on this machine, and spore cannot observe their upload"
            return Reason(Code.UNCONFIRMED, f"{why}; {advice}")
        why = f"rclone has yet to upload {sum(unsent.values()):,} bytes of {self.root} from its cache on this machine"
        return Reason(Code.UNCONFIRMED, why) if unsent else NO_REASON


def why_not_uploaded(root: Path) -> Reason:
    """Return why a directory's files may be only in the cache of its mount, or NO_REASON."""
    try:
        if durability_of(root) is not Durability.CACHED:
            return NO_REASON
        cache = WriteCache.find(root)
        return cache.why_unsafe(cache.unsent(float("inf")))
    except OSError as error:
        return unobserved(root, error)


def unobserved(root: Path, error: OSError) -> Reason:
    return Reason(Code.UNCONFIRMED, f"the uploads of {root} cannot be checked ({error.strerror}); check its mount")


def _files_of_rclone() -> Iterator[tuple[Path, Path]]:
    for process in processes():
        with suppress(OSError):  # it has exited
            if b"rclone" in Path(process, "comm").read_bytes():
                for link in descriptors(process):
                    with suppress(FileNotFoundError):
                        yield Path(process), Path(link).readlink()


def _is_dirty(metadata: Path) -> bool:
    try:
        return json.loads(metadata.read_bytes())["Dirty"] is not False
    except OSError, ValueError, KeyError, TypeError:  # rclone rewrites it in place, and renames it after the content
        return True
