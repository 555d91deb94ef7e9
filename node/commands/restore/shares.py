"""Reads a multi-host save like a snapshot of its run, so that `Staging` can assemble its files."""

import threading
from collections.abc import Callable, Sequence
from dataclasses import replace

from node.commands.restore.source import READ_ERRORS, UNLISTED, Source
from node.commands.restore.threads import in_threads
from storage.snapshots.entries import Entry, InvalidSnapshotError, path_problem
from storage.snapshots.listing import Listing


def listing_of_shares(
    source: Source, shares: Sequence[str], path: str, is_wanted: Callable[[Entry], bool] = lambda entry: True
) -> Listing:
    """Merge the wanted entries of a save's shares below its `path`. Where hosts differ, the first one's is listed."""
    if problem := path_problem(path):
        raise InvalidSnapshotError(f"the path of {source.name} {problem}")
    merged = Listing()
    merged.index.checkpoints[path] = 0

    def read(host: int) -> Listing | None:
        share = replace(source, snapshot=shares[host])
        try:
            listing = share.listing()
        except READ_ERRORS as error:
            source.missing[UNLISTED] = f"the index of host {host} in {path} is lost: {source.tolerate(error)}"
            return None
        source.has_unordered = share.has_unordered
        source.parts_at_once = share.parts_at_once
        return listing

    for listing in reversed(in_threads(read, range(len(shares)), threading.Event())):
        if listing is None:
            continue
        numbers = {number: merged.new_number() for number in listing.index.parts}
        merged.index.parts |= {numbers[number]: part for number, part in listing.index.parts.items()}
        for entry in filter(is_wanted, listing.below()):
            extents = tuple((numbers.get(number, number), offset, length) for number, offset, length in entry.extents)
            merged.put_with_parents(entry._replace(path=f"{path}/{entry.path}", extents=extents))
    return merged
