"""Notices that a watched directory as a whole must get no snapshot: it was unmounted, or is being restored."""

import os

from node.capture.watch.access import Access
from protocol.errors import NO_REASON, Code, Reason
from storage.snapshots.entries import PUBLISHING, RESTORING
from storage.snapshots.listing import Listing

BEING_RESTORED = Reason(
    Code.IN_PROGRESS, f"is being restored; if that was interrupted, run `spore restore` again or delete {RESTORING}"
)
EMPTIED = Reason(
    Code.STORE_UNAVAILABLE,
    "was unmounted or replaced by an empty directory; mount it, restore it, or `spore unwatch` it",
)


class Root:
    """Remembers which directory a listing describes. `status` is that of the directory which is at its path now."""

    def __init__(self, access: Access, listing: Listing) -> None:
        self._access = access
        self._listing = listing
        self.identity: tuple[int, ...] = ()  # the device and inode, or () before the first update
        self.had_files = False  # an earlier snapshot had some, even if its listing could not be loaded

    def trouble(self, status: os.stat_result) -> Reason:
        """Return why no snapshot may be taken, or NO_REASON.

        A directory that is half restored is in no consistent state. An empty directory with another inode is probably
        a mount point without its disk, and its snapshot would record the deletion of every file.
        """
        with self._access.folder("") as fd:
            if os.access(PUBLISHING, os.F_OK, dir_fd=fd):
                return BEING_RESTORED
            is_other = self.identity != (status.st_dev, status.st_ino)
            had_files = self.had_files or bool(self._listing.folders[""])
            if is_other and had_files and set(os.listdir(fd)) <= {RESTORING}:
                return EMPTIED
            return NO_REASON

    def is_replaced(self, status: os.stat_result) -> bool:
        """Whether the listing is known to describe another directory than this one."""
        return self.identity not in ((), (status.st_dev, status.st_ino))

    def accept(self, status: os.stat_result) -> None:
        """Note that the listing now describes this directory."""
        self.identity = (status.st_dev, status.st_ino)
        self.had_files = False  # from now on the listing tells
