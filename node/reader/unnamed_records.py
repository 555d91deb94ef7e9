"""Completes the made-up records of unnamed snapshots, so that a cluster can store them."""

from dataclasses import replace

from blake3 import blake3

from node.reader.store import Reader
from node.reader.unnamed import unnamed_snapshots
from protocol.values import NO_DIGEST, Digest, Record


def unnamed_records(reader: Reader) -> list[Record]:
    """Return the records of all unnamed snapshots, with their plain hashes. Reads their content. Raises OSError."""
    records = [record for snapshot in unnamed_snapshots(reader) for record in snapshot]
    plain = {digest: _plain_hash(reader, digest) for digest in {record.digest for record in records}}
    return [replace(record, blake3=plain[record.digest]) for record in records]


def _plain_hash(reader: Reader, digest: Digest) -> Digest:
    copy = reader.intact(digest)
    if copy is None:
        return NO_DIGEST
    hasher = blake3()
    for block in copy.blocks(0, copy.size()):
        hasher.update(block)
    return hasher.digest()
