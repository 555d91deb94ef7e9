"""The keys of a stream in a backup, and the document that describes one snapshot."""

import gzip
import json
import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import blake2b

from node.reader.backups.ssh_index import note, noted
from protocol.composites import is_index, needs_of, position_of, retired_epoch
from protocol.names import called, is_composite
from protocol.values import Digest, Record
from protocol.wire.fields import WireError
from protocol.wire.rows import pack_record, unpack_record

STREAMS = ".spore/streams/"
# In the order of a listing, which `node.backup.streams.archive` relies on.
CONTROLS, DELETING, PARTS, SNAPSHOTS = "controls/", "deleting/", "parts/", "snapshots/"
CONTROL, DOCUMENT, REMOVED = ".json", ".jsonl.gz", ".removed"
FORMAT = 1
READABLE_CHARACTERS_MAX = 120  # of a stream's name in its key; the hash after it tells streams apart
DOCUMENT_BYTES_MAX = 128 << 20  # uncompressed: 50,000 parts with the longest names
_PART = re.compile(rf"{PARTS}((?:[0-9a-f]{{2}})+)")
_BUNDLE = re.compile(rf"{PARTS}[0-9a-f]{{32}}\.tar")


def folder_of(stream: str) -> str:
    """Return the prefix of a stream's keys. It is one path component below `STREAMS`, so streams never nest."""
    readable = re.sub(r"[^A-Za-z0-9._-]", "_", stream)[:READABLE_CHARACTERS_MAX]
    return f"{STREAMS}{readable}-{short_hash(stream.encode(), 8)}/"


def short_hash(content: bytes, size_bytes: int = 16) -> str:
    return blake2b(content, digest_size=size_bytes).hexdigest()


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The records of a snapshot's parts, followed by its index.

    `bundles` has the key of the tar for each small part that is stored in one. `ancestry` has the retirements that
    link this epoch to earlier ones.
    """

    records: tuple[Record, ...]
    bundles: Mapping[Digest, str] = field(default_factory=dict)
    ancestry: tuple[Record, ...] = ()

    @property
    def index(self) -> Record:
        return self.records[-1]

    def key_of(self, record: Record) -> str:
        """Return the key of the object that has a record's content."""
        return self.bundles.get(record.digest) or part_key(record.digest)

    def encode(self) -> tuple[str, bytes]:
        """Return the document's key and content. The key depends on the content, so a document never changes."""
        bundles = {digest.hex(): key for digest, key in self.bundles.items()}
        head = json.dumps({"format": FORMAT, "stream": called(self.index.name), "bundles": bundles})
        text = "\n".join([head, *map(note, (*self.ancestry, *self.records)), ""]).encode()
        return f"{SNAPSHOTS}{self.index.hlc:016x}-{short_hash(text, 8)}{DOCUMENT}", gzip.compress(text, 1, mtime=0)


def encode_control(record: Record) -> tuple[str, bytes]:
    """Return the key and content of a control record's object. The key depends on the content."""
    content = f"{note(record)}\n".encode()
    return f"{CONTROLS}{short_hash(content)}{CONTROL}", content


def decode_control(key: str, content: bytes) -> Record | None:
    """Parse the object of a control record, or return None if it is damaged."""
    if key != f"{CONTROLS}{short_hash(content)}{CONTROL}":
        return None
    try:
        record = noted(content.decode())
        return unpack_record(pack_record(record)) if record else None  # every peer must accept it
    except WireError, ValueError, TypeError, OverflowError, RecursionError:
        return None


def part_key(digest: Digest) -> str:
    return f"{PARTS}{digest.hex()}"


def digest_in(key: str) -> Digest | None:
    """Return the digest that `part_key` made a key from, or None for any other key."""
    match = _PART.fullmatch(key)
    return bytes.fromhex(match[1]) if match else None


def decode(content: bytes, known: Mapping[str, Record]) -> Snapshot | None:
    """Parse a document, or return None if it is damaged or in a later format. Equal records of `known` are shared."""
    try:
        unpacker = zlib.decompressobj(wbits=31)
        head, *lines = unpacker.decompress(content, DOCUMENT_BYTES_MAX).decode().rstrip("\n").split("\n")
        facts = json.loads(head)
        bundles = {bytes.fromhex(digest): key for digest, key in facts["bundles"].items()}
        if not unpacker.eof or facts["format"] != FORMAT or not all(map(_BUNDLE.fullmatch, bundles.values())):
            return None
    except zlib.error, ValueError, KeyError, TypeError, AttributeError:
        return None
    listed = [record for line in lines if (record := noted(line)) is not None]
    ancestry = tuple(record for record in listed if retired_epoch(record.name))
    records = tuple(known[r.name] if known.get(r.name) == r else r for r in listed if is_composite(r.name))
    return Snapshot(records, bundles, ancestry) if records and _is_whole(records) else None


def _is_whole(records: tuple[Record, ...]) -> bool:
    """Whether the last record is an index, and the others are exactly the parts that it needs."""
    *parts, index = records
    needs, epoch = needs_of(index), position_of(index.name).epoch
    if needs is None or not is_index(index.name) or any(called(part.name) != called(index.name) for part in parts):
        return False
    return [position_of(part.name) for part in parts] == [(epoch, number) for number in needs]
