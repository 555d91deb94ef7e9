"""The entries of a trash. An entry's id has all its fields, so one directory listing rebuilds the index."""

import re
from dataclasses import dataclass
from enum import StrEnum
from hashlib import blake2b

from protocol.names import called, is_composite
from protocol.values import Digest, Record

MS_NS = 1_000_000
RECORD_BYTES = 4096  # an entry's record takes a block
GROUP_DIGITS = 16
RUN_PREFIX = "watch/"


class TrashReason(StrEnum):
    """Why an entry is in the trash."""

    PART = "part"  # the content of a part or an index of a stream
    SNAPSHOT = "snapshot"  # the records of a retired snapshot
    SUPERSEDED = "superseded"
    EXPIRED = "expired"
    DELETED = "deleted"


VERSION_REASONS = (TrashReason.SUPERSEDED, TrashReason.EXPIRED, TrashReason.DELETED)
_ID = re.compile(
    r"([0-9a-f]{16})-(part|snapshot|superseded|expired|deleted)-(own|replica)-([0-9]{1,19})"
    r"-([0-9a-f]{16})-([0-9a-f]{64})"
)


@dataclass(frozen=True, slots=True)
class TrashEntry:
    at_ns: int
    reason: TrashReason
    replica: bool  # written by another node, so it is removed when `max_bytes` is reached
    disk_bytes: int  # 0: the entry has no data file
    group: str
    digest: Digest

    @property
    def id(self) -> str:
        owner = "replica" if self.replica else "own"
        return f"{self.at_ns:016x}-{self.reason}-{owner}-{self.disk_bytes}-{self.group}-{self.digest.hex()}"

    @property
    def has_content(self) -> bool:
        return self.disk_bytes > 0 and self.reason is not TrashReason.SNAPSHOT

    @staticmethod
    def parsed(name: str) -> TrashEntry | None:
        found = _ID.fullmatch(name)
        if found is None:
            return None
        at, reason, owner, size, group, digest = found.groups()
        return TrashEntry(int(at, 16), TrashReason(reason), owner == "replica", int(size), group, bytes.fromhex(digest))


def unnamed_record(digest: Digest) -> Record:
    return Record("", 0, "", digest, digest, 0)


def group_of(record: Record) -> str:
    """Hash a version's name and writer, or a part's run and stream."""
    if not is_composite(record.name):
        return _hash(f"{record.name}\0{record.origin}", 8)
    return group_prefix(called(record.name)).ljust(GROUP_DIGITS, "0")


def group_prefix(stream: str) -> str:
    """Return the beginning of the group of a stream's parts. That of a run also matches its multi-host saves."""
    run = run_of(stream)
    return _hash(run, 4) + ("" if stream == run else _hash(stream, 4))


def run_of(stream: str) -> str:
    """Return the run that a stream belongs to. Any other name, such as that of a live file, stands alone."""
    return "/".join(stream.split("/")[:2]) if stream.startswith(RUN_PREFIX) else stream


def _hash(text: str, size_bytes: int) -> str:
    return blake2b(text.encode(), digest_size=size_bytes).hexdigest()
