"""Decides by the free space how an open or busy file or directory is stored: as a copy, by hard links, or not yet."""

from collections.abc import Callable

from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.ingest import Accepted
from storage.errors import NoSpaceError

SPARE_BYTES_MAX = 4 << 30  # a copy leaves its own size free, up to this, so that its program can go on writing

Link = Callable[[], Accepted | None]  # returns None if hard links are impossible


def store_as_it_is(
    space: DiskSpace, size_bytes: int, is_final: bool, copy: Callable[[], Accepted], link: Link
) -> Accepted:
    """Return the result of `copy`. Without room for it, use `link` in a final flush, or raise NoSpaceError. Blocks.

    Linked content is sent from the program's own files, and so arrives only if the program pauses for that long.
    """
    spare_bytes = 0 if is_final else min(size_bytes, SPARE_BYTES_MAX)
    try:
        space.require_local(size_bytes + spare_bytes)
        return copy()
    except NoSpaceError:
        if is_final and (linked := link()):
            return linked
        raise
