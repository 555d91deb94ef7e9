"""Finds the snapshots that nothing describes: all in a root of release 0.4.0, and those whose description is damaged.

An index lists its own parts, so only the name is lost. Each such snapshot becomes the watched directory `unnamed-HASH`,
and has the time of its newest file.
"""

from contextlib import suppress
from functools import partial

from node.reader.backups.layout import DOCUMENT, SNAPSHOTS
from node.reader.store import Reader
from protocol.clock import COUNTER_BITS
from protocol.composites import NEEDS, Numbers, Position, index_name, part_name
from protocol.streams.summary import Summary, shortened, stream_of
from protocol.values import NO_DIGEST, Digest, Record
from storage.errors import StoreError
from storage.snapshots.entries import InvalidSnapshotError
from storage.snapshots.index import Part, parse_index
from storage.snapshots.listing import PAGE_BYTES_MAX, Listing

UNNAMED = "unnamed-"
ORIGIN = "unknown"
INDEX_START = b'{"format":'


def unnamed_snapshots(reader: Reader) -> list[list[Record]]:
    """Return made-up records for each such snapshot: its parts, and then its index. They state no plain hash."""
    snapshots = []
    for digest in sorted(reader.unexplained):
        with suppress(OSError, StoreError, InvalidSnapshotError):
            if any(next(copy.blocks(0, len(INDEX_START))) == INDEX_START for copy in reader.copies(digest)):
                snapshots.append(_records_of(reader, digest))
    return [records for records in snapshots if not _is_pruned(reader, records[-1])]


def _is_pruned(reader: Reader, index: Record) -> bool:
    """Whether an index only remains in a backup's bundle, beside undamaged descriptions of later snapshots."""
    bundle = reader.copies(index.digest)[0].path
    folder = bundle.parent.parent
    if bundle.suffix != ".tar" or any(folder in path.parents for path in reader.troubles):
        return False
    return any(path.name > f"{index.hlc:016x}" for path in folder.glob(f"{SNAPSHOTS}*{DOCUMENT}"))


def _content(reader: Reader, part: Part) -> bytes:
    copy = reader.intact(part.digest)
    if copy is None or copy.size() > PAGE_BYTES_MAX:
        raise InvalidSnapshotError("its index or a page of its listing is damaged")
    return b"".join(copy.blocks(0, copy.size()))


def _records_of(reader: Reader, digest: Digest) -> list[Record]:
    content = _content(reader, Part(digest, 0))
    index = parse_index(content)
    listing = Listing(index)
    with suppress(InvalidSnapshotError):  # a restore can still return the files of the other pages
        listing = Listing.load(index, partial(_content, reader))
    epoch = digest.hex()[:16]
    stream = stream_of(UNNAMED + epoch[:12])
    newest_ns = max(0, index.mtime_ns, *(entry.mtime_ns for entry in listing.below()))
    hlc = (newest_ns // 10**6) << COUNTER_BITS
    records = [
        Record(part_name(stream, Position(epoch, number)), hlc, ORIGIN, part.digest, NO_DIGEST, part.size)
        for number, part in enumerate(index.parts.values())
    ]
    summary = Summary(
        line=epoch,
        path=shortened(" ".join(sorted(listing.folders[""]))),  # the names at its top help a user to recognize it
        files=listing.files,
        size=listing.size,
        checkpoint=shortened(max(index.checkpoints, key=index.checkpoints.__getitem__, default="")),
    )
    meta = tuple(sorted([*summary.meta(), (NEEDS, str(Numbers.of(range(len(records)))))]))
    name = index_name(stream, Position(epoch, len(records)))
    return [*records, Record(name, hlc, ORIGIN, digest, NO_DIGEST, len(content), meta=meta)]
