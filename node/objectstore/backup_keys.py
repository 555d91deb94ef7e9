"""The object keys and metadata under which artifact versions are stored in a bucket.

An object's metadata holds the whole artifact record, so both appear atomically and suffice to restore the artifact.
"""

import base64
import re
import time
from collections.abc import Mapping
from typing import NamedTuple

from node.objectstore.bucket import Bucket
from node.objectstore.locations import NEWER, OWN_FOLDER
from node.objectstore.values import Info
from node.reader.backups.layout import decode
from node.reader.backups.ssh_index import DIGEST_CHARACTERS, note, noted
from protocol.clock import written_ms
from protocol.names import is_folder, short_hash
from protocol.placement.backup import mark_of
from protocol.values import Hlc, NodeId, Record

VERSIONS, REMOVALS = "versions", "removed"
# Keys are limited to 1,024 bytes and user metadata to 2 KB (Amazon S3 Developer Guide, "Object Key and Metadata").
# These limits leave space for what spore adds to each.
PREFIX_AND_PATH_BYTES_MAX = 880
RECORD_CHARACTERS_MAX = 1_200
_VERSION = re.compile(r"(\d{1,19})_([a-z0-9._-]{1,63})_([0-9a-f]{16})")
LISTING_SUFFIX = rf"\.[0-9a-f]{{{DIGEST_CHARACTERS}}}\.txt"
_LISTING = re.compile(rf"\.tar{LISTING_SUFFIX}$")
_VERSION_KEY, _RECORD_KEY = "sporestamp", "sporerecord"  # letters only, which every store and proxy preserves
_YEAR_9999_SECONDS = 253_402_300_799


class Version(NamedTuple):
    """Identifies which artifact version an object holds. Sorts by timestamp, as versions do in the cluster."""

    hlc: Hlc
    origin: NodeId
    mark: str

    @property
    def name(self) -> str:
        moment = time.gmtime(min(written_ms(self.hlc) // 1000, _YEAR_9999_SECONDS))
        return f"{time.strftime('%Y%m%dT%H%M%SZ', moment)}-{self.origin}-{self.mark}"


def version_of(record: Record) -> Version:
    return Version(record.hlc, record.origin, mark_of(record))


def version_in(info: Info | None) -> Version | None:
    """Return an object's version, or None if it is absent or another program wrote it."""
    found = info and _VERSION.fullmatch(info.metadata.get(_VERSION_KEY, ""))
    return Version(int(found[1]), found[2], found[3]) if found else None


def index_at(bucket: Bucket, key: str) -> Record | None:
    """Return the index in a snapshot's document, or None if that is absent or damaged."""
    found = bucket.get(key)
    snapshot = decode(found[1], {}) if found else None
    return snapshot.index if snapshot else None


def metadata_of(record: Record) -> dict[str, str]:
    """Return the object metadata. A record that is too long is omitted, and stored at `Keys.record` instead."""
    text = {_VERSION_KEY: "_".join(map(str, version_of(record))), "blake3": record.blake3.hex()}
    encoded = base64.urlsafe_b64encode(note(record).encode()).decode()
    return text | ({_RECORD_KEY: encoded} if len(encoded) <= RECORD_CHARACTERS_MAX else {})


def version_after(archived: Info | None, version: str) -> str:
    """Return the version for an upload, which would take an archived object of that version for its own result."""
    return f"{version}-{archived.modified}" if archived else version


def has_record(metadata: Mapping[str, str]) -> bool:
    return _RECORD_KEY in metadata


def record_in(metadata: Mapping[str, str]) -> Record | None:
    try:
        return noted(base64.urlsafe_b64decode(metadata.get(_RECORD_KEY, "")).decode())
    except ValueError:
        return None


def is_aside(url: str) -> bool:
    """Return whether an object's URL is under `versions/`, where versions other than the newest are stored."""
    return f"/{OWN_FOLDER}/versions/" in url


class Keys:
    def __init__(self, prefix: str) -> None:
        prefix = prefix.rstrip("/")
        self.prefix = f"{prefix}/" if prefix else ""
        self.versions = f"{self.prefix}{OWN_FOLDER}/{VERSIONS}/"

    def newest(self, path: str, record: Record) -> str:
        """Return the key of an artifact's newest version. An overlong path is truncated and gets a hash suffix."""
        space = PREFIX_AND_PATH_BYTES_MAX - len(self.prefix.encode())
        encoded = path.encode()
        if len(encoded) > space:
            mark = short_hash(path)
            path = f"{encoded[: space - len(mark) - 1].decode(errors='ignore')}~{mark}"
        return self.prefix + path + ".tar" * is_folder(record.name)

    def kept(self, newest: str, version: Version) -> str:
        """Return the key of a version that is not the newest."""
        return self.folder(VERSIONS, newest) + version.name

    def path_of_kept(self, key: str) -> str:
        """Return the path of the newest version, given a key from `kept`."""
        return key.removeprefix(self.versions).rpartition("/")[0]

    def newer(self, newest: str, record: Record) -> str:
        """Return the key of a version that cannot replace an older object. No lifecycle rule should expire it."""
        return self.folder(NEWER, newest) + version_of(record).name

    def folder(self, purpose: str, newest: str) -> str:
        """Return the prefix of a name's keys in one of spore's own folders."""
        return f"{self.prefix}{OWN_FOLDER}/{purpose}/{newest.removeprefix(self.prefix)}/"

    def found(self, newest: str, etag: str) -> str:
        """Return the key under which an object that another program wrote is saved before spore overwrites it."""
        return f"{self.folder(VERSIONS, newest)}found-{short_hash(etag)}"

    def removed(self, newest: str, record: Record) -> str:
        """Return the key of a tombstone. It is outside `versions/`, where a lifecycle rule could expire it."""
        return self.folder(REMOVALS, newest) + mark_of(record)

    def listing(self, newest: str, record: Record) -> str:
        """Return the key of the text file that lists a directory artifact's tar."""
        return f"{newest}.{record.digest.hex()[:DIGEST_CHARACTERS]}.txt"

    def record(self, version: Version) -> str:
        return f"{self.prefix}{OWN_FOLDER}/records/{version.mark}.json"

    def temp_file(self, record: Record) -> str:
        return f"{self.prefix}{OWN_FOLDER}/drafts/{mark_of(record)}"

    @property
    def readme(self) -> str:
        return f"{self.prefix}{OWN_FOLDER}/README.txt"

    def is_ours(self, key: str) -> bool:
        """Return whether a key is spore's own: anything under `.spore/`, or the file list beside a tar."""
        return f"/{OWN_FOLDER}/" in f"/{key}" or bool(_LISTING.search(key))
