"""Measures the file systems on which spore keeps unreplicated saves, and the space that their files take."""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from protocol.events import VolumeMeasured
from protocol.names import is_folder_path, is_held
from protocol.values import Place, size_of_all
from storage.blobstore.disk_space import DiskUsage, disk_usage
from storage.blobstore.quotas import hides_free_space
from storage.blobstore.store import Store
from storage.blobstore.volume_links import VolumeLinks
from storage.files import FileLayer, file_system_of, opened
from storage.portable.file_systems import FUSE
from storage.portable.walk import ignore_error, walk

SCARCE_INODE_PERCENT = 95
UNKNOWN_USAGE = DiskUsage(0, 1 << 60)  # some FUSE mounts report no size, so only the allowance of one save applies


@dataclass(slots=True)
class _Volume:
    free_bytes: int
    scarce_inodes: int | None  # the free ones, if few are left
    may_charge_links: bool
    is_space_known: bool
    charged_bytes: int = 0
    inode_count: int = 0  # of `files`, if inodes are scarce
    files: list[Place] = field(default_factory=list)
    save_bytes: int = 0
    has_watch: bool = False

    def room_bytes(self) -> int:
        """Return the free bytes, but at most the scarce free inodes times the bytes per inode of spore's files."""
        if self.scarce_inodes is None or not self.inode_count:
            return self.free_bytes
        return min(self.free_bytes, self.scarce_inodes * size_of_all(self.files) // self.inode_count)


@dataclass(frozen=True, slots=True)
class HeldSpace:
    store: Store
    files: FileLayer
    links: VolumeLinks

    def measure(
        self,
        places: Sequence[Place],
        saves: Mapping[str, int],
        min_free_bytes: int,
        may_hide_quota: Callable[[Path, int], bool] = hides_free_space,
    ) -> list[VolumeMeasured]:
        """Measure the file systems of some private files. `saves` has each watched directory's next save. Blocks.

        The free space is read first, so a file that is deleted meanwhile is never counted twice.
        """
        volumes: dict[int, _Volume] = {}
        root_device = self.files.stat(self.store.root).st_dev
        for place in places:
            target = self.links.target(place.path)
            if target is not None and not self.links.is_ours(target):
                continue
            path = target or self.store.root / place.path
            with suppress(OSError):
                device = self.files.lstat(path).st_dev if target else root_device
                if device not in volumes:
                    usage = disk_usage(self.files, path.parent) or UNKNOWN_USAGE
                    free_bytes = usage.available_bytes - min_free_bytes * (device == root_device)
                    is_known = usage is not UNKNOWN_USAGE and not may_hide_quota(path.parent, device)
                    is_scarce = usage.inode_percent() > SCARCE_INODE_PERCENT
                    scarce_inodes = usage.total_inodes - usage.used_inodes if is_scarce else None
                    volumes[device] = _Volume(free_bytes, scarce_inodes, self._may_charge_links(path.parent), is_known)
                if self._takes_space(place, path):
                    volumes[device].files.append(place)
                    if volumes[device].scarce_inodes is not None:
                        volumes[device].inode_count += 1 + len([*walk(path, ignore_error)])
                elif volumes[device].may_charge_links:
                    volumes[device].charged_bytes += place.size
        for folder, save_bytes in saves.items():
            with suppress(OSError):
                if (volume := volumes.get(self.files.stat(Path(folder)).st_dev)) is not None:
                    volume.save_bytes += save_bytes
                    volume.has_watch = True
        return [
            VolumeMeasured(
                key,
                v.room_bytes(),
                v.save_bytes,
                tuple(v.files),
                v.has_watch,
                charged_bytes=v.charged_bytes,
                is_space_known=v.is_space_known,
            )
            for key, v in volumes.items()
        ]

    def _may_charge_links(self, folder: Path) -> bool:
        """MooseFS counts each hard link against a quota. No call shows that, so every FUSE mount is suspected."""
        with opened(self.files, folder, os.O_RDONLY | os.O_DIRECTORY) as fd:
            return file_system_of(fd) == FUSE

    def _takes_space(self, place: Place, path: Path) -> bool:
        """Whether deleting our copy would free space, because it has no other hard link."""
        if not is_folder_path(place.path):
            return self.files.lstat(path).st_nlink == 1
        return not is_held(place.path) or _is_last_link(path)


def _is_last_link(folder: Path) -> bool:
    """Judge a directory of hard links by its first large file, or else by its last file."""
    links = 0
    for _, entry in walk(folder, ignore_error):
        if entry.is_file(follow_symlinks=False):
            status = entry.stat(follow_symlinks=False)
            links = status.st_nlink
            if status.st_size > CHUNK_BYTES:
                break
    return links == 1
