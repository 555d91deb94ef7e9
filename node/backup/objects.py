"""What a version is called in a bucket, and what its object says of it. `docs/buckets.md` shows the layout.

An object carries its whole record as metadata, so both appear in one step, and `spore adopt` needs nothing else.
"""

from __future__ import annotations

import base64
import re
import time
from collections.abc import Mapping
from hashlib import blake2b
from typing import NamedTuple

from node.backup.ssh_index import DIGEST_CHARACTERS, note, noted
from protocol.clock import written_ms
from protocol.names import is_folder
from protocol.placement.backup import mark_of
from protocol.values import Hlc, NodeId, Record

OURS = ".spore"  # below the prefix; no name of an artifact begins so
# Keys have 1,024 bytes at most, user metadata 2 KB: Amazon S3 Developer Guide, "Object Key and Metadata".
# What is left of each here has room for what is put around it.
PREFIX_AND_PATH_BYTES_MAX = 880
RECORD_CHARACTERS_MAX = 1_200
_VERSION = re.compile(r"(\d{1,19})_([a-z0-9._-]{1,63})_([0-9a-f]{16})")
_LISTING = re.compile(rf"\.tar\.[0-9a-f]{{{DIGEST_CHARACTERS}}}\.txt$")
_VERSION_KEY, _RECORD_KEY = "sporestamp", "sporerecord"  # letters alone, which every store and proxy passes on
_YEAR_9999_SECONDS = 253_402_300_799


class Version(NamedTuple):
    """Which version an object is; they sort as the fleet sorts them."""

    hlc: Hlc
    origin: NodeId
    mark: str


def version_of(record: Record) -> Version:
    return Version(record.hlc, record.origin, mark_of(record))


def version_in(metadata: Mapping[str, str]) -> Version | None:
    """None of an object that another program wrote."""
    found = _VERSION.fullmatch(metadata.get(_VERSION_KEY, ""))
    return Version(int(found[1]), found[2], found[3]) if found else None


def metadata_of(record: Record) -> dict[str, str]:
    """Without the record where that is too long: then it is an object of its own (`Keys.record`)."""
    said = {_VERSION_KEY: "_".join(map(str, version_of(record))), "blake3": record.blake3.hex()}
    encoded = base64.urlsafe_b64encode(note(record).encode()).decode()
    return said | ({_RECORD_KEY: encoded} if len(encoded) <= RECORD_CHARACTERS_MAX else {})


def has_record(metadata: Mapping[str, str]) -> bool:
    return _RECORD_KEY in metadata


def record_in(metadata: Mapping[str, str]) -> Record | None:
    try:
        return noted(base64.urlsafe_b64decode(metadata.get(_RECORD_KEY, "")).decode())
    except ValueError:
        return None


def is_aside(url: str) -> bool:
    """Whether an object lies among the older versions, and not under the readable key of its name."""
    return f"/{OURS}/versions/" in url


class Keys:
    """The keys below one prefix."""

    def __init__(self, prefix: str) -> None:
        self.prefix = f"{prefix}/" if prefix else ""

    def newest(self, path: str, record: Record) -> str:
        """The readable key of a name. A path that is too long for it is cut, and told from others by a hash."""
        space = PREFIX_AND_PATH_BYTES_MAX - len(self.prefix.encode())
        if len(path.encode()) > space:
            mark = blake2b(path.encode(), digest_size=8).hexdigest()
            path = f"{path.encode()[: space - len(mark) - 1].decode(errors='ignore')}~{mark}"
        return self.prefix + path + ".tar" * is_folder(record.name)

    def kept(self, newest: str, version: Version) -> str:
        """Where a version lies that is not the newest of that key."""
        moment = time.gmtime(min(written_ms(version.hlc) // 1000, _YEAR_9999_SECONDS))
        return f"{self._versions(newest)}/{time.strftime('%Y%m%dT%H%M%SZ', moment)}-{version.origin}-{version.mark}"

    def found(self, newest: str, etag: str) -> str:
        """Where the object of another program lies that had that key."""
        return f"{self._versions(newest)}/found-{blake2b(etag.encode(), digest_size=8).hexdigest()}"

    def removed(self, newest: str, record: Record) -> str:
        """The empty object which says that a name was deleted in the fleet. Not among the versions, which owners let
        expire: the name would come back."""
        return f"{self.prefix}{OURS}/removed/{newest.removeprefix(self.prefix)}/{mark_of(record)}"

    def listing(self, newest: str, record: Record) -> str:
        """The text that says what is in the tar of a folder."""
        return f"{newest}.{record.digest.hex()[:DIGEST_CHARACTERS]}.txt"

    def record(self, version: Version) -> str:
        return f"{self.prefix}{OURS}/records/{version.mark}.json"

    def temp_file(self, version: Version) -> str:
        return f"{self.prefix}{OURS}/drafts/{version.mark}"

    @property
    def readme(self) -> str:
        return f"{self.prefix}{OURS}/README.txt"

    def is_ours(self, key: str) -> bool:
        """Whether an object that is no version was written by an agent all the same."""
        return f"/{OURS}/" in f"/{key}" or bool(_LISTING.search(key))

    def _versions(self, newest: str) -> str:
        return f"{self.prefix}{OURS}/versions/{newest.removeprefix(self.prefix)}"
