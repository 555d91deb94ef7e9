"""Reads a multi-host save like a snapshot of its run, so that a restore can take the intact files of a damaged one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from node.restore.source import READ_ERRORS, UNLISTED, Source
from storage.snapshots.entries import InvalidSnapshotError, path_problem
from storage.snapshots.listing import Listing


def listing_of_shares(source: Source, shares: Sequence[str], path: str) -> Listing:
    """Merge the listings of a save's shares below its `path`. Where hosts differ, the first one's file is listed."""
    if problem := path_problem(path):
        raise InvalidSnapshotError(f"the path of {source.name} {problem}")
    merged = Listing()
    merged.index.checkpoints[path] = 0
    for host, share in reversed(list(enumerate(shares))):
        try:
            listing = replace(source, snapshot=share).listing()
        except READ_ERRORS as error:
            source.missing[UNLISTED] = f"the index of host {host} in {path} is lost: {source.tolerate(error)}"
            continue
        numbers = {number: merged.new_number() for number in listing.index.parts}
        merged.index.parts |= {numbers[number]: part for number, part in listing.index.parts.items()}
        for entry in listing.below():
            extents = tuple((numbers.get(number, number), offset, length) for number, offset, length in entry.extents)
            merged.put_with_parents(entry._replace(path=f"{path}/{entry.path}", extents=extents))
    return merged
