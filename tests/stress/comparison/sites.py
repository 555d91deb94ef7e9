"""The programs of one site: those that write to its root, and those that read it."""

import os
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from tests.stress.comparison.listing import Follower, Listing, describe_bytes, local_path, read_listing
from tests.stress.comparison.programs import Programs

WATCH = re.compile(r"^inotify wd:\w+ ino:(\w+) sdev:(\w+)", re.MULTILINE)  # see proc_pid_fdinfo(5)
MINOR_BITS = 20  # of a device number inside the kernel


def _watched_inodes(pid: int) -> set[tuple[int, int]]:
    watched = set()
    for descriptor in Path(f"/proc/{pid}/fdinfo").iterdir():
        with suppress(FileNotFoundError):
            watched.update((int(inode, 16), int(device, 16)) for inode, device in WATCH.findall(descriptor.read_text()))
    return watched


def _is_among(folder: Path, watched: set[tuple[int, int]]) -> bool:
    try:
        status = folder.stat()
    except FileNotFoundError:  # an agent has just removed it
        return False
    device = os.major(status.st_dev) << MINOR_BITS | os.minor(status.st_dev)
    return (status.st_ino, device) in watched


class Site(Programs):
    """Callers use only its methods, because it may run on another machine."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self._followers: dict[str, Follower] = {}

    def listing(self, originals: Collection[str], only: str) -> Listing:
        return read_listing(self.root, originals, only)

    def delete_own_copy(self, path: str, pause_seconds: float) -> None:
        self.delete(local_path(self.root, path), pause_seconds)

    def unwatched(self, path: str, pid: int, has_many_artifacts: bool) -> list[str]:
        """Return the directories in which a process would get no inotify event for the deletion of an item."""
        top = self.root / local_path(self.root, path)
        folders = [top.parent]
        if has_many_artifacts:
            folders += [Path(folder) for folder, _, _ in os.walk(top)]
        watched = _watched_inodes(pid)
        return [str(folder) for folder in folders if not _is_among(folder, watched)]

    def follow(self, path: str, first_line: bytes) -> None:
        self._followers[path] = Follower(self.root / path, first_line)

    def unfollow(self, path: str) -> None:
        if follower := self._followers.pop(path, None):
            follower.close()

    def read_logs(self) -> None:
        for follower in self._followers.values():
            follower.read()

    def followed(self) -> Listing:
        """Describe the content that each follower has read."""
        self.read_logs()
        return {path: describe_bytes(follower.content) for path, follower in self._followers.items()}

    def close_all(self) -> None:
        super().close_all()
        for path in list(self._followers):
            self.unfollow(path)
