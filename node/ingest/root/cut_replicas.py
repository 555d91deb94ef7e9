"""Recognizes a file that a power cut has left short, and a replica whose remaining bytes equal a peer's copy.

With a new modification time, a program may have done that and may go on writing. The file therefore stays at its path,
and is withheld like any cut-off file (`protocol.replication.withholding`).
"""

import asyncio
import os
from collections.abc import Callable, Mapping
from contextlib import closing, suppress

from node.ingest.files.crashes import is_cut_by_crash
from node.ingest.root.context import IngestContext
from node.ingest.root.power_cut import crash_noticed_ns, has_crashed_since
from node.sqlite.snapshot import open_in_root
from protocol.chunks import CHUNK_BYTES
from protocol.clock import modified_ns
from protocol.composites import Meta
from protocol.errors import SporeError
from protocol.events import Want
from protocol.replication.withholding import CUT_MARK
from protocol.retention.versions.removals import standing
from protocol.values import Record
from storage.archive.layout import Layout
from storage.archive.tree import Tree
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.ingest import Accepted

FETCH_SECONDS_MAX = 10.0  # the file is unprotected meanwhile
FETCH_BYTES_MAX = 256 << 20  # a larger version would not arrive in that time


async def cut_file_meta(ingestor: IngestContext, name: str, path: str, accepted: Accepted) -> Meta:
    """Return `CUT_MARK` if a file has only the beginning of the replica that it was, or a power cut has hit it."""
    replica = ingestor.blobstore.revalidator.shrunk.pop(path, None)
    if await _is_short_after_power_cut(ingestor, name, path, accepted):
        return (CUT_MARK,)
    if replica is None or accepted.size >= replica.size:
        return ()
    version = next((each for each in ingestor.manifest.versions(name) if each.digest == replica.digest), None)
    leaves = await asyncio.to_thread(ingestor.manifest.load_leaves, replica.digest) or ()
    compared = list(zip(leaves, accepted.leaves[: accepted.size // CHUNK_BYTES], strict=False))
    if version is None or any(old != new for old, new in compared):
        return ()
    await asyncio.to_thread(ingestor.blobstore.revalidator.withdraw_if_present, replica, f"{path} has shrunk")
    is_cut = not accepted.size or await _matches(ingestor, version, {path: 0}, in_doubt=bool(compared))
    return (CUT_MARK,) if is_cut else ()


async def _is_short_after_power_cut(ingestor: IngestContext, name: str, path: str, accepted: Accepted) -> bool:
    """Whether a crash has cut off a file that would replace a version."""
    manifest = ingestor.manifest
    if accepted.place is not None and has_crashed_since(manifest, accepted.place.mtime_ns):
        for newest in standing(manifest.versions(name))[:1]:
            with suppress(OSError):
                status = await asyncio.to_thread((ingestor.root / path).stat)
                return is_cut_by_crash(status, newest.size, crash_noticed_ns(manifest))
    return False


async def cut_folder_meta(ingestor: IngestContext, name: str, path: str, tree: Tree) -> Meta:
    """Return `CUT_MARK` if a directory differs from the newest version only by files that lack their ends."""
    for newest in standing(ingestor.manifest.versions(name))[:1]:
        if newest.origin != ingestor.node:
            offsets = await asyncio.to_thread(shrunk_files, ingestor.blobstore, newest, path, tree)
            if offsets and await _matches(ingestor, newest, offsets, in_doubt=False):
                return (CUT_MARK,)
    return ()


def shrunk_files(blobstore: BlobStore, version: Record, path: str, tree: Tree) -> dict[str, int]:
    """Return the files of a replica that have shrunk, with their offsets in the archive; none after other changes."""
    listing = blobstore.trees.saved_listing(version.digest)
    if listing is None or len(listing.entries) != len(tree.listing.entries):
        return {}
    offsets = Layout(listing).contents
    shrunk = {}
    for index, (old, new) in enumerate(zip(listing.entries, tree.listing.entries, strict=True)):
        if (old.path, old.type, old.target) != (new.path, new.type, new.target) or new.size > old.size:
            return {}
        if new.size < old.size:
            shrunk[path + new.path] = offsets[index]
        elif new.type == "file" and tree.mtimes_ns[index] != modified_ns(version):
            return {}
    return shrunk


async def _matches(ingestor: IngestContext, version: Record, offsets: Mapping[str, int], in_doubt: bool) -> bool:
    """Whether each file has the version's bytes from its offset on. Returns `in_doubt` if no peer sends those."""
    if version.size > FETCH_BYTES_MAX:
        return in_doubt
    number, answer = ingestor.request()
    ingestor.post(Want(number, version))
    await asyncio.wait([answer], timeout=FETCH_SECONDS_MAX)

    def compare() -> bool:
        blobstore = ingestor.blobstore
        blob = blobstore.open_staged(version) or blobstore.open_blob(version.digest)
        if blob is None:
            return in_doubt
        with closing(blob):
            return all(is_part_of(blobstore, path, blob.read_into, offset) for path, offset in offsets.items())

    with suppress(SporeError, OSError):
        return await asyncio.to_thread(compare)
    return in_doubt


def is_part_of(
    blobstore: BlobStore, path: str, read_into: Callable[[memoryview, int], int], offset: int = 0, start: int = 0
) -> bool:
    """Whether a file in the root equals the content at `offset`, apart from its first `start` bytes. Blocks."""
    with open_in_root(blobstore.store.root, path) as (fd, status):
        for position in range(start, status.st_size, CHUNK_BYTES):
            found = os.pread(fd, CHUNK_BYTES, position)
            expected = bytearray(len(found))
            if read_into(memoryview(expected), offset + position) < len(found) or expected != found:
                return False
    return True
