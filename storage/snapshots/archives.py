"""Maps the listing of a directory artifact's snapshot to the archive that the directory would have been."""

from collections.abc import Iterable

from storage.archive.layout import Layout, check_entries
from storage.archive.layout import Listing as ArchiveListing
from storage.portable.headers import Entry as Member
from storage.portable.scan import MODE_MASK
from storage.snapshots.entries import HOLE, Entry, InvalidSnapshotError
from storage.snapshots.listing import Listing


def archive_of(listing: Listing) -> tuple[list[Entry], Layout]:
    """Return the archive's entries in order, and its layout. Raises SporeError for a hostile listing."""
    entries = [entry for entry in listing.below() if not listing.folders.get(entry.path)]
    if any(len(entry.extents) > 1 or entry.extents[0][0] == HOLE for entry in entries if entry.extents):
        raise InvalidSnapshotError("a file in its listing is not one range of a part")
    return arrange(entries, listing.index.mode & MODE_MASK)


def arrange(entries: Iterable[Entry], mode: int) -> tuple[list[Entry], Layout]:
    """Order files, symlinks and empty directories as an archive does, and return its layout. Raises SporeError."""
    ordered = sorted(entries, key=lambda entry: entry.path.encode(errors="surrogateescape"))
    members = tuple(map(member_of, ordered))
    check_entries(members)
    return ordered, Layout(ArchiveListing(members, mode))


def member_of(entry: Entry) -> Member:
    mode = entry.mode & MODE_MASK
    if entry.type == "f":
        return Member(entry.path, mode, entry.size)
    if entry.type == "l":
        return Member(entry.path, mode, 0, "link", entry.text)
    return Member(entry.path, mode, 0, "folder")
