"""Restores an artifact that has no intact copy, by the hashes of its single files or pages."""

import json
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from blake3 import blake3

from node.base.ipc.errors import CommandError
from node.commands.restore.databases import finish_file
from node.reader.content import Copy
from node.reader.store import Reader
from node.replicas.live.marks import mode_of, size_of
from protocol.chunks import chunk_digest
from protocol.errors import Code
from protocol.names import OWN_FOLDER, called
from protocol.values import NO_DIGEST, Record
from storage import presence
from storage.archive.layout import Listing
from storage.errors import StoreError
from storage.portable.destination import Block, new_folder, save_file, write_file
from storage.segments.assembly import FORMAT_VERSIONS, Assembly
from storage.segments.format import SQLITE, Description, Segment, SegmentError

_UNUSABLE = (OSError, StoreError, ValueError, LookupError, TypeError)  # from a missing or damaged file


def salvage_folder(copies: Sequence[Copy], target: Path, missing: dict[str, str]) -> int | None:
    """Create a directory with the intact files, and return their number. None if their hashes are lost."""
    for described in copies:
        if described.listing is not None:
            with suppress(*_UNUSABLE):
                listing = Listing.decode(described.listing.read_bytes())
                hashes = dict(json.loads(described.listing.with_suffix(".files.json").read_bytes()))
                break
    else:
        return None
    files = 0
    with new_folder(target) as folder:
        for entry in listing.entries:
            path = folder / entry.path
            path.parent.mkdir(parents=True, exist_ok=True)
            sources = (Copy(NO_DIGEST, copy.path / entry.path) for copy in copies)
            if entry.target:
                path.symlink_to(entry.target)
            elif entry.type != "file":
                path.mkdir()
            elif any(_copy_if_intact(source, path, entry.mode, hashes.get(entry.path)) for source in sources):
                files += 1
            else:
                missing[entry.path] = "it is missing, damaged or modified"
        if not missing and not replace(described, path=folder).is_intact():
            missing["*"] = f"the listing {described.listing} is damaged"
    return files


def _copy_if_intact(source: Copy, path: Path, mode: int, size_and_hash: object) -> bool:
    """The hash is that of `node.saves.fingerprints`."""
    if not (os.path.isfile(source.path) and os.access(source.path, os.R_OK)):
        return False
    size = source.size()
    write_file(path, source.blocks(0, size), mode)
    chunks = map(chunk_digest, Copy(NO_DIGEST, path).blocks(0, size))
    if [size, blake3(b"".join(chunks)).hexdigest()] == size_and_hash:
        return True
    path.unlink()
    return False


@dataclass(frozen=True, slots=True)
class _Blob:
    copy: Copy
    size: int

    def read_into(self, view: memoryview, offset: int) -> int:
        view[:] = b"".join(self.copy.blocks(offset, offset + len(view)))
        return len(view)


def salvage_database(reader: Reader, records: Sequence[Record], target: Path) -> None:
    """Create a live database or log from its segments if only outdated pages are damaged, or else from a replica.

    The checksum in the index decides. Raises SporeError, FileError and OSError.
    """
    index = records[-1]
    replicas = sorted(set(_replicas(reader, called(index.name))))
    whole_files = [Copy(NO_DIGEST, path).blocks(0, size_of(index)) for path in replicas]
    updated_files = [_with_original_start(reader, records, path) for path in replicas]
    for blocks in (_assembled(reader, records), *updated_files, *whole_files):
        with suppress(SegmentError):
            description = Segment(_blob(reader, index)).description
            if description.size == size_of(index):  # the checksum covers only whole pages
                save_file(target, blocks, mode_of(index), write=partial(_write_checked, description))
                return
    hints = [f"{path} is an unverified copy of it" for path in replicas[-1:]]
    raise CommandError("; ".join(["a segment is missing or damaged", *hints]), code=Code.DATA_DAMAGED)


def _blob(reader: Reader, record: Record) -> _Blob:
    copies = reader.copies(record.digest)
    if not copies:
        raise SegmentError("a segment is missing")
    return _Blob(reader.intact(record.digest) or copies[0], record.size)


def _assembled(reader: Reader, records: Sequence[Record]) -> Iterator[bytes]:
    yield from Assembly(_blob(reader, record) for record in records).blocks()


def _with_original_start(reader: Reader, records: Sequence[Record], replica: Path) -> Iterator[Block]:
    """Yield a replica with its first page from the intact segments. An update in place changes that page's counters."""
    intact = [_blob(reader, record) for record in records if reader.intact(record.digest)]
    first_page = dict(Assembly(intact, partial=True).runs(0, 1)).get(0, b"")
    yield bytes(first_page)
    yield from Copy(NO_DIGEST, replica).blocks(len(first_page), size_of(records[-1]))


def _replicas(reader: Reader, stream: str) -> Iterator[Path]:
    """Yield a stream's whole versions, and the files into which its holders have assembled it."""
    for record in reader.records.values():
        if record.name == stream:
            yield from (copy.path for copy in reader.copies(record.digest))
    for root in reader.roots:
        for path in root.glob(f"{OWN_FOLDER}/live/*.json"):
            with suppress(*_UNUSABLE):
                state = json.loads(path.read_bytes())
                if state["stream"] == stream and presence.is_file(root / state["path"]):
                    yield root / state["path"]


def _write_checked(description: Description, path: Path, blocks: Iterable[Block], mode: int, *, sync: bool) -> None:
    """Assembly has reset the journal mode in a database's header, so the checksum is tried with both modes."""
    write_file(path, blocks, mode | 0o600)
    with path.open("r+b", buffering=0) as file:
        for versions in (b"\2\2", b"\1\1") if description.content == SQLITE else (b"",):
            os.pwrite(file.fileno(), versions, FORMAT_VERSIONS.start)
            if finish_file(file.fileno(), description):
                os.fsync(file.fileno())
                return
    raise SegmentError("it does not match its checksum")
