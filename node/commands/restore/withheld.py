"""Leaves the git-ignored files out of a guest's restore. Members refuse to send their parts."""

from node.base.files.paths import parent_of
from node.base.render.text import listed
from storage.snapshots.listing import Listing

NAMED_MAX = 20


def drop_withheld(listing: Listing) -> list[str]:
    """Remove the withheld files from a listing, with the directories that have no others. Return their top paths."""
    index = listing.index
    dropped = set()
    for entry in listing.using(index.withheld):
        path = entry.path
        listing.remove(path)
        while (parent := parent_of(path)) and not listing.folders[parent]:
            path = parent
            listing.remove(path)
        dropped.add(path)
    index.checkpoints = {path: ns for path, ns in index.checkpoints.items() if not path or listing.get(path)}
    return sorted(path for path in dropped if parent_of(path) in listing.folders)


def notice(paths: list[str]) -> str:
    """Name the withheld paths, and say how to get them."""
    advice = "to send one, track it in git, or watch its ignored directory under a name of its own"
    return f"withheld from this guest, because git ignores them: {listed(paths, NAMED_MAX)}; {advice}"
