"""Rebuilds lost parts from the directory that they were read from, when no watch can take another snapshot of it.

A rebuilt part counts only if it has the recorded digest, so the directory's later changes cannot enter the snapshot.
"""

import os
import threading
from collections.abc import Sequence
from contextlib import suppress

from node.base.files.paths import name_of, parent_of
from node.capture.watch.access import Access
from node.capture.watch.content import blocks
from node.capture.watch.stored_listing import read_listing
from node.context.context import AgentContext
from protocol.errors import SporeError
from protocol.events import Published
from protocol.transfers.publication import FOUND
from protocol.values import Record
from storage.portable.no_follow import FILE_FLAGS
from storage.snapshots.listing import Listing
from storage.snapshots.packs import Pack, PackFile

_rebuilding = threading.Lock()  # a large part outlasts the check that asked for it, and the next check asks again


def rebuild_parts(context: AgentContext, folder: str, records: Sequence[Record], lost: Sequence[Record]) -> None:
    """Store again what a directory still has of a snapshot's `lost` parts. An audit sends them. Runs in a thread."""
    access = Access(folder, 0)
    by_digest = {record.digest: record for record in lost}
    with _rebuilding, suppress(OSError, SporeError), access.opened():
        listing = read_listing(context, records)
        for number, part in listing.index.parts.items():
            if part.digest not in by_digest or context.blobstore.held_among([part.digest]):
                continue
            file = PackFile(context.blobstore.temp_file(part.size))
            with suppress(OSError, SporeError):
                _write_part(access, listing, number, file)
                place = context.blobstore.keep_copy(file.path, part.digest)
                context.loop.call_soon_threadsafe(context.post, Published(FOUND, ((by_digest[part.digest], place),)))
            file.discard()


def _write_part(access: Access, listing: Listing, number: int, file: PackFile) -> None:
    """Write the ranges of files that a part has, in their order. In a pack, each one is a member."""
    pieces = []
    for entry in listing.using({number}):
        start = 0
        for part, offset, length in entry.extents:
            if part == number:
                pieces.append((offset, start, length, entry))
            start += length
    pack = Pack()
    pack.move_to(file)
    for _, start, length, entry in sorted(pieces):
        with access.folder(parent_of(entry.path)) as folder_fd:
            fd = os.open(name_of(entry.path), FILE_FLAGS, dir_fd=folder_fd)
        try:
            content = blocks(fd, start, start + length)
            if number in listing.index.packs:
                pack.add(f"{entry.path}@{start}" if start else entry.path, entry.mode & 0o777, length, content)
            else:
                for block in content:
                    file.write(block)
        finally:
            os.close(fd)
    if number in listing.index.packs:
        pack.finish()
