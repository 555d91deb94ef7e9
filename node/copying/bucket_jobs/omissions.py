"""Finds the data that a download of a backup leaves out, because the backup has it only below `.spore/`."""

import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple

from node.objectstore.backup_keys import index_at, version_in
from node.objectstore.bucket import Bucket
from node.objectstore.locations import NEWER, OWN_FOLDER
from node.objectstore.values import BucketDeniedError, Info
from node.reader.backups.layout import DOCUMENT, REMOVED, STREAMS
from protocol.names import called
from protocol.placement.backup import OPEN_SECONDS_MAX
from protocol.values import Record

_NEWER = f"{OWN_FOLDER}/{NEWER}/"


class Omission(NamedTuple):
    key: str  # of the object that is outdated or absent
    evidence: Info
    why: str


def omissions(bucket: Bucket, source: str, nested: Iterable[Info] = ()) -> Iterator[Omission]:
    """Check a key, or a prefix that ends in a slash, against each backup that may contain it. Raises BucketError.

    `nested` are the objects below `.spore/newer/` of the backups that are further down.
    """
    for info in nested:
        yield from _outdated_by(bucket, info)
    *folders, _ = source.split("/")
    for backup in accumulate((f"{folder}/" for folder in folders), initial=""):
        path = source.removeprefix(backup)
        with suppress(BucketDeniedError):  # the credentials may cover only the source
            found = [each for info in bucket.objects(backup + _NEWER + path) for each in _outdated_by(bucket, info)]
            yield from (each for each in found if _contains(source, each.key))
            yield from _streams(bucket, backup, path)


def _contains(source: str, key: str) -> bool:
    is_prefix = not source or source.endswith("/")
    return key.startswith(source) if is_prefix else key == source


def _outdated_by(bucket: Bucket, info: Info) -> Iterator[Omission]:
    """Yield the older object that a version below `.spore/newer/` could not replace."""
    backup, _, below = f"/{info.key}".partition(f"/{_NEWER}")
    there = bucket.stat(f"{backup}/{below.rpartition('/')[0]}"[1:])
    if there is not None and there.modified <= info.modified:
        why = f"{bucket.named(there.key)} is not the newest version; `spore adopt` restores that"
        yield Omission(there.key, info, why)


def _streams(bucket: Bucket, backup: str, path: str) -> Iterator[Omission]:
    """Yield the streams that may belong at or below `path`, and whose whole copy is missing or has stayed behind."""
    listed = {info.key: info for info in bucket.objects(backup + STREAMS) if DOCUMENT in info.key}
    kept = (key for key in sorted(listed) if key.endswith(DOCUMENT) and key + REMOVED not in listed)
    newest = {key.rpartition("/")[0]: listed[key] for key in kept}
    for document in newest.values():
        index = index_at(bucket, document.key)
        name = called(index.name) if index else document.key.removeprefix(backup + STREAMS)
        places = [each for each in _paths_of(name) if _contains(path, each)]
        if not places or (index and _has_whole_copy(bucket, backup, index, document)):
            continue
        why = f"the backup has the newest state of {name} only in parts; `spore adopt` restores that"
        yield Omission(backup + places[0], document, why)


def _has_whole_copy(bucket: Bucket, backup: str, index: Record, document: Info) -> bool:
    """Whether an object has a snapshot's content. That of a file in use may lag for `OPEN_SECONDS_MAX`."""
    name = called(index.name)
    is_in_use = time.time() - document.modified < OPEN_SECONDS_MAX
    for path in _paths_of(name):
        there = bucket.stat(backup + path) or bucket.stat(f"{backup}{path}.tar")
        version = version_in(there)
        if version is not None and (version.hlc >= index.hlc or is_in_use):
            return True
    return False


def _paths_of(name: str) -> list[str]:
    """Return the results of `protocol.placement.backup.path_in` for any `folder` and namespace."""
    _, first, *rest = name.split("/")
    endings = ["/".join(rest[at:]) for at in range(len(rest))]
    return [name, *endings, *(f"{first}/{ending}" for ending in endings[1:])]
