"""Deletes stored content from a bucket or an SSH host. No other module does. Everything here blocks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from node.external.backup.streams.targets import BucketTarget, Target
from protocol.names import folder_name
from protocol.values import NO_DIGEST, Hlc, Record

if TYPE_CHECKING:
    from node.external.backup.bucket_copy import BucketCopy


def delete_objects(target: Target, keys: Sequence[str]) -> None:
    if keys:
        target.delete(keys)


def erase_versions(copy: BucketCopy, name: str, path: str, until: Hlc) -> None:
    """Delete a file's or a directory's plain versions up to a timestamp. Objects of other programs stay."""
    for record_name in (name, folder_name(name)):
        newest = copy.keys.newest(path, Record(record_name, 0, "", NO_DIGEST, NO_DIGEST, 0))
        others = [info.key for folder in copy.keys.folders_of(newest) for info in copy.bucket.objects(folder)]
        for key in (newest, *others):
            info = copy.bucket.stat(key)
            record = copy.record_of(info) if info else None
            if record is not None and record.name == record_name and record.hlc <= until:
                keys = [key] if record_name == name else [copy.keys.listing(newest, record), key]
                delete_objects(BucketTarget(copy.bucket), [each.removeprefix(copy.keys.prefix) for each in keys])
